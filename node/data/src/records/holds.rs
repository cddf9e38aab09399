//! Holds keep an image's data readable for hosts whose guests already run on it.
//!
//! A hold is a key-value record in the registry with a random token and an expiry time. Each holder has its own, so that
//! it can release it. A deletion removes the image's record as usual, but the reaper leaves its data and manifest in place
//! until the last hold is released or has expired.

pub mod lost;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Location, ManifestRef},
    status::Status,
};
use glimpse_protocol::{attribute, hold::new_token};
use glimpse_registry::{Registry, Result, View, lost_changes, note::Note};
use serde::{Deserialize, Serialize};

use super::table::HOLDS;
use crate::stores::named::Stores;

/// The end of a hold whose record cannot be decoded: the start of the year 9999.
const UNKNOWN_END: Timestamp = Timestamp(253_370_764_800_000_000);

/// A promise to serve one image's data until a certain time.
#[derive(Clone, Serialize, Deserialize)]
pub struct Hold {
    image: ImageId,
    /// The project whose callers share the hold. Release a56125f0 recorded none.
    #[serde(default)]
    project: Option<String>,
    /// The project of the only holder, or an empty string if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
    /// The holder's roles, if the hold is renewed only while they let its project download the image. A host's hold has
    /// none, and neither has one that release 0.3.0 granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roles: Option<Vec<String>>,
    /// The secret that gives access to the data.
    pub token: String,
    /// When the hold expires.
    pub until: Timestamp,
    /// The data that is held.
    pub manifest: ManifestRef,
}

impl Hold {
    /// Returns a new hold that all callers of `project` may use. [`Self::extend`] stores it.
    pub fn shared(project: Option<String>, image: ImageId, manifest: ManifestRef) -> Self {
        Self {
            image,
            project,
            holder: None,
            roles: None,
            token: new_token(),
            until: Timestamp::default(),
            manifest,
        }
    }

    /// Returns a new hold for the one caller who has chosen `token`. [`Self::extend`] stores it.
    pub fn own(
        project: Option<String>,
        image: ImageId,
        manifest: ManifestRef,
        token: &str,
    ) -> Self {
        Self {
            holder: Some(project.unwrap_or_default()),
            token: token.to_owned(),
            ..Self::shared(None, image, manifest)
        }
    }

    /// Decodes the record with the name `IMAGE/TOKEN`. A guest may depend on one that cannot be decoded, so that becomes
    /// a hold which keeps the image's data until it is released or ended.
    fn decode(name: &str, json: &str) -> Option<Self> {
        if let Ok(hold) = serde_json::from_str(json) {
            return Some(hold);
        }
        let (image, token) = name.split_once('/')?;
        let unknown_data = ManifestRef {
            name: [0; 32],
            length: 0,
            chunk_size: 0,
        };
        Some(Self {
            until: UNKNOWN_END,
            ..Self::own(None, image.parse().ok()?, unknown_data, token)
        })
    }

    /// Returns the project that took the hold, and that its reads and its data count against.
    pub fn project(&self) -> Option<&str> {
        let project = self.holder.as_deref().or(self.project.as_deref());
        project.filter(|project| !project.is_empty())
    }

    /// Returns true if any caller of `project` may be given this hold.
    pub fn is_shared_by(&self, project: &Option<String>) -> bool {
        self.holder.is_none() && self.project == *project
    }

    /// Returns true if less than three quarters of `ttl` remain. An earlier renewal is not worth a write.
    pub fn needs_renewal(&self, registry: &Registry, ttl: Duration) -> bool {
        self.until.since(registry.shared_clock()) <= ttl - ttl / 4
    }

    /// Stores the hold for a caller who may take one, and makes it last for `ttl` from now.
    pub async fn extend(&mut self, registry: &Registry, ttl: Duration) -> Result<()> {
        if self.until != Timestamp::default() {
            if self.renew(registry, ttl).await? {
                return Ok(());
            }
            // The hold has just been ended. The others who know a shared token must not get it back.
            if self.holder.is_none() {
                self.token = new_token();
            }
        }
        self.until = registry.shared_clock().plus(ttl);
        let note = self.note();
        note.update(registry, |_| Some(self.clone())).await?;
        Ok(())
    }

    /// Makes a stored hold last for `ttl` from now, if it [needs that](Self::needs_renewal). Returns false if it has
    /// been ended or released meanwhile.
    pub async fn renew(&mut self, registry: &Registry, ttl: Duration) -> Result<bool> {
        if !self.needs_renewal(registry, ttl) {
            return Ok(true);
        }
        let renew = |stored: Option<&Self>| {
            let mut hold = stored
                .filter(|hold| hold.needs_renewal(registry, ttl))?
                .clone();
            hold.until = registry.shared_clock().plus(ttl);
            Some(hold)
        };
        let Some(stored) = self.note().update(registry, renew).await? else {
            return Ok(false);
        };
        *self = stored;
        Ok(true)
    }

    /// Ends the hold, unless it is shared and others may still need it.
    pub async fn release(&self, registry: &Registry) -> Result<()> {
        if self.holder.is_some() {
            self.note().revoke(registry).await?;
        }
        Ok(())
    }

    fn note(&self) -> Note<Self> {
        HOLDS.note(format!("{}/{}", self.image, self.token))
    }

    /// Returns a record from which the held data can be read. If the registry lists no data for the image, as after a
    /// deletion, the record is built from the deletion queue or the stores' keys. Returns `None` if the data is gone.
    pub fn record(&self, view: &View, stores: &Stores) -> Result<Option<Arc<Image>>> {
        let image = match view.image(self.image)? {
            Some(image) if !image.locations.is_empty() => image,
            Some(_) | None => Arc::new(Image {
                id: self.image,
                row: 0,
                version: 0,
                status: Status::Deleted,
                attributes: attribute::defaults(),
                size: Some(self.manifest.length),
                virtual_size: None,
                checksum: None,
                os_hash_algo: None,
                os_hash_value: None,
                created_at: Timestamp::default(),
                updated_at: Timestamp::default(),
                locations: self.deleted_locations(view, stores)?,
                manifest: Some(self.manifest),
                upload: None,
                import: None,
            }),
        };
        let has_data = image.manifest == Some(self.manifest) && !image.locations.is_empty();
        Ok(has_data.then_some(image))
    }

    fn deleted_locations(&self, view: &View, stores: &Stores) -> Result<Vec<Location>> {
        let mut locations = view.copies_pending_deletion(self.image)?;
        if locations.is_empty() {
            let key = self.image.to_string();
            for named in stores.by_name.values() {
                // A read-only store has no URLs for a key.
                let urls = named.store.urls(&key).unwrap_or_default();
                locations.extend(urls.into_iter().map(|url| named.location(url)));
            }
        }
        Ok(locations)
    }
}

/// Decodes the holds whose names begin with `start`, as far as the caller reads them.
fn holds_under(view: &View, start: String) -> Result<impl Iterator<Item = Result<Hold>> + use<'_>> {
    let notes = view.notes(HOLDS.note(&start).key(), "")?;
    Ok(notes.filter_map(move |note| match note {
        Ok((rest, json)) => Hold::decode(&format!("{start}{rest}"), &json).map(Ok),
        Err(fault) => Some(Err(fault.into())),
    }))
}

/// Returns the holds on all images, including expired ones that have not been removed yet.
pub fn all(view: &View) -> Result<Vec<Hold>> {
    holds_under(view, String::new())?.collect()
}

/// Returns the hold with this token, if it is still valid at `time`.
pub fn find(view: &View, image: ImageId, token: &str, time: Timestamp) -> Result<Option<Hold>> {
    let name = format!("{image}/{token}");
    let json = view.note(HOLDS.note(&name).key())?;
    let hold = json.and_then(|json| Hold::decode(&name, &json));
    Ok(hold.filter(|hold| hold.until > time))
}

/// Returns the holds on an image that are still valid at `time`.
pub fn valid_at(view: &View, image: ImageId, time: Timestamp) -> Result<Vec<Hold>> {
    let mut holds: Vec<_> = holds_under(view, format!("{image}/"))?.collect::<Result<_>>()?;
    holds.retain(|hold| hold.until > time);
    Ok(holds)
}

/// Returns true if the image is deleted, but its data must still be kept at the time `now`. That also applies to
/// an image whose data a restored database no longer lists.
pub fn keeps_deleted_data(view: &View, image: ImageId, now: Timestamp) -> Result<bool> {
    // Without this exception, the object of an unknown image would not be reported. It is never deleted anyway.
    if lost_changes::keeps_data(view, image)? && view.id_taken(image)? {
        return Ok(true);
    }
    if view.image(image)?.is_some() {
        return Ok(false);
    }

    // The reaper asks at each step, and each host of a cloud may hold the image. So stop at the first valid hold.
    for hold in holds_under(view, format!("{image}/"))? {
        if hold?.until > now {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the size of the deleted images that `project` holds at the time `now`.
pub(crate) fn deleted_bytes_held_by(view: &View, project: &str, now: Timestamp) -> Result<u64> {
    let mut bytes = 0_u64;
    let mut from = String::new();
    // Every quota check comes here, and each host of a cloud may hold an image. So skip from one image to the next, and
    // decode only the holds of deleted ones.
    while let Some((key, _)) = view.notes(HOLDS.prefix(), &from)?.next().transpose()? {
        let id = key.split_once('/').map_or(key.as_str(), |(id, _)| id);
        // `0` is the character after `/`.
        from = format!("{id}0");

        if let Ok(id) = id.parse::<ImageId>()
            && view.image(id)?.is_none_or(|image| image.is_deleted())
        {
            let holds = valid_at(view, id, now)?;
            let own = holds.iter().find(|hold| hold.project() == Some(project));
            bytes = bytes.saturating_add(own.map_or(0, |hold| hold.manifest.length));
        }
    }
    Ok(bytes)
}

/// The valid holds on one image. It has no tokens, so an operator may see it.
pub struct HeldImage {
    /// The image's ID.
    pub id: ImageId,
    /// The image's status, which is `Deleted` if only the holds keep its data.
    pub status: Status,
    /// The size of the held data in bytes.
    pub size: u64,
    /// The projects that have a hold.
    pub projects: BTreeSet<String>,
    /// When the last hold expires.
    pub until: Timestamp,
}

/// Returns the images that are held at the time `now`, ordered by ID.
pub fn held_images(view: &View, now: Timestamp) -> Result<Vec<HeldImage>> {
    let mut images = BTreeMap::new();
    for hold in all(view)?.into_iter().filter(|hold| hold.until > now) {
        let status = view
            .image(hold.image)?
            .map_or(Status::Deleted, |image| image.status);
        let held = images.entry(hold.image).or_insert(HeldImage {
            id: hold.image,
            status,
            size: hold.manifest.length,
            projects: BTreeSet::new(),
            until: hold.until,
        });
        held.size = held.size.max(hold.manifest.length);
        held.until = held.until.max(hold.until);
        held.projects.extend(hold.project().map(str::to_owned));
    }
    Ok(images.into_values().collect())
}

/// Ends all holds on an image, and returns their number.
pub async fn end_image_holds(registry: &Registry, image: ImageId) -> Result<usize> {
    // Include the holds that look expired, because a jump of the clock does not end them.
    let holds = valid_at(&registry.read().await?, image, Timestamp(0))?;
    for hold in &holds {
        hold.note().revoke(registry).await?;
    }
    Ok(holds.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        records::kind::{redate, sweep},
        testing::{Fixture, config, registry_with_clock_behind},
    };

    const MANIFEST: ManifestRef = ManifestRef {
        name: [0; 32],
        length: 4,
        chunk_size: 1 << 20,
    };

    #[tokio::test]
    async fn each_deleted_image_counts_once_against_its_holders() {
        let fixture = Fixture::open();
        let registry = &fixture.services.registry;
        let ttl = Duration::from_secs(3600);
        for (length, is_deleted) in [(1, true), (10, false), (100, true), (1000, false)] {
            let id = fixture.image().await;
            let manifest = ManifestRef {
                name: [0; 32],
                length,
                chunk_size: 1 << 20,
            };
            for project in ["a", "a", "b"] {
                let mut hold = Hold::shared(Some(project.to_owned()), id, manifest);
                hold.extend(registry, ttl).await.unwrap();
            }
            if is_deleted {
                registry.delete_image(id, None).await.unwrap();
            }
        }

        let (view, now) = (registry.read_local(), registry.shared_clock());
        let held = |project, time| deleted_bytes_held_by(&view, project, time).unwrap();
        assert_eq!(["a", "b", "c"].map(|name| held(name, now)), [101, 101, 0]);
        assert_eq!(held("a", now.plus(ttl * 2)), 0);
    }

    #[tokio::test]
    async fn undecodable_hold_keeps_the_data_until_it_is_ended() {
        let fixture = Fixture::open();
        let registry = &fixture.services.registry;
        let id = fixture.image().await;
        let note = HOLDS.note(format!("{id}/{}", new_token()));
        registry
            .put_note(note.key(), Some("{".to_owned()))
            .await
            .unwrap();
        registry.delete_image(id, None).await.unwrap();
        let is_kept =
            || keeps_deleted_data(&registry.read_local(), id, registry.shared_clock()).unwrap();

        sweep(registry, &config(), &HOLDS, "").await.unwrap();
        assert!(is_kept());
        assert_eq!(end_image_holds(registry, id).await.unwrap(), 1);
        assert!(!is_kept());
    }

    #[tokio::test]
    async fn renewal_under_way_does_not_bring_back_an_ended_hold() {
        let fixture = Fixture::open();
        let registry = &fixture.services.registry;
        let id = fixture.image().await;
        let ttl = Duration::from_secs(3600);
        let mut hold = Hold::shared(None, id, MANIFEST);
        hold.extend(registry, ttl).await.unwrap();

        // The renewal has read its hold before the end, and writes after it.
        assert_eq!(end_image_holds(registry, id).await.unwrap(), 1);
        assert!(!hold.renew(registry, ttl * 2).await.unwrap());
        assert!(all(&registry.read().await.unwrap()).unwrap().is_empty());

        // A caller who may take a hold gets a new one, which the former holders cannot use.
        let ended_token = hold.token.clone();
        hold.extend(registry, ttl * 2).await.unwrap();
        let is_found = |token| {
            let found = find(&registry.read_local(), id, token, registry.clock());
            found.unwrap().is_some()
        };
        assert!(is_found(&hold.token) && !is_found(&ended_token));

        // Both are under way at once.
        let (ended, renewed) =
            tokio::join!(end_image_holds(registry, id), hold.renew(registry, ttl * 4));
        assert_eq!(ended.unwrap(), 1);
        renewed.unwrap();
        assert!(all(&registry.read().await.unwrap()).unwrap().is_empty());
    }

    #[tokio::test]
    async fn hold_from_the_future_lasts_one_period_after_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, id) = registry_with_clock_behind(&dir).await;
        let ttl = Duration::from_secs(3600);
        let mut hold = Hold::shared(None, id, MANIFEST);
        hold.extend(&registry, ttl).await.unwrap();

        registry.rewind_time().await.unwrap();
        let mut config = config();
        config.api.hold_ttl = ttl;
        redate(&registry, &config, &HOLDS).await.unwrap();
        for (later, count) in [(ttl / 2, 1), (ttl * 2, 0)] {
            let time = registry.clock().plus(later);
            assert_eq!(
                valid_at(&registry.read_local(), id, time).unwrap().len(),
                count
            );
        }
    }
}

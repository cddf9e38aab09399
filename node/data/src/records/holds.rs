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

use crate::stores::named::Stores;

/// The prefix of the registry keys. The image's ID and the token follow.
const PREFIX: &str = lost_changes::HOLDS;

/// How many expired holds one call of [`forget_expired`] removes.
const MAX_REMOVALS_PER_STEP: usize = 64;

/// The end of a hold whose record cannot be decoded: the start of the year 9999.
const UNKNOWN_END: Timestamp = Timestamp(253_370_764_800_000_000);

/// How long [`end_image_holds`] gives a renewal to get from its read to its write.
const RENEWAL_GRACE: Duration = Duration::from_secs(1);

/// A promise to serve one image's data until a certain time.
#[derive(Serialize, Deserialize)]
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

    /// Stands in for a record that cannot be decoded. A guest may depend on it, so it keeps the image's data until it is
    /// released or ended.
    fn undecodable(key: &str) -> Option<Self> {
        let (image, token) = key.strip_prefix(PREFIX)?.split_once('/')?;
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

    /// Makes the hold last for `ttl` from now, if it [needs that](Self::needs_renewal).
    pub async fn extend(&mut self, registry: &Registry, ttl: Duration) -> Result<()> {
        if !self.needs_renewal(registry, ttl) {
            return Ok(());
        }
        self.until = registry.shared_clock().plus(ttl);
        self.note().put(registry, self).await
    }

    /// Ends the hold, unless it is shared and others may still need it.
    pub async fn release(&self, registry: &Registry) -> Result<()> {
        if self.holder.is_some() {
            self.note().remove(registry).await?;
        }
        Ok(())
    }

    fn note(&self) -> Note<Self> {
        Note::new(format!("{PREFIX}{}/{}", self.image, self.token))
    }

    /// Compares `token` with this hold's, in constant time.
    pub fn has_token(&self, token: &[u8]) -> bool {
        blake3::hash(token) == blake3::hash(self.token.as_bytes())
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

fn load_holds_with_prefix(view: &View, prefix: &str) -> Result<Vec<Hold>> {
    let mut holds = Vec::new();
    for note in view.notes(prefix, "")? {
        let (rest, json) = note?;
        match serde_json::from_str(&json) {
            Ok(hold) => holds.push(hold),
            Err(_) => holds.extend(Hold::undecodable(&format!("{prefix}{rest}"))),
        }
    }
    Ok(holds)
}

/// Returns the holds on all images, including expired ones that have not been removed yet.
pub fn all(view: &View) -> Result<Vec<Hold>> {
    load_holds_with_prefix(view, PREFIX)
}

/// Returns the holds on an image that are still valid at `time`.
pub fn valid_at(view: &View, image: ImageId, time: Timestamp) -> Result<Vec<Hold>> {
    let mut holds = load_holds_with_prefix(view, &format!("{PREFIX}{image}/"))?;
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
    Ok(!valid_at(view, image, now)?.is_empty() && view.image(image)?.is_none())
}

/// Returns the size of the deleted images that `project` holds at the time `now`.
pub(crate) fn deleted_bytes_held_by(view: &View, project: &str, now: Timestamp) -> Result<u64> {
    let mut bytes = 0_u64;
    let mut from = String::new();
    // Every quota check comes here, and each host of a cloud may hold an image. So skip from one image to the next, and
    // decode only the holds of deleted ones.
    while let Some((key, _)) = view.notes(PREFIX, &from)?.next().transpose()? {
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
            .map_or(Status::Deleted, |it| it.status);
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
    if holds.is_empty() {
        return Ok(0);
    }
    remove_each(registry, &holds).await?;

    // A renewal on any node may have read its hold before the removal, and write it back afterwards.
    tokio::time::sleep(RENEWAL_GRACE).await;
    remove_each(registry, &holds).await?;
    Ok(holds.len())
}

async fn remove_each(registry: &Registry, holds: &[Hold]) -> Result<()> {
    for hold in holds {
        hold.note().remove(registry).await?;
    }
    Ok(())
}

/// Makes every hold end within `ttl`. One that was granted while the registry's time was in the future would otherwise
/// last until then.
pub async fn redate(registry: &Registry, ttl: Duration) -> Result<()> {
    let holds = all(&registry.read().await?)?;
    let until = registry.shared_clock().plus(ttl);
    for mut hold in holds {
        if hold.until > until && hold.until != UNKNOWN_END {
            hold.until = until;
            hold.note().put(registry, &hold).await?;
        }
    }
    lost::redate(registry).await
}

/// Removes expired holds from the registry. If `ttl` is zero, holds are disabled and all count as expired.
pub async fn forget_expired(registry: &Registry, ttl: Duration) -> Result<()> {
    let mut expired = all(&registry.read_local())?;
    expired.retain(|hold| ttl.is_zero() || hold.until <= registry.expiry_clock(ttl));
    expired.truncate(MAX_REMOVALS_PER_STEP);
    remove_each(registry, &expired).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, registry_with_clock_behind};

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
        assert_eq!(["a", "b", "c"].map(|it| held(it, now)), [101, 101, 0]);
        assert_eq!(held("a", now.plus(ttl * 2)), 0);
    }

    #[tokio::test]
    async fn undecodable_hold_keeps_the_data_until_it_is_ended() {
        let fixture = Fixture::open();
        let registry = &fixture.services.registry;
        let id = fixture.image().await;
        let key = format!("{PREFIX}{id}/{}", new_token());
        registry.put_note(&key, Some("{".to_owned())).await.unwrap();
        registry.delete_image(id, None).await.unwrap();
        let is_kept =
            || keeps_deleted_data(&registry.read_local(), id, registry.shared_clock()).unwrap();

        let ttl = Duration::from_secs(3600);
        forget_expired(registry, ttl).await.unwrap();
        assert!(is_kept());
        assert_eq!(end_image_holds(registry, id).await.unwrap(), 1);
        assert!(!is_kept());
    }

    #[tokio::test]
    async fn renewal_under_way_does_not_bring_back_an_ended_hold() {
        let fixture = Fixture::open();
        let registry = &fixture.services.registry;
        let id = fixture.image().await;
        let manifest = ManifestRef {
            name: [0; 32],
            length: 4,
            chunk_size: 1 << 20,
        };
        let ttl = Duration::from_secs(3600);
        let mut hold = Hold::shared(None, id, manifest);
        hold.extend(registry, ttl).await.unwrap();

        let renewal = async {
            while !all(&registry.read_local()).unwrap().is_empty() {
                tokio::task::yield_now().await;
            }
            hold.extend(registry, ttl * 2).await.unwrap();
        };
        let (ended, ()) = tokio::join!(end_image_holds(registry, id), renewal);
        assert_eq!(ended.unwrap(), 1);
        assert!(all(&registry.read().await.unwrap()).unwrap().is_empty());
    }

    #[tokio::test]
    async fn hold_from_the_future_lasts_one_period_after_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, id) = registry_with_clock_behind(&dir).await;
        let ttl = Duration::from_secs(3600);
        let manifest = ManifestRef {
            name: [0; 32],
            length: 4,
            chunk_size: 1 << 20,
        };
        let mut hold = Hold::shared(None, id, manifest);
        hold.extend(&registry, ttl).await.unwrap();

        registry.rewind_time().await.unwrap();
        redate(&registry, ttl).await.unwrap();
        for (later, count) in [(ttl / 2, 1), (ttl * 2, 0)] {
            let time = registry.clock().plus(later);
            assert_eq!(
                valid_at(&registry.read_local(), id, time).unwrap().len(),
                count
            );
        }
    }
}

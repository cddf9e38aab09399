//! The audit in reverse: all that a store has, held against the records. It changes nothing, and its memory does not
//! grow with the store.

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use glimpse_registry::{Error, View, image::ImageId};
use glimpse_store::Listed;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::decide::{self, Object, OrphanFate};
use crate::{
    app::NamedStore,
    config::ReaperConfig,
    workers::{Finding, Report, StepError, holdings::Holdings, roster::Roster},
};

/// What looks like an orphan.
#[derive(Debug, Clone)]
pub(super) struct Suspect {
    pub(super) url: String,
    /// When it was seen first.
    pub(super) since: Instant,
    /// This is a later look, and the grace lies between.
    pub(super) is_ripe: bool,
}

/// What one search of one store has found.
#[derive(Debug, Default)]
pub(super) struct Census {
    pub(super) objects: u64,
    pub(super) orphans: u64,
    /// [`Object::Unknown`]
    unknown: u64,
    /// [`Object::Unrecorded`], with one of them.
    unrecorded: Option<(u64, String)>,
    /// The orphans by key, `max_suspects` at most.
    pub(super) suspects: BTreeMap<String, Suspect>,
}

impl Census {
    /// Of this node's part of that store.
    pub(super) async fn take(
        holdings: &Holdings,
        named: &NamedStore,
        before: Option<&Self>,
        config: &ReaperConfig,
    ) -> Result<Self, StepError> {
        let failed = |error| StepError::store(&named.name, error);
        let roster = holdings.roster(&holdings.registry.read_local())?;
        let mut listing = named.own().list().await.map_err(failed)?;
        let mut census = Self::default();
        while let Some(Listed { key, url, .. }) = listing.try_next().await.map_err(failed)? {
            // A store's own temporary objects have none.
            if key.is_empty() {
                continue;
            }
            census.objects += 1;
            let about = object(
                &holdings.registry.read_local(),
                Some(&roster),
                &named.name,
                &key,
            )?;
            let since = before.and_then(|before| Some(before.suspects.get(&key)?.since));
            match decide::orphan(
                &about,
                since.map(|since| since.elapsed()),
                config.orphan_grace,
            ) {
                OrphanFate::Keep if about == Object::Unknown => census.unknown += 1,
                OrphanFate::Keep if about == Object::Unrecorded => {
                    census.unrecorded.get_or_insert((0, key)).0 += 1
                }
                OrphanFate::Keep => {}
                fate @ (OrphanFate::Suspect | OrphanFate::Remove) => {
                    census.orphans += 1;
                    let suspect = Suspect {
                        url,
                        since: since.unwrap_or_else(Instant::now),
                        is_ripe: fate == OrphanFate::Remove,
                    };
                    let has_room = census.suspects.len() < config.max_suspects;
                    census.suspects.extend(has_room.then_some((key, suspect)));
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(census)
    }

    /// That suspect is gone.
    pub(super) fn strike(&mut self, key: &str) {
        if self.suspects.remove(key).is_some() {
            (self.orphans, self.objects) = (self.orphans - 1, self.objects - 1);
        }
    }

    pub(super) fn is_too_much(&self, config: &ReaperConfig) -> bool {
        decide::is_too_much(self.orphans, self.objects, config)
    }

    pub(super) fn counts(&self) -> Value {
        let unrecorded = self.unrecorded.as_ref().map_or(0, |(count, _)| *count);
        json!({"objects": self.objects, "orphans": self.orphans, "unknown": self.unknown, "unrecorded": unrecorded})
    }

    pub(super) fn findings(&self, store: &str, config: &ReaperConfig) -> Vec<Finding> {
        let (mut findings, subject) = (Vec::new(), format!("store {store}"));
        let mut remedy = "the reaper removes it if it still is one after workers.reaper.orphan_grace, and its image does not need it";
        if self.is_too_much(config) {
            findings.push(Finding::new(
                &subject,
                format!("too much looks orphaned: {} of {} objects", self.orphans, self.objects),
                "make sure that it is the right directory, bucket or pool; then `glimpse worker confirm reaper`",
            ));
            remedy = "it stays until that is confirmed";
        }
        if let Some((count, key)) = &self.unrecorded {
            findings.push(Finding::new(
                &subject,
                format!("{count} objects, such as {key}, are of images whose record names other stores only"),
                "they stay, since one place may have two names: if this one has not, remove them by hand",
            ));
        }
        let orphan = |key| {
            Finding::new(
                format!("object {key} in store {store}"),
                "an orphan: no record owns it",
                remedy,
            )
        };
        findings.extend(self.suspects.keys().take(Report::MOST_FINDINGS).map(orphan));
        findings
    }
}

/// What the registry knows of an object. Without a roster none is a stray.
pub(super) fn object(
    view: &View,
    roster: Option<&Roster>,
    store: &str,
    key: &str,
) -> Result<Object, Error> {
    let Ok(id) = key.parse::<ImageId>() else {
        return Ok(Object::Unknown);
    };
    let uploading = || {
        let before = ImageId((u128::from_be_bytes(id.0).wrapping_sub(1)).to_be_bytes());
        let after = (id.0 != [0; 16]).then_some(before);
        view.uploads(after, 1)
            .map(|rows| rows.first().is_some_and(|row| row.image_id == id))
    };
    Ok(match view.image(id)? {
        // What it has put is not the image's yet.
        Some(image) if image.import.as_ref().is_some_and(|i| i.task.is_some()) => Object::Uploading,
        Some(image) if image.is_in(store) => {
            let is_others = |roster: &Roster| {
                let mut here = image.copies().filter(|copy| copy.store == store);
                here.all(|copy| copy.holder().is_some() && !roster.is_me(copy.holder()))
                    && roster.has_parts(store)
            };
            match roster.is_some_and(is_others) && !image.is_deleted() {
                true => Object::Stray,
                false => Object::OfData,
            }
        }
        // Its store may have been renamed or moved since, and then the object is the only copy under an old name.
        Some(image) if !image.locations.is_empty() => match view.is_leaving(id, store)? {
            true => Object::OfData,
            false => Object::Unrecorded,
        },
        _ if uploading()? => Object::Uploading,
        Some(_) => Object::Leftover,
        // The queue has it.
        None if view.is_leaving(id, store)? => Object::OfData,
        None if view.id_taken(id)? => Object::Leftover,
        None => Object::Unknown,
    })
}

//! Brings one image at a remote site in line with the current state of the registry.

use std::{sync::Arc, time::Duration};

use glimpse_client::{
    replicate::{copier::Copier, plan::Obstacle, record::Record, report::Outcome, retry::Manner},
    transfer::Broken,
};
use glimpse_config::SiteConfig;
use glimpse_data::services::Services;
use glimpse_registry::image::{Image, ImageId, Member};
use serde_json::json;
use tokio::sync::Mutex;

use super::{
    decide::{Due, Here, due, is_as_put},
    ledger::{Entry, Ledger},
    local::{Local, record},
    survey::look,
};

/// Settings for a single attempt. The worker does its own retries and backoff.
const ONCE: Manner = Manner {
    is_dry_run: false,
    retry_for: Duration::ZERO,
    tell: |_| {},
};

/// The reason why an image could not be synchronized.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failed {
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    #[error("{0}")]
    Site(String),
}

impl From<Broken> for Failed {
    fn from(broken: Broken) -> Self {
        Self::Site(broken.cause())
    }
}

pub(super) struct Act<'a> {
    pub(super) services: &'a Arc<Services>,
    pub(super) site: &'a SiteConfig,
    pub(super) copier: &'a Copier,
    /// Held while the ledger is written.
    pub(super) writing: Mutex<()>,
}

impl Act<'_> {
    /// Synchronizes one image. Returns true if anything was changed at the site.
    pub(super) async fn on(&self, id: ImageId) -> Result<bool, Failed> {
        let view = self.services.registry.read().await?;
        let (image, entry) = (view.image(id)?, Ledger(&self.site.name).entry(&view, id)?);
        let (here, members) = match &image {
            Some(image) => look(
                self.services,
                self.site,
                &view,
                image,
                self.services.registry.clock(),
            )?,
            None => (Here::Gone, None),
        };
        drop(view);
        match (due(here, entry.as_ref()), here, image) {
            (Some(Due::Delete), ..) => self.delete(id, entry.unwrap_or_default()).await,
            (Some(_), Here::Settled { state, .. }, Some(image)) => {
                self.keep(&image, members, state, entry.unwrap_or_default())
                    .await
            }
            _ => Ok(false),
        }
    }

    async fn keep(
        &self,
        image: &Arc<Image>,
        members: Option<Vec<Member>>,
        state: u64,
        before: Entry,
    ) -> Result<bool, Failed> {
        let (id, target, wanted) = (image.id, &self.copier.target, record(image, members));
        let there = target.show(id).await?;
        let has_its_data = there
            .as_ref()
            .is_some_and(|there| there.has_data_of(&wanted));
        if there.as_ref().is_some_and(Record::has_data) && !has_its_data {
            return Err(Failed::Site(Obstacle::OtherData.to_string()));
        }
        if there.is_none() && before.agreed.is_some() && !before.is_ours {
            // The image may have been replicated from that site, and its deletion may be on the way here.
            return Err(Failed::Site(
                "it was there from elsewhere and is deleted there: it is not put back".to_owned(),
            ));
        }
        let mut entry = Entry {
            is_ours: before.is_ours || there.is_none() || self.site.adopt && has_its_data,
            size: image.size,
            checksum: image.checksum.clone(),
            agreed: before.agreed,
        };
        let mut has_changed = false;
        if entry.is_ours {
            // Write the ledger entry first. Otherwise a crash could leave an untracked image at the site.
            self.note(id, Some(entry.clone())).await?;
            let line = self
                .copier
                .keep(&Local(self.services, image), &wanted, there, ONCE)
                .await;
            if matches!(line.result, Outcome::Conflict | Outcome::Failed) {
                return Err(Failed::Site(line.detail));
            }
            has_changed = line.result != Outcome::Equal;
            if image.checksum.is_none() {
                // The data was never hashed locally, so record the site's size and checksum.
                let there = target.show(id).await?;
                entry.size = there.as_ref().and_then(Record::size);
                entry.checksum = there.and_then(|there| Some(there.text("checksum")?.to_owned()));
            }
        } else if !has_its_data {
            return Err(Failed::Site(
                "somebody else has made it there, without data".to_owned(),
            ));
        }
        entry.agreed = Some(state);
        self.note(id, Some(entry)).await?;
        Ok(has_changed)
    }

    async fn delete(&self, id: ImageId, entry: Entry) -> Result<bool, Failed> {
        let (site, target) = (&self.site.name, &self.copier.target);
        let mut there = target.show(id).await?.filter(|_| entry.is_ours);
        // Cancel an interrupted upload, which would otherwise wait a day for its remaining data.
        if there
            .as_ref()
            .is_some_and(|there| there.status() == "saving")
            && target.cancel_parts(id).await?
        {
            there = target.show(id).await?;
        }
        let is_deleted = match there {
            None => false,
            Some(there) if !there.is_settled() => {
                return Err(Failed::Site(
                    Obstacle::Unsettled(there.status().to_owned()).to_string(),
                ));
            }
            Some(there) if !is_as_put(&entry, &there) => {
                tracing::warn!(image.id = %id, site, "an image that is deleted here has other data at a site, and stays there");
                false
            }
            Some(there) => {
                // The image was unprotected when it was deleted here, but that change may not have reached the site.
                if there.image["protected"] == true {
                    let unprotect =
                        [json!({"op": "replace", "path": "/protected", "value": false})];
                    target.patch(id, &unprotect).await?;
                }
                target.delete(id).await?;
                tracing::info!(image.id = %id, site, "an image that is deleted here is deleted at a site");
                true
            }
        };
        self.note(id, None).await?;
        Ok(is_deleted)
    }

    async fn note(&self, id: ImageId, entry: Option<Entry>) -> glimpse_registry::Result<()> {
        let _alone = self.writing.lock().await;
        Ledger(&self.site.name)
            .set(&self.services.registry, id, entry)
            .await
    }
}

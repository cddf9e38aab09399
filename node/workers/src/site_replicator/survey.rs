//! Determines the work pending for a site, from the registry alone.

use std::sync::Arc;

use glimpse_config::SiteConfig;
use glimpse_data::services::Services;
use glimpse_registry::{
    Result, View,
    image::{Image, ImageId, Member, Timestamp, Visibility},
    status::Status,
};

use super::{
    decide::{Due, Here, due},
    ledger::Ledger,
};
use crate::Finding;

/// The number of records per page.
const PAGE: usize = 256;

/// An action that is due for an image.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owed {
    pub(super) due: Due,
    pub(super) id: ImageId,
}

/// Returns all actions due for a site, most urgent first.
pub(super) async fn survey(services: &Arc<Services>, site: &SiteConfig) -> Result<Vec<Owed>> {
    let (view, services, site) = (
        services.registry.read().await?,
        Arc::clone(services),
        site.clone(),
    );
    let all = tokio::task::spawn_blocking(move || {
        let (mut entries, mut all) = (Ledger(&site.name).all(&view)?, Vec::new());
        let now = services.registry.clock();
        for page in view.pages(PAGE) {
            for image in page? {
                let (here, _) = look(&services, &site, &view, &image, now)?;
                let due = due(here, entries.remove(&image.id).as_ref());
                all.extend(due.map(|due| Owed { due, id: image.id }));
            }
        }
        for (id, entry) in entries {
            all.extend(due(Here::Gone, Some(&entry)).map(|due| Owed { due, id }));
        }
        all.sort_by_key(|owed| owed.due);
        Ok(all)
    });
    // The task can fail if the runtime is shutting down.
    all.await.unwrap_or(Ok(Vec::new()))
}

/// Returns an image's local state, and the members to replicate with it.
pub(super) fn look(
    services: &Services,
    site: &SiteConfig,
    view: &View,
    image: &Image,
    now: Timestamp,
) -> Result<(Here, Option<Vec<Member>>)> {
    if !matches!(
        image.status,
        Status::Queued | Status::Active | Status::Deactivated
    ) {
        return Ok((Here::Unsettled, None));
    }
    let has_members = site.members && image.attributes.visibility == Visibility::Shared;
    let members = has_members.then(|| view.members(image.id)).transpose()?;
    let mut state = blake3::Hasher::new();
    state.update(format!("{} {:?}", image.version, site.owner).as_bytes());
    for member in members.iter().flatten() {
        state.update(format!(" {:?} {}", member.member_id, member.status.as_str()).as_bytes());
    }
    let mut short = [0; 8];
    state.finalize_xof().fill(&mut short);
    let mut rules = services.config.placement.iter();
    // Skip queued images: one that never gets data is useless at the site, and size selectors could not evaluate it.
    let is_wanted = image.status != Status::Queued
        && rules.any(|rule| rule.sites.contains(&site.name) && rule.selects(image, now));
    let state = u64::from_le_bytes(short);
    Ok((Here::Settled { is_wanted, state }, members))
}

impl Owed {
    /// Describes the pending action as a finding. Returns `None` for a routine recheck.
    pub(super) fn finding(&self, site: &str) -> Option<Finding> {
        let (wrong, remedy) = match self.due {
            Due::Delete => (
                "is deleted here",
                "deleted there, if it was put there from here",
            ),
            Due::Update => ("has changed here", "updated there"),
            Due::Copy => ("is not known to be there", "copied"),
            Due::Recheck => return None,
        };
        Some(Finding::new(subject(self.id, site), wrong, remedy))
    }
}

pub(super) fn subject(id: ImageId, site: &str) -> String {
    format!("image {id} at site {site}")
}

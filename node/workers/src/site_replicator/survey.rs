//! Determines the work pending for a site, from the registry alone.

use std::sync::Arc;

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::SiteConfig;
use glimpse_data::services::Services;
use glimpse_model::{
    image::{Image, Member, Visibility},
    status::Status,
};
use glimpse_registry::{Result, View, lost_changes};

use super::{
    decide::{LocalState, SyncAction, decide_site_sync_action},
    ledger::SiteLedger,
};
use crate::Finding;

/// The number of image records read from the registry at a time.
const PAGE: usize = 256;

/// An action that is due for an image.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingAction {
    pub(super) action: SyncAction,
    pub(super) id: ImageId,
}

/// Returns all actions due for a site, most urgent first.
pub(super) async fn find_pending_sync_actions(
    services: &Arc<Services>,
    site: &SiteConfig,
) -> Result<Vec<PendingAction>> {
    let view = services.registry.read().await?;
    let services = Arc::clone(services);
    let site = site.clone();
    let all = glimpse_base::concurrency::spawn_blocking(move || {
        let mut entries = SiteLedger(&site.name).read_entries(&view)?;
        let mut all = Vec::new();
        let now = services.registry.clock();
        for page in view.pages(PAGE) {
            for image in page? {
                let (local, _) = compute_local_sync_state(&services, &site, &view, &image, now)?;
                let id = image.id;
                let due = decide_site_sync_action(local, entries.remove(&id).as_ref());
                all.extend(due.map(|action| PendingAction { action, id }));
            }
        }
        for (id, entry) in entries {
            if lost_changes::keeps_data(&view, id)? {
                continue;
            }
            let due = decide_site_sync_action(LocalState::Gone, Some(&entry));
            all.extend(due.map(|action| PendingAction { action, id }));
        }
        all.sort_by_key(|pending| pending.action);
        Ok(all)
    });
    // The blocking task can fail if the runtime is shutting down. Report no pending work then.
    all.await.unwrap_or(Ok(Vec::new()))
}

/// Returns an image's local state, and the members to replicate with it.
pub(super) fn compute_local_sync_state(
    services: &Services,
    site: &SiteConfig,
    view: &View,
    image: &Image,
    now: Timestamp,
) -> Result<(LocalState, Option<Vec<Member>>)> {
    if !matches!(
        image.status,
        Status::Queued | Status::Active | Status::Deactivated
    ) {
        return Ok((LocalState::Unsettled, None));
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
    Ok((LocalState::Settled { is_wanted, state }, members))
}

impl PendingAction {
    /// Describes the pending action as a finding. Returns `None` for a routine recheck.
    pub(super) fn to_finding(self, site: &str) -> Option<Finding> {
        let (wrong, remedy) = match self.action {
            SyncAction::Delete => (
                "was deleted locally",
                "it will be deleted at the site, if it was replicated from here",
            ),
            SyncAction::Update => ("has changed locally", "it will be updated at the site"),
            SyncAction::Copy => ("is not known to exist at the site", "it will be copied"),
            SyncAction::Recheck => return None,
        };
        let subject = format_image_at_site(self.id, site);
        Some(Finding::new(subject, wrong, remedy))
    }
}

pub(super) fn format_image_at_site(id: ImageId, site: &str) -> String {
    format!("image {id} at site {site}")
}

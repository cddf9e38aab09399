//! What a site is owed, by the registry alone.

use std::sync::Arc;

use glimpse_registry::{
    Result, View,
    image::{Image, ImageId, Member, Timestamp, Visibility},
    status::Status,
};

use super::{
    decide::{Due, Here, due},
    ledger::Ledger,
};
use crate::{app::App, config::SiteConfig, workers::Finding};

/// Records that are read at once.
const PAGE: usize = 256;

/// Something that is due for an image.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owed {
    pub(super) due: Due,
    pub(super) id: ImageId,
}

/// All that is due, in the order in which it is to be done.
pub(super) async fn survey(app: &Arc<App>, site: &SiteConfig) -> Result<Vec<Owed>> {
    let (view, app, site) = (app.registry.read().await?, Arc::clone(app), site.clone());
    let all = tokio::task::spawn_blocking(move || {
        let (mut entries, mut all) = (Ledger(&site.name).all(&view)?, Vec::new());
        let now = app.registry.clock();
        for page in view.pages(PAGE) {
            for image in page? {
                let (here, _) = look(&app, &site, &view, &image, now)?;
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
    // An error: the runtime is stopping.
    all.await.unwrap_or(Ok(Vec::new()))
}

/// How an image stands here, and the members that go with it.
pub(super) fn look(
    app: &App,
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
    let mut rules = app.config.placement.iter();
    // An image that never gets data is of no use there, and selectors of size could not judge it.
    let is_wanted = image.status != Status::Queued
        && rules.any(|rule| rule.sites.contains(&site.name) && rule.selects(image, now));
    let state = u64::from_le_bytes(short);
    Ok((Here::Settled { is_wanted, state }, members))
}

impl Owed {
    /// `None`: nothing is known to be wrong.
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

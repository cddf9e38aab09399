//! Finds the jobs that the raw copies need, from the registry alone.

use std::{cmp::Reverse, sync::Arc};

use glimpse_base::Timestamp;
use glimpse_data::{
    raw_view::{
        self, convert,
        copies::{self, CopyState, RawCopy},
        eligibility::{self, Examination},
    },
    services::Services,
    stores::named::NamedStore,
};
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::{Result, View};

use crate::Finding;

/// Number of images that are read at once.
const PAGE_IMAGES: usize = 1000;

/// One piece of work in one store.
pub(super) enum Job {
    /// Removes a copy that is abandoned or discarded, or whose image is gone.
    Remove(RawCopy, NamedStore),
    /// Removes a stranded copy, or a second one in the same cluster, unless it has clones.
    RemoveSpare(RawCopy, NamedStore),
    /// Removes the first of these copies that has no clones, if the pool is short of space.
    Evict(Vec<RawCopy>, NamedStore),
    Make(Arc<Image>, NamedStore),
    Audit(RawCopy, NamedStore),
}

impl Job {
    /// Names the job for the operator. The name is the same in every scan.
    pub(super) fn subject(&self) -> String {
        match self {
            Self::Remove(copy, _) | Self::RemoveSpare(copy, _) => {
                format!("removal of {}", copy.url)
            }
            Self::Evict(_, named) => format!("eviction from store {}", named.name),
            Self::Make(image, named) => {
                let place = Finding::format_image_in_store(image.id, &named.name);
                format!("raw copy of {place}")
            }
            Self::Audit(copy, _) => format!("audit of {}", copy.url),
        }
    }
}

/// Returns the jobs that are due, the most urgent first. Blocks.
pub(super) fn plan_jobs(
    services: &Services,
    view: &View,
    now: Timestamp,
    audit_before: Timestamp,
) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    let mut kept: Vec<(Timestamp, RawCopy, &NamedStore)> = Vec::new();
    for copy in copies::all_copies(view)? {
        let Some(named) = copy.store(&services.stores) else {
            continue;
        };
        if copy.is_being_written(now) {
            continue;
        }
        if copy.state == CopyState::Stranded {
            jobs.push(Job::RemoveSpare(copy, named.clone()));
            continue;
        }

        let is_needed = |image: &Arc<Image>| {
            copy.is_ready() && eligibility::is_candidate(image) && copy.is_of(image)
        };
        let Some(image) = view.image(copy.image)?.filter(is_needed) else {
            jobs.push(Job::Remove(copy, named.clone()));
            continue;
        };

        let is_spare = (kept.iter().rev())
            .take_while(|(_, other, _)| other.image == copy.image)
            .any(|(_, other, _)| other.is_in_cluster_of(named));
        if is_spare {
            jobs.push(Job::RemoveSpare(copy, named.clone()));
        } else {
            kept.push((last_use(services, &image), copy, named));
        }
    }

    kept.sort_by_key(|(used, _, _)| *used);
    for named in services.stores.by_name.values() {
        let in_store = kept.iter().filter(|(_, _, at)| at.name == named.name);
        let candidates = Vec::from_iter(in_store.map(|(_, copy, _)| copy.clone()));
        if !candidates.is_empty() {
            jobs.push(Job::Evict(candidates, named.clone()));
        }
    }

    if raw_view::is_in_use(view, now)? {
        jobs.extend(plan_missing_copies(services, view, now)?);
    }
    for (_, copy, named) in kept {
        if copy.updated_at < audit_before {
            jobs.push(Job::Audit(copy, named.clone()));
        }
    }
    Ok(jobs)
}

/// Returns a job for each copy that is missing, those of the most recently used image first.
fn plan_missing_copies(services: &Services, view: &View, now: Timestamp) -> Result<Vec<Job>> {
    let mut images = Vec::new();
    for page in view.pages(PAGE_IMAGES) {
        for image in page? {
            if may_get_copy(view, &image)? {
                images.push(image);
            }
        }
    }
    images.sort_by_cached_key(|image| Reverse(last_use(services, image)));

    let mut targets = copies::target_stores(&services.stores);
    targets.retain(|named| named.health.check().is_ok());
    let mut jobs = Vec::new();
    for image in images {
        let mut found = copies::copies_of(view, &image)?;
        found.retain(|copy| copy.is_ready() || copy.is_being_written(now));
        for &named in &targets {
            if !found.iter().any(|copy| copy.is_in_cluster_of(named)) {
                jobs.push(Job::Make(Arc::clone(&image), named.clone()));
            }
        }
    }
    Ok(jobs)
}

fn may_get_copy(view: &View, image: &Image) -> Result<bool> {
    if image.status != Status::Active || !eligibility::is_candidate(image) {
        return Ok(false);
    }
    Ok(match eligibility::known_examination(view, image)? {
        None => true,
        Some(Examination::Eligible(facts)) => convert::obstacle_to_copy(image, &facts).is_none(),
        Some(Examination::Refused(_)) => false,
    })
}

/// An image that was never used counts as used when it was created.
fn last_use(services: &Services, image: &Image) -> Timestamp {
    let used = services.data.last_use.get(image);
    used.unwrap_or(image.created_at)
}

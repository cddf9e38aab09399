//! Finds the jobs that the raw copies need, from the registry alone.

use std::sync::Arc;

use glimpse_base::Timestamp;
use glimpse_data::{services::Services, stores::named::NamedStore};
use glimpse_derived::raw_view::{
    copies::{self, CopyState, RawCopy},
    eligibility::{self, Examination},
};
use glimpse_model::image::Image;
use glimpse_registry::{Result, View};

/// One piece of work in one store.
pub(super) enum Job {
    /// Removes a copy that is abandoned or discarded, or whose image is gone.
    Remove(RawCopy, NamedStore),
    /// Removes a stranded copy, a second one in the same cluster, or one whose image is no longer eligible, unless it has clones.
    RemoveSpare(RawCopy, NamedStore),
    /// Removes the least recently used copy that has no clones, if the pool is short of space.
    Evict(NamedStore),
    Audit(RawCopy, NamedStore),
}

impl Job {
    /// Names the job for the operator. The name is the same in every scan.
    pub(super) fn subject(&self) -> String {
        match self {
            Self::Remove(copy, _) | Self::RemoveSpare(copy, _) => {
                format!("removal of {}", copy.url)
            }
            Self::Evict(named) => format!("eviction from store {}", named.name),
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
    let mut kept: Vec<(RawCopy, &NamedStore)> = Vec::new();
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

        let known = eligibility::known_examination(view, &image)?;
        if matches!(known, Some(Examination::Refused(_))) {
            jobs.push(Job::RemoveSpare(copy, named.clone()));
            continue;
        }

        let is_spare = (kept.iter().rev())
            .take_while(|(other, _)| other.image == copy.image)
            .any(|(other, _)| other.is_in_cluster_of(named));
        if is_spare {
            jobs.push(Job::RemoveSpare(copy, named.clone()));
        } else {
            kept.push((copy, named));
        }
    }

    for named in services.stores.by_name.values() {
        if kept.iter().any(|(_, store)| store.name == named.name) {
            jobs.push(Job::Evict(named.clone()));
        }
    }

    for (copy, named) in kept {
        if copy.updated_at < audit_before {
            jobs.push(Job::Audit(copy, named.clone()));
        }
    }
    Ok(jobs)
}

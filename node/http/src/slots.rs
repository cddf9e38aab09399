//! Limits concurrent uploads and downloads, both in total and per project, so that one project with slow clients cannot
//! take every slot.

use std::{collections::HashMap, sync::Arc};

use glimpse_config::{AuthMode, Config};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the number of concurrent uploads, or of concurrent downloads, in total and per project.
#[derive(Debug)]
pub struct Slots {
    free: Arc<Semaphore>,
    limit: usize,
    /// The limit per project, or 0 for no limit.
    per_project: usize,
    /// Number of running transfers per project. Projects with none have no entry.
    projects: Mutex<HashMap<String, usize>>,
}

/// A permit for one transfer, released when dropped.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    /// The caller's project, if a per-project limit applies.
    project: Option<String>,
    _permit: OwnedSemaphorePermit,
}

/// Which limit prevented a transfer from starting (503).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotsExhausted {
    /// The node's total limit.
    Node,
    /// The limit of the caller's project.
    Project,
}

impl Slots {
    /// Creates the upload slots from `limits.concurrent_uploads` and `limits.concurrent_uploads_per_project`.
    pub fn for_uploads(config: &Config) -> Arc<Self> {
        let (mode, limits) = (config.auth.mode, &config.limits);
        let per_project = limits.concurrent_uploads_per_project;
        Self::new(mode, limits.concurrent_uploads, per_project)
    }

    /// Creates the download slots from `limits.concurrent_downloads` and `limits.concurrent_downloads_per_project`.
    pub fn for_downloads(config: &Config) -> Arc<Self> {
        let (mode, limits) = (config.auth.mode, &config.limits);
        let per_project = limits.concurrent_downloads_per_project;
        Self::new(mode, limits.concurrent_downloads, per_project)
    }

    /// Creates the download slots of an edge. The limit per project applies in every auth mode, because the edge learns
    /// projects from its upstream. A caller whose project is unknown counts as its own project.
    pub fn for_edge(config: &Config) -> Arc<Self> {
        let limits = &config.limits;
        let per_caller = limits.concurrent_downloads_per_project;
        Self::new(AuthMode::Keystone, limits.concurrent_downloads, per_caller)
    }

    /// Creates the slots. The per-project limit is ignored with `auth.mode = "none"`, where all callers belong to one
    /// project.
    fn new(mode: AuthMode, limit: usize, per_project: usize) -> Arc<Self> {
        Arc::new(Self {
            free: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))),
            limit,
            per_project: match mode {
                AuthMode::None => 0,
                AuthMode::Keystone | AuthMode::TrustedHeaders => per_project,
            },
            projects: Mutex::default(),
        })
    }

    /// Returns the number of transfers in progress.
    pub fn running(&self) -> usize {
        self.limit.saturating_sub(self.free.available_permits())
    }

    /// Returns true if [`Self::take`] would succeed now. It takes no lock unless enough transfers are running for a
    /// project to be at its limit.
    pub fn has_free(&self, project: Option<&str>) -> bool {
        let free = self.free.available_permits();
        let is_at_limit = || {
            let projects = self.projects.lock();
            let running = projects.get(project.unwrap_or_default());
            running.is_some_and(|running| *running >= self.per_project)
        };
        let may_be_at_limit = (1..=self.limit.saturating_sub(free)).contains(&self.per_project);
        free > 0 && !(may_be_at_limit && is_at_limit())
    }

    /// Takes a slot for a caller from `project`. Callers without a project share one limit.
    pub fn take(self: &Arc<Self>, project: Option<&str>) -> Result<Slot, SlotsExhausted> {
        let permit = Arc::clone(&self.free)
            .try_acquire_owned()
            .map_err(|_| SlotsExhausted::Node)?;
        let project = (self.per_project != 0).then(|| project.unwrap_or_default().to_owned());
        if let Some(project) = &project {
            let mut projects = self.projects.lock();
            let running = projects.get(project).copied().unwrap_or(0);
            if running >= self.per_project {
                return Err(SlotsExhausted::Project);
            }
            projects.insert(project.clone(), running + 1);
        }
        Ok(Slot {
            slots: Arc::clone(self),
            project,
            _permit: permit,
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Some(project) = &self.project else {
            return;
        };
        let mut projects = self.slots.projects.lock();
        match projects.get_mut(project) {
            Some(running) if *running > 1 => *running -= 1,
            _ => drop(projects.remove(project)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_project_cannot_take_every_transfer_slot() {
        let slots = Slots::new(AuthMode::TrustedHeaders, 4, 2);
        let mut held: Vec<_> = (0..2).map(|_| slots.take(Some("p")).unwrap()).collect();
        assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Project));
        assert!(!slots.has_free(Some("p")) && slots.has_free(Some("q")));
        // The rejected request holds no slot.
        assert_eq!(slots.running(), 2);
        held.extend([slots.take(Some("q")).unwrap(), slots.take(None).unwrap()]);
        assert_eq!(slots.take(Some("r")).err(), Some(SlotsExhausted::Node));
        assert!(!slots.has_free(Some("r")));
        drop(held);
        assert!(slots.has_free(Some("p")));
        assert_eq!(slots.running(), 0);
        assert!(slots.projects.lock().is_empty());
        assert!(slots.take(Some("p")).is_ok());
    }

    #[test]
    fn disabled_project_limit_leaves_total_limit() {
        for slots in [
            Slots::new(AuthMode::None, 4, 2),
            Slots::new(AuthMode::TrustedHeaders, 4, 0),
        ] {
            let all: Vec<_> = (0..4).map(|_| slots.take(Some("p")).unwrap()).collect();
            assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Node));
            drop(all);
        }
    }
}

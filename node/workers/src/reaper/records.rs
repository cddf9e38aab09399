//! The part of the reaper that removes the internal records whose lifetime has ended.

use std::time::Duration;

use glimpse_config::Config;
use glimpse_data::records::kind::{self, AnyKind, Lifetime};
use glimpse_registry::{Registry, Result};

use crate::{framework::pass_schedule::PassSchedule, records::all_kinds};

/// Maximum time between two searches for what has outlived a period.
const MAX_LAG: Duration = Duration::from_secs(60);

/// Returns how often to search for what has outlived `period`. The search runs even if that is zero, to find what is
/// left from the time when it was set.
pub(super) fn search_interval(period: Duration) -> Duration {
    match period {
        Duration::ZERO => MAX_LAG,
        period => (period / 16).min(MAX_LAG),
    }
}

/// The repeated search through one kind of record.
pub(super) struct RecordSweep {
    kind: &'static dyn AnyKind,
    pub(super) schedule: PassSchedule,
    /// Where the next page begins, while a pass is under way.
    next: Option<String>,
}

impl RecordSweep {
    /// Creates a sweep for each kind whose records can end.
    pub(super) fn for_all_kinds(config: &Config) -> Vec<Self> {
        let mut kinds = all_kinds();
        kinds.retain(|kind| !matches!(kind.lifetime(), Lifetime::Forever));
        let sweeps = kinds.into_iter().map(|kind| {
            let period = kind.lifetime().period(config);
            let interval = period.map_or(config.workers.reaper.sweep_interval, search_interval);
            Self {
                kind,
                schedule: PassSchedule::periodic_starting_now(interval),
                next: None,
            }
        });
        sweeps.collect()
    }

    /// Examines one page of records, if a pass is due or under way. A page that fails is repeated.
    pub(super) async fn step(&mut self, registry: &Registry, config: &Config) -> Result<()> {
        if self.next.is_none() && self.schedule.is_interval_over() {
            self.schedule.start_pass();
            self.next = Some(String::new());
        }
        if let Some(from) = &self.next {
            self.next = kind::sweep(registry, config, self.kind, from).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use glimpse_data::{
        records::{holds::Hold, table::HOLDS},
        testing::{Fixture, eager_reaper_config},
    };
    use glimpse_model::image::ManifestRef;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::reaper::Reaper;

    async fn expired_hold(fixture: &Fixture) -> Hold {
        let manifest = ManifestRef {
            name: [0; 32],
            length: 4,
            chunk_size: 1 << 20,
        };
        Hold::shared(None, fixture.image().await, manifest)
    }

    #[tokio::test]
    async fn no_record_is_removed_after_shutdown() {
        let fixture = Fixture::open();
        let services = &fixture.services;
        let (note, expired) = (HOLDS.note("expired"), expired_hold(&fixture).await);
        note.put(&services.registry, &expired).await.unwrap();

        let shutdown = CancellationToken::new();
        shutdown.cancel();
        let reaper = || Reaper::from_services(Arc::clone(services), eager_reaper_config());
        let mut stopping = reaper().with_shutdown(&shutdown);
        stopping.sweep_records().await.unwrap();
        assert!(services.registry.has_note(note.key()).unwrap());

        reaper().sweep_records().await.unwrap();
        assert!(!services.registry.has_note(note.key()).unwrap());
    }

    #[tokio::test]
    async fn holds_are_read_only_when_a_pass_is_due() {
        let fixture = Fixture::open();
        let (registry, config) = (&fixture.services.registry, &fixture.services.config);
        let mut sweep = RecordSweep {
            kind: &HOLDS,
            schedule: PassSchedule::periodic_starting_now(Duration::from_hours(1)),
            next: None,
        };
        sweep.step(registry, config).await.unwrap();

        let expired = expired_hold(&fixture).await;
        let note = HOLDS.note("expired");
        note.put(registry, &expired).await.unwrap();
        sweep.step(registry, config).await.unwrap();
        assert!(registry.has_note(note.key()).unwrap());

        sweep.schedule.request_pass();
        sweep.step(registry, config).await.unwrap();
        assert!(!registry.has_note(note.key()).unwrap());
    }
}

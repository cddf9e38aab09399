//! Tracks the inconsistencies that registry audits have found, schedules the next audit, and makes the repairs.
//!
//! It depends only on a registry and Tokio's clock, so that the simulation can run it.

use std::time::Duration;

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::{RegistryAuditorConfig, WorkersConfig};
use glimpse_registry::{
    Error, Registry, View,
    audit::{Flaw, Remedy},
    command::ImageData,
    upkeep::UpkeepCommand,
};
use tokio::time::Instant;

use crate::{Finding, Report, framework::pass_schedule::PassSchedule};

/// How far an inconsistency in the registry has got in being confirmed and repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SuspectStage {
    /// One audit has found the inconsistency, and a second audit will soon check it again.
    Suspected,
    /// A repair was made. The next audit, which runs soon, shows whether it worked.
    Repaired,
    /// Two audits have found the inconsistency, and it stays unrepaired at least until the next regular audit.
    Confirmed,
}

/// Returns the next stage of an inconsistency that an audit has just found and that was at stage `before`. `is_old`
/// says whether it has existed for long enough to count as confirmed.
fn next_inconsistency_state(before: SuspectStage, is_old: bool, may_repair: bool) -> SuspectStage {
    match before {
        _ if !is_old => SuspectStage::Suspected,
        SuspectStage::Suspected | SuspectStage::Confirmed if may_repair => SuspectStage::Repaired,
        SuspectStage::Suspected | SuspectStage::Repaired | SuspectStage::Confirmed => {
            SuspectStage::Confirmed
        }
    }
}

struct SuspectedInconsistency {
    flaw: Flaw,
    stage: SuspectStage,
    /// When the audit that first found the inconsistency ended, by the monotonic clock and by the registry's clock.
    since: (Instant, Timestamp),
}

/// The known inconsistencies in the registry, and the schedule of audits.
pub struct InconsistencyTracker {
    config: RegistryAuditorConfig,
    lease_duration: Duration,
    all: Vec<SuspectedInconsistency>,
    pub(super) schedule: PassSchedule,
    /// When the last audit started.
    started_at: Instant,
    found: u64,
    healed: u64,
}

impl InconsistencyTracker {
    /// Creates a tracker with no known inconsistencies. The first audit is scheduled soon, because a node that restarts
    /// more often than the audit interval would otherwise never run one.
    pub fn new(config: &WorkersConfig) -> Self {
        let own = config.registry_auditor.clone();
        let mut schedule = PassSchedule::periodic_after_interval(own.interval);
        if own.recheck_delay < own.interval {
            schedule.schedule_in(own.recheck_delay);
        }
        Self {
            schedule,
            config: own,
            lease_duration: config.singleton_lease,
            all: Vec::new(),
            started_at: Instant::now(),
            found: 0,
            healed: 0,
        }
    }

    /// Returns when the next audit is scheduled, if one is.
    pub fn due(&self) -> Option<Instant> {
        self.schedule.deadline()
    }

    /// Returns true if an audit should start now.
    pub fn is_due(&self) -> bool {
        self.schedule.is_interval_over()
    }

    /// Records the start of an audit and returns the view to audit.
    pub(super) async fn begin_audit(&mut self, registry: &Registry) -> Result<View, Error> {
        self.started_at = Instant::now();
        self.schedule.start_pass();
        // An audit that fails stays due.
        self.schedule.schedule_in(Duration::ZERO);
        registry.read().await
    }

    /// Runs a complete audit on this thread and makes the resulting repairs. `stores` names the configured stores.
    #[cfg(test)]
    pub async fn run_audit(&mut self, registry: &Registry, stores: &[&str]) -> Result<(), Error> {
        let stores = stores.iter().map(|&name| name.to_owned()).collect();
        let terms = super::terms(&self.config, registry.node(), stores);
        let mut audit =
            glimpse_registry::audit::Audit::new(&self.begin_audit(registry).await?, terms);
        let flaws = audit.advance(usize::MAX)?.unwrap_or_default();
        drop(audit);
        self.record_and_repair_inconsistencies(registry, flaws, false)
            .await;
        Ok(())
    }

    /// Records the results of an audit, repairs the inconsistencies that it confirmed, and schedules the next audit.
    pub(super) async fn record_and_repair_inconsistencies(
        &mut self,
        registry: &Registry,
        flaws: Vec<Flaw>,
        dry_run: bool,
    ) {
        let now = (Instant::now(), registry.clock());
        // Make no repairs if the tables are damaged, because anything derived from them is unreliable too.
        let may_repair = !dry_run && !flaws.iter().any(|flaw| flaw.remedy == Remedy::OtherTables);

        let mut earlier = std::mem::take(&mut self.all);
        for flaw in flaws {
            let known = earlier
                .iter()
                .position(|known| known.flaw.is_same_problem(&flaw));
            let known = known.map(|at| earlier.swap_remove(at));
            let (before, since) = known.map_or((SuspectStage::Suspected, now), |suspect| {
                (suspect.stage, suspect.since)
            });
            let is_old = since.0 + self.confirmation_delay(&flaw) <= self.started_at;
            let mut stage = next_inconsistency_state(before, is_old, may_repair);

            let (subject, wrong) = (&flaw.subject, &flaw.wrong);
            if before == SuspectStage::Suspected && is_old {
                self.found += 1;
                if flaw.remedy.is_routine() {
                    tracing::info!(subject, wrong, "found an obsolete record in the registry")
                } else {
                    tracing::error!(subject, wrong, "found an inconsistency in the registry")
                }
            }

            if stage == SuspectStage::Repaired {
                let repaired = repair_registry_inconsistency(registry, &flaw.remedy).await;
                stage = repaired.unwrap_or_else(|error| {
                    tracing::warn!(subject, %error, "a repair failed and will be retried");
                    SuspectStage::Suspected
                });
            }
            self.all.push(SuspectedInconsistency { flaw, stage, since });
        }

        earlier.retain(|suspect| suspect.stage == SuspectStage::Repaired);
        for gone in &earlier {
            self.healed += 1;
            tracing::info!(
                subject = gone.flaw.subject,
                "repaired an inconsistency in the registry"
            );
        }

        self.schedule.finish_pass(now.1);
        self.schedule.restart_interval();
        let mut stages = self.all.iter().map(|suspect| suspect.stage);
        if stages.any(|stage| stage != SuspectStage::Confirmed) {
            self.schedule.schedule_in(self.config.recheck_delay);
        }
    }

    /// Returns how long an inconsistency must persist to be confirmed. For a lease that looks abandoned this is at
    /// least the lease's duration, because its holder may still renew it until then.
    fn confirmation_delay(&self, flaw: &Flaw) -> Duration {
        if matches!(flaw.remedy, Remedy::Command(UpkeepCommand::DropDuty(_))) {
            self.config.recheck_delay.max(self.lease_duration)
        } else {
            self.config.recheck_delay
        }
    }

    /// Builds the worker's status report.
    pub fn report(&self, now: Timestamp) -> Report {
        let all = self.all.iter();
        let open = all.filter(|suspect| suspect.stage != SuspectStage::Repaired);
        Report {
            found: self.found,
            healed: self.healed,
            backlog: open.clone().count() as u64,
            backlog_since: open.clone().map(|suspect| suspect.since.1).min(),
            findings: open.map(|suspect| describe_flaw(&suspect.flaw)).collect(),
            ..self.schedule.report(now)
        }
    }
}

async fn repair_registry_inconsistency(
    registry: &Registry,
    remedy: &Remedy,
) -> Result<SuspectStage, Error> {
    match remedy {
        Remedy::Command(command) => registry.upkeep(command.clone()).await?,
        Remedy::DropNote(key) => registry.put_note(key, None).await?,
        Remedy::NameStores(id) => fix_location_store_names(registry, *id).await?,
        Remedy::OtherTables | Remedy::ByHand(_) => return Ok(SuspectStage::Confirmed),
    }
    Ok(SuspectStage::Repaired)
}

async fn fix_location_store_names(registry: &Registry, id: ImageId) -> Result<(), Error> {
    let Some(image) = registry.image_local(id)? else {
        return Ok(());
    };
    let mut data = ImageData::from_image(&image);
    for location in &mut data.locations {
        if let Some(named) = location.metadata.get_mut("store") {
            named.clone_from(&location.store);
        }
    }
    if data.locations != image.locations {
        let set = registry.set_data(id, image.version, image.attributes.clone(), data, None);
        set.await?;
    }
    Ok(())
}

pub(super) fn describe_flaw(flaw: &Flaw) -> Finding {
    let remedy = match &flaw.remedy {
        Remedy::Command(_) | Remedy::DropNote(_) | Remedy::NameStores(_) => {
            "registry-auditor repairs it after a recheck, unless the tables are damaged"
        }
        Remedy::OtherTables => {
            "the tables are damaged: replace this node if the other nodes are healthy, otherwise restore a backup"
        }
        Remedy::ByHand(advice) => advice,
    };
    Finding::new(&flaw.subject, &flaw.wrong, remedy)
}

#[cfg(test)]
mod tests {
    use super::{SuspectStage::*, next_inconsistency_state};

    #[test]
    fn inconsistency_is_repaired_only_after_second_audit() {
        // (previous stage, old enough, may repair), and the expected stage.
        for (facts, stage) in [
            ((Suspected, false, true), Suspected),
            ((Suspected, true, true), Repaired),
            ((Suspected, true, false), Confirmed),
            ((Repaired, true, true), Confirmed),
            ((Confirmed, true, true), Repaired),
            ((Confirmed, true, false), Confirmed),
        ] {
            assert_eq!(
                next_inconsistency_state(facts.0, facts.1, facts.2),
                stage,
                "{facts:?}"
            );
        }
    }
}

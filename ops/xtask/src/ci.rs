//! `cargo xtask ci`: the required stages, then as many others as fit into the time that is left.
//!
//! Stages run in the order of their [`Priority`], and within one priority the stage that has waited longest comes first.
//! This module only decides which stages start. `.ci/run` stops a run that takes too long.

use std::time::{Duration, Instant};

use crate::{
    git,
    history::Record,
    runner::Runner,
    stage::{Budget, Kind, Stage},
    stages::STAGES,
    triggers,
    workspace::Workspace,
};

/// A stage that runs past the planned time must be expected to end at least this long before the run is stopped.
const MIN_MARGIN: Duration = Duration::from_secs(600);

/// Why a stage should run, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Required,
    /// The stage runs regardless of the planned time, so that a second run of CI cannot hide the failure by deferring it.
    FailedLastTime,
    /// The stage may run past the planned time.
    OwnFilesChanged,
    CodeChanged,
    Rotation,
}

struct Candidate {
    stage: &'static Stage,
    priority: Priority,
    record: Record,
    /// Whether the stage is the first after the required ones. It may then run past the planned time, because a slow
    /// machine would otherwise never have room for a long stage.
    is_first: bool,
}

/// Runs the stages of one CI run, and returns true if none failed. The run should take the `planned` time, and the
/// caller stops it after `limit`. With `dry_run`, prints the order of the stages and runs nothing.
pub(crate) fn run(
    workspace: &Workspace,
    planned: Duration,
    limit: Duration,
    gaps: &[String],
    dry_run: bool,
) -> bool {
    let start = Instant::now();
    let root = &workspace.root;
    let mut runner = Runner::new(workspace, Budget::Standard, gaps);
    let base = git::guess_base_commit(root);
    match &base {
        Some(base) => println!("Stages that have not passed here are compared with commit {base}."),
        None => println!("The git history is too short to show which files have changed."),
    }
    let recent = base.and_then(|base| git::changed_since(root, &base));
    let changes = |record: &Record| {
        let since_pass = (record.commit.as_ref()).and_then(|it| git::changed_since(root, it));
        since_pass.or_else(|| recent.clone()).unwrap_or_default()
    };
    let seed = git::head_number(root).unwrap_or(0) as usize;
    let candidates = order_stages(|name| runner.history.get(name), changes, seed);

    let slowdown = observed_slowdown(|name| runner.history.get(name));
    println!("This machine has needed {slowdown:.1} times the estimated time so far.");
    println!("\n{:<17} {:<9} priority", "stage", "expected");
    for it in &candidates {
        let expected = format!("{} s", it.expected_time(slowdown).as_secs());
        println!("{:<17} {expected:<9} {:?}", it.stage.name, it.priority);
    }
    if dry_run {
        return true;
    }

    for candidate in candidates {
        // Each required stage adds a measurement.
        let slowdown = observed_slowdown(|name| runner.history.get(name));
        let left = planned.saturating_sub(start.elapsed());
        let until_limit = limit.saturating_sub(start.elapsed());
        match candidate.deferral_reason(slowdown, left, until_limit) {
            Some(reason) => runner.defer(candidate.stage, &reason),
            None => runner.run(candidate.stage),
        }
    }
    runner.finish()
}

/// Orders the stages of a run. `changes` gives the files that changed since a stage passed. `seed` rotates stages
/// that have never run, so that machines without a history choose different stages for different commits.
fn order_stages(
    record: impl Fn(&str) -> Record,
    changes: impl Fn(&Record) -> Vec<String>,
    seed: usize,
) -> Vec<Candidate> {
    let stages = STAGES
        .iter()
        .filter(|stage| stage.kind == Kind::Required || stage.kind.is_deferrable());
    let mut candidates: Vec<Candidate> = stages
        .map(|stage| {
            let record = record(stage.name);
            let changed = changes(&record);
            let priority = if stage.kind == Kind::Required {
                Priority::Required
            } else if record.failed {
                Priority::FailedLastTime
            } else if changed.iter().any(|file| triggers::owns(stage, file)) {
                Priority::OwnFilesChanged
            } else if changed.iter().any(|file| triggers::covers(stage, file)) {
                Priority::CodeChanged
            } else {
                Priority::Rotation
            };
            Candidate {
                stage,
                priority,
                record,
                is_first: false,
            }
        })
        .collect();

    let offset = seed % candidates.len();
    candidates.rotate_left(offset);
    candidates.sort_by_key(|it| (it.priority, it.record.passed_at));
    if let Some(first) = candidates
        .iter_mut()
        .find(|it| it.priority != Priority::Required)
    {
        first.is_first = true;
    }
    candidates
}

/// Returns how many times longer than estimated the stages of every run last took, and at least 1. The other stages
/// would distort the result: some run for a fixed time, and many find their tools installed by another.
fn observed_slowdown(record: impl Fn(&str) -> Record) -> f64 {
    let mut observed = 0;
    let mut estimated = 0;
    for stage in STAGES.iter().filter(|stage| stage.kind.always_runs()) {
        let record = record(stage.name);
        if let Some(seconds) = record.seconds {
            observed += seconds;
            estimated += stage.seconds;
        } else if let Some(seconds) = record.first_seconds {
            observed += seconds;
            estimated += stage.seconds + stage.setup_seconds;
        }
    }
    f64::max(observed as f64 / u64::max(estimated, 1) as f64, 1.0)
}

impl Candidate {
    /// Returns the recorded run time plus 20%, or the estimate for this machine if there is no record. The result
    /// from a record is capped at twice that estimate; otherwise one slow run could defer the stage forever.
    fn expected_time(&self, slowdown: f64) -> Duration {
        let scale = |seconds: u64| (seconds as f64 * slowdown) as u64;
        let estimate = self.stage.seconds;
        Duration::from_secs(match (self.record.seconds, self.record.passed_at) {
            (Some(seconds), _) => seconds.saturating_add(seconds / 5).min(scale(2 * estimate)),
            (None, Some(_)) => scale(estimate),
            (None, None) => scale(estimate + self.stage.setup_seconds),
        })
    }

    /// Returns the reason to defer the stage when `left` of the planned time remains, or `None` if it is to run.
    fn deferral_reason(
        &self,
        slowdown: f64,
        left: Duration,
        until_limit: Duration,
    ) -> Option<String> {
        let expected = self.expected_time(slowdown);
        let (may_overrun, note) = match self.priority {
            Priority::Required | Priority::FailedLastTime => return None,
            Priority::OwnFilesChanged => (true, "; its own files have changed"),
            Priority::CodeChanged => (self.is_first, "; code that it covers has changed"),
            Priority::Rotation => (self.is_first, ""),
        };
        let extended = until_limit.saturating_sub(MIN_MARGIN.max(expected / 2));
        let available = if may_overrun {
            left.max(extended)
        } else {
            left
        };
        (expected > available).then(|| {
            let expected = expected.as_secs();
            let available = available.as_secs();
            format!("needs about {expected} s, {available} s were left{note}")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn names_with_priority(candidates: &[Candidate], priority: Priority) -> Vec<&'static str> {
        let chosen = candidates.iter().filter(|it| it.priority == priority);
        chosen.map(|it| it.stage.name).collect()
    }

    fn passed_at(time: u64) -> Record {
        Record {
            passed_at: Some(time),
            seconds: Some(100),
            ..Record::default()
        }
    }

    #[test]
    fn stages_are_ordered_by_priority() {
        let record = |name: &str| match name {
            "soak" => Record {
                failed: true,
                ..passed_at(9)
            },
            "fuzz" => Record::default(),
            "chaos" => passed_at(1),
            "site" => passed_at(2),
            _ => passed_at(5),
        };
        let changed = [
            "bench/src/main.rs",
            "node/concurrency/src/lib.rs",
            "cache/EVICTION.md",
        ]
        .map(str::to_owned);
        let order = order_stages(record, |_| changed.to_vec(), 0);
        assert!(order.is_sorted_by_key(|it| it.priority));
        let required = names_with_priority(&order, Priority::Required);
        assert_eq!(
            required,
            [
                "smoke-mount",
                "smoke-cluster",
                "lint-code",
                "lint-links",
                "released"
            ]
        );
        assert_eq!(
            names_with_priority(&order, Priority::FailedLastTime),
            ["soak"]
        );
        let own = names_with_priority(&order, Priority::OwnFilesChanged);
        assert_eq!(own, ["harness"]);
        let changed = names_with_priority(&order, Priority::CodeChanged);
        assert_eq!(changed, ["chaos", "lint-docs"]);
        assert!(order.iter().all(|it| it.stage.name != "new-seeds"));
        assert_eq!(
            names_with_priority(&order, Priority::Rotation)[..2],
            ["fuzz", "site"]
        );
    }

    #[test]
    fn changed_doc_page_prioritizes_its_ci_stage() {
        let order = order_stages(|_| passed_at(1), |_| vec!["docs/backup.md".to_owned()], 0);
        assert_eq!(
            names_with_priority(&order, Priority::OwnFilesChanged),
            ["manual"]
        );
    }

    #[test]
    fn commit_hash_rotates_ci_stage_order_without_history() {
        let rotation = |seed| {
            let order = order_stages(|_| Record::default(), |_| Vec::new(), seed);
            names_with_priority(&order, Priority::Rotation)
        };
        let first: BTreeSet<_> = (0..STAGES.len()).map(|seed| rotation(seed)[0]).collect();
        assert_eq!(first, rotation(0).into_iter().collect());
    }

    /// Whether the stage starts on a machine of half the speed, `elapsed` seconds after the start of `.ci/run`.
    fn starts(stage: &'static Stage, priority: Priority, record: Record, elapsed: u64) -> bool {
        let left = |assignment: &str| {
            let mut lines = include_str!("../../../.ci/run").lines();
            let value = lines.find_map(|line| line.strip_prefix(assignment));
            let minutes: u64 = value.unwrap().parse().unwrap();
            Duration::from_secs((minutes * 60).saturating_sub(elapsed))
        };
        let candidate = Candidate {
            stage,
            priority,
            record,
            is_first: false,
        };
        let reason =
            candidate.deferral_reason(2.0, left("planned_minutes="), left("limit_minutes="));
        reason.is_none()
    }

    #[test]
    fn priority_decides_how_late_a_stage_may_start() {
        let stage = STAGES.iter().find(|it| it.name == "stores").unwrap();
        let first_run = 2 * (stage.seconds + stage.setup_seconds);
        let slow = Record {
            seconds: Some(10_000),
            ..passed_at(1)
        };
        for (priority, record, latest) in [
            (Priority::CodeChanged, passed_at(1), 60 * 60 - 120),
            (Priority::Rotation, Record::default(), 60 * 60 - first_run),
            (
                Priority::Rotation,
                slow.clone(),
                60 * 60 - 4 * stage.seconds,
            ),
            (Priority::OwnFilesChanged, passed_at(1), 75 * 60 - 120),
            (Priority::OwnFilesChanged, slow, 85 * 60 - 6 * stage.seconds),
        ] {
            assert!(starts(stage, priority, record.clone(), latest), "{latest}");
            assert!(!starts(stage, priority, record, latest + 1), "{latest}");
        }
        for priority in [Priority::Required, Priority::FailedLastTime] {
            assert!(starts(stage, priority, passed_at(1), 85 * 60));
        }
    }

    #[test]
    fn stage_that_waited_longest_runs_when_planned_time_is_over() {
        let record = |name: &str| passed_at(if name == "cloud-life" { 1 } else { 2 });
        let mut order = order_stages(record, |_| Vec::new(), 0);
        order.retain(|it| {
            it.deferral_reason(2.0, Duration::ZERO, 2 * MIN_MARGIN)
                .is_none()
        });
        assert_eq!(
            names_with_priority(&order, Priority::Rotation),
            ["cloud-life"]
        );
    }

    #[test]
    fn every_stage_fits_after_the_required_ones_at_half_speed() {
        let required = || STAGES.iter().filter(|it| it.kind.always_runs());
        let elapsed: u64 = required().map(|it| 2 * it.seconds).sum();
        let setup: u64 = required().map(|it| 2 * it.setup_seconds).sum();
        assert!(elapsed + setup <= 60 * 60, "a cold machine takes too long");

        for stage in STAGES.iter().filter(|it| it.kind.is_deferrable()) {
            let installed = Record {
                passed_at: Some(1),
                ..Record::default()
            };
            let fits = starts(stage, Priority::Rotation, installed, elapsed);
            assert!(fits, "split stage {}", stage.name);
            let fits = starts(stage, Priority::OwnFilesChanged, Record::default(), elapsed);
            assert!(fits, "stage {} installs too much", stage.name);
        }
    }

    #[test]
    fn slowdown_comes_from_the_stages_of_every_run() {
        let record = |name: &str| {
            let stage = STAGES.iter().find(|it| it.name == name).unwrap();
            if !stage.kind.always_runs() {
                return passed_at(1);
            }
            Record {
                first_seconds: Some(2 * (stage.seconds + stage.setup_seconds)),
                seconds: (name == "unit").then_some(2 * stage.seconds),
                ..Record::default()
            }
        };
        assert_eq!(observed_slowdown(record), 2.0);
        assert_eq!(observed_slowdown(|_| Record::default()), 1.0);
    }
}

//! `cargo xtask ci`: the required stages, then as many others as fit into the time that is left.
//!
//! Stages that failed last time come first, then those whose paths have changed, then the rest. Within each class the stage
//! that has waited longest comes first. A stage starts only if its expected time fits, and then runs to its end.

use std::time::{Duration, Instant};

use crate::{
    git,
    history::Record,
    runner::Runner,
    stage::{Budget, Kind, Stage},
    stages::STAGES,
    workspace::Workspace,
};

/// Why a stage should run, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Required,
    /// The stage runs regardless of the time limit, so that a second run of CI cannot hide the failure by deferring it.
    FailedLastTime,
    Changed,
    Rotation,
}

struct Candidate {
    stage: &'static Stage,
    priority: Priority,
    record: Record,
}

/// Runs the stages of one CI run, and returns true if none failed. With `dry_run`, prints their order and runs nothing.
pub(crate) fn run(workspace: &Workspace, time: Duration, gaps: &[String], dry_run: bool) -> bool {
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
    let seed = git::head(root).and_then(|hash| usize::from_str_radix(hash.get(..6)?, 16).ok());
    let candidates = order_stages(|name| runner.history.get(name), changes, seed.unwrap_or(0));

    println!("\n{:<17} {:<9} priority", "stage", "expected");
    for it in &candidates {
        let expected = format!("{} s", it.expected_time().as_secs());
        println!("{:<17} {expected:<9} {:?}", it.stage.name, it.priority);
    }
    if dry_run {
        return true;
    }
    for candidate in candidates {
        match candidate.deferral_reason(time.saturating_sub(start.elapsed())) {
            Some(reason) => runner.defer(candidate.stage, &reason),
            None => runner.run(candidate.stage),
        }
    }
    runner.finish()
}

/// Orders all stages but the core ones. `changes` gives the files that changed since a stage passed. `seed` rotates stages
/// that have never run, so that machines without a history choose different stages for different commits.
fn order_stages(
    record: impl Fn(&str) -> Record,
    changes: impl Fn(&Record) -> Vec<String>,
    seed: usize,
) -> Vec<Candidate> {
    let stages = STAGES.iter().filter(|stage| stage.kind != Kind::Core);
    let mut candidates: Vec<Candidate> = stages
        .map(|stage| {
            let record = record(stage.name);
            let priority = if stage.kind == Kind::Required {
                Priority::Required
            } else if record.failed {
                Priority::FailedLastTime
            } else if changes(&record)
                .iter()
                .any(|file| prefix_covers_file(stage, file))
            {
                Priority::Changed
            } else {
                Priority::Rotation
            };
            Candidate {
                stage,
                priority,
                record,
            }
        })
        .collect();
    let offset = seed % candidates.len();
    candidates.rotate_left(offset);
    candidates.sort_by_key(|it| (it.priority, it.record.passed_at));
    candidates
}

/// A Markdown file counts only for a stage that names it in full.
fn prefix_covers_file(stage: &Stage, file: &str) -> bool {
    if file.ends_with(".md") {
        return stage.paths.contains(&file);
    }
    stage.paths.iter().any(|path| file.starts_with(path))
}

impl Candidate {
    /// Returns the recorded run time plus 20%, or the estimate from the stage list if there is no record. The result
    /// from a record is capped at twice the estimate; otherwise one slow run could defer the stage forever.
    fn expected_time(&self) -> Duration {
        let estimate = self.stage.seconds;
        Duration::from_secs(match (self.record.seconds, self.record.passed_at) {
            (Some(seconds), _) => seconds.saturating_add(seconds / 5).min(2 * estimate),
            (None, Some(_)) => estimate,
            (None, None) => estimate + self.stage.setup_seconds,
        })
    }

    /// Returns the reason to defer the stage when `left` remains, or `None` if it is to run.
    fn deferral_reason(&self, left: Duration) -> Option<String> {
        let note = match self.priority {
            Priority::Required | Priority::FailedLastTime => return None,
            Priority::Changed => "; files that it covers have changed",
            Priority::Rotation => "",
        };
        let expected = self.expected_time();
        (expected > left).then(|| {
            let expected = expected.as_secs();
            let left = left.as_secs();
            format!("needs about {expected} s, {left} s were left{note}")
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
        let changed = ["node/edge/src/run.rs", "cache/EVICTION.md"].map(str::to_owned);
        let order = order_stages(record, |_| changed.to_vec(), 0);
        assert!(order.is_sorted_by_key(|it| it.priority));
        let required = names_with_priority(&order, Priority::Required);
        assert_eq!(required, ["lint-code", "lint-links", "released"]);
        assert_eq!(
            names_with_priority(&order, Priority::FailedLastTime),
            ["soak"]
        );
        let changed = names_with_priority(&order, Priority::Changed);
        assert_eq!(
            changed,
            ["site", "lint-docs", "edge", "boot", "nova", "cloud"]
        );
        assert_eq!(
            names_with_priority(&order, Priority::Rotation)[..2],
            ["fuzz", "chaos"]
        );
    }

    #[test]
    fn changed_doc_page_prioritizes_its_ci_stage() {
        let order = order_stages(|_| passed_at(1), |_| vec!["docs/backup.md".to_owned()], 0);
        assert_eq!(names_with_priority(&order, Priority::Changed), ["manual"]);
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

    #[test]
    fn optional_stages_beyond_time_limit_are_deferred() {
        let stage = STAGES.iter().find(|it| it.name == "stores").unwrap();
        let runs = |priority, record: Record, left| {
            let candidate = Candidate {
                stage,
                priority,
                record,
            };
            candidate
                .deferral_reason(Duration::from_secs(left))
                .is_none()
        };
        assert!(runs(Priority::Changed, passed_at(1), 120));
        assert!(!runs(Priority::Changed, passed_at(1), 119));
        assert!(!runs(Priority::Rotation, Record::default(), stage.seconds));
        let slow = Record {
            seconds: Some(10_000),
            ..passed_at(1)
        };
        assert!(runs(Priority::Rotation, slow, 2 * stage.seconds));
        assert!(runs(Priority::Required, passed_at(1), 0));
        assert!(runs(Priority::FailedLastTime, passed_at(1), 0));
    }
}

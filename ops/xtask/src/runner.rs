//! Runs stages one at a time, records their results and prints the final table.
//!
//! Nothing is compiled or installed in the background, because most stages have tests with deadlines.

use std::time::Instant;

use crate::{
    git,
    history::History,
    leaks,
    stage::{ALWAYS_ALLOWED, Budget, Kind, Outcome, Stage},
    workspace::Workspace,
};

/// One invocation of `cargo xtask test` or `cargo xtask ci`.
pub(crate) struct Runner<'a> {
    workspace: &'a Workspace,
    budget: Budget,
    allowed_gaps: &'a [String],
    pub(crate) history: History,
    rows: Vec<Row>,
}

/// A line of the final table.
struct Row {
    name: &'static str,
    time: String,
    verdict: Verdict,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// Nothing failed, but a part did not run and `--allow-gap` permits that.
    Incomplete,
    Failed,
    Deferred,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(
        workspace: &'a Workspace,
        budget: Budget,
        allowed_gaps: &'a [String],
    ) -> Self {
        Self {
            workspace,
            budget,
            allowed_gaps,
            history: History::load(workspace.target.join("stages.json")),
            rows: Vec::new(),
        }
    }

    /// Runs the stage to completion, checks for leaked processes and records the result.
    pub(crate) fn run(&mut self, stage: &'static Stage) {
        println!("\n=== {}: {}", stage.name, stage.description);
        if stage.kind != Kind::Stores {
            self.workspace.servers.take();
        }
        let (commit, start) = (git::head(&self.workspace.root), Instant::now());
        let outcome = (stage.run)(self.workspace, self.budget);
        let leaks = leaks::check("glimpse");
        let outcome = match (outcome, leaks) {
            (outcome, Ok(())) => outcome,
            (Ok(_), Err(leaks)) => Err(leaks),
            (Err(error), Err(leaks)) => Err(format!("{error}\n{leaks}")),
        };
        // A stage that skipped a part is not recorded as passed, unless that gap is always allowed.
        let is_complete = match &outcome {
            Ok(Outcome::Gaps(gaps)) => gaps.iter().all(|(name, _)| ALWAYS_ALLOWED.contains(name)),
            Ok(Outcome::Passed) | Err(_) => true,
        };
        let (took, (verdict, text)) = (
            start.elapsed(),
            evaluate_outcome(outcome, self.allowed_gaps),
        );
        let time = format!("{:.1} s", took.as_secs_f64());
        println!("=== {}: {text} in {time}", stage.name);

        let saved = if verdict == Verdict::Failed {
            self.history.record_failure(stage.name)
        } else if is_complete {
            // The time of a `--full` run says nothing about the next run in CI.
            let took = (self.budget == Budget::Standard).then_some(took);
            self.history.record_pass(stage.name, commit, took)
        } else {
            Ok(())
        };
        if let Err(error) = saved {
            eprintln!("warning: the result was not recorded: {error}");
        }
        self.rows.push(Row {
            name: stage.name,
            time,
            verdict,
            text,
        });
    }

    /// Lists the stage as not run.
    pub(crate) fn defer(&mut self, stage: &'static Stage, reason: &str) {
        self.rows.push(Row {
            name: stage.name,
            time: "-".to_owned(),
            verdict: Verdict::Deferred,
            text: format!("DEFERRED: {reason}"),
        });
    }

    /// Prints the table. Returns true if no stage failed.
    pub(crate) fn finish(self) -> bool {
        self.workspace.servers.take();
        println!("\n{:<17} {:<9} result", "stage", "time");
        for row in &self.rows {
            println!("{:<17} {:<9} {}", row.name, row.time, row.text);
        }
        let count = |verdict| self.rows.iter().filter(|it| it.verdict == verdict).count();
        println!(
            "\nstages passed: {}, incomplete: {}, failed: {}, deferred: {}",
            count(Verdict::Passed),
            count(Verdict::Incomplete),
            count(Verdict::Failed),
            count(Verdict::Deferred)
        );
        count(Verdict::Failed) == 0
    }
}

/// Returns the verdict on a stage and its text for the table.
fn evaluate_outcome(
    outcome: Result<Outcome, String>,
    allowed_gaps: &[String],
) -> (Verdict, String) {
    let gaps = match outcome {
        Ok(Outcome::Passed) => return (Verdict::Passed, "passed".to_owned()),
        Ok(Outcome::Gaps(gaps)) => gaps,
        Err(error) => return (Verdict::Failed, format!("FAILED: {error}")),
    };
    let is_allowed =
        |name: &str| ALWAYS_ALLOWED.contains(&name) || allowed_gaps.iter().any(|gap| gap == name);
    let parts: Vec<String> = (gaps.iter())
        .map(|(name, reason)| match is_allowed(name) {
            true => format!("{name} ({reason})"),
            false => format!("{name} ({reason}; --allow-gap {name} permits this)"),
        })
        .collect();
    let parts = parts.join(", ");
    match gaps.iter().all(|(name, _)| is_allowed(name)) {
        true => (Verdict::Incomplete, format!("INCOMPLETE, NOT RUN: {parts}")),
        false => (Verdict::Failed, format!("FAILED, NOT RUN: {parts}")),
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    fn verdict(outcome: Result<Outcome, String>, allowed: &[&str]) -> Verdict {
        let allowed: Vec<String> = allowed.iter().map(|gap| (*gap).to_owned()).collect();
        evaluate_outcome(outcome, &allowed).0
    }

    fn gaps(names: &[&'static str]) -> Result<Outcome, String> {
        let reason = |name: &&'static str| (*name, "not installed".to_owned());
        Ok(Outcome::Gaps(names.iter().map(reason).collect()))
    }

    #[test]
    fn what_did_not_run_fails_unless_its_gap_is_allowed() {
        assert_eq!(verdict(Ok(Outcome::Passed), &[]), Passed);
        assert_eq!(verdict(Err("no".to_owned()), &["lint"]), Failed);
        assert_eq!(verdict(gaps(&["qemu"]), &[]), Failed);
        assert_eq!(verdict(gaps(&["qemu"]), &["root"]), Failed);
        assert_eq!(verdict(gaps(&["qemu"]), &["root", "qemu"]), Incomplete);
        let both = || gaps(&["qemu", "browser"]);
        assert_eq!(verdict(both(), &["qemu"]), Failed);
        assert_eq!(verdict(both(), &["browser"]), Failed);
        assert_eq!(verdict(both(), &["browser", "qemu"]), Incomplete);
        assert_eq!(verdict(gaps(&ALWAYS_ALLOWED), &[]), Incomplete);
    }
}

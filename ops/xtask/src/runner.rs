//! Runs stages one at a time, records their results and prints the final table.
//!
//! Nothing is compiled or installed in the background, because most stages have tests with deadlines. Stages share only
//! builds and installed tools: each starts its own servers, with no data, and stops them when it ends.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::{
    git,
    history::{CleanPass, History},
    leaks,
    stage::{ALWAYS_ALLOWED, Budget, Outcome, Stage},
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
            history: History::new(workspace.target.join("stages.json")),
            rows: Vec::new(),
        }
    }

    /// Runs the stage, unless it has passed on exactly the checked-out files.
    pub(crate) fn run_unless_passed(&mut self, stage: &'static Stage) {
        let commit = git::clean_head(&self.workspace.root);
        let record = self.history.get(stage.name);
        match commit.and_then(|commit| record.reusable_pass(&commit, self.budget)) {
            Some(pass) => self.rows.push(Row {
                name: stage.name,
                time: format_time(pass.time),
                verdict: Verdict::Passed,
                text: "passed in an earlier run at this commit".to_owned(),
            }),
            None => self.run(stage),
        }
    }

    /// Runs the stage to completion, checks for leaked processes and records the result.
    pub(crate) fn run(&mut self, stage: &'static Stage) {
        println!("\n=== {}: {}", stage.name, stage.description);
        // The servers' ports and directories are fixed, so a stage of another `cargo xtask` must not run meanwhile.
        let lock = self.workspace.lock("stage");
        let root = &self.workspace.root;
        let commit = git::head(root);
        let clean_commit = git::clean_head(root);
        let start = Instant::now();
        let outcome = match &lock {
            Ok(_) => (stage.run)(self.workspace, self.budget),
            Err(error) => Err(anyhow!("{error:#}")),
        };
        let leaks = leaks::check("glimpse");
        let outcome = match (outcome, leaks) {
            (outcome, Ok(())) => outcome,
            (Ok(_), Err(leaks)) => Err(leaks),
            (Err(error), Err(leaks)) => Err(anyhow!("{error:#}\n{leaks}")),
        };
        // A stage that skipped a part is not recorded as passed, unless that gap is always allowed.
        let is_complete = match &outcome {
            Ok(Outcome::Gaps(gaps)) => gaps.iter().all(|(name, _)| ALWAYS_ALLOWED.contains(name)),
            Ok(Outcome::Passed) | Err(_) => true,
        };
        let took = start.elapsed();
        let (verdict, text) = evaluate_outcome(outcome, self.allowed_gaps);
        let time = format_time(took);
        println!("=== {}: {text} in {time}", stage.name);

        let saved = if verdict == Verdict::Failed {
            self.history.record_failure(stage.name)
        } else if is_complete {
            let is_unchanged = clean_commit == git::clean_head(root);
            let clean_pass = clean_commit
                .filter(|_| is_unchanged && verdict == Verdict::Passed)
                .map(|commit| CleanPass {
                    commit,
                    budget: self.budget,
                    time: took,
                });
            // The time of a `--full` run says nothing about the next run in CI.
            let took = (self.budget == Budget::Standard).then_some(took);
            self.history
                .record_pass(stage.name, commit, took, clean_pass)
        } else {
            Ok(())
        };
        if let Err(error) = saved {
            eprintln!("warning: the result was not recorded: {error:#}");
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

fn format_time(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Returns the verdict on a stage and its text for the table.
fn evaluate_outcome(outcome: Result<Outcome>, allowed_gaps: &[String]) -> (Verdict, String) {
    let gaps = match outcome {
        Ok(Outcome::Passed) => return (Verdict::Passed, "passed".to_owned()),
        Ok(Outcome::Gaps(gaps)) => gaps,
        Err(error) => return (Verdict::Failed, format!("FAILED: {error:#}")),
    };
    let is_allowed =
        |name: &str| ALWAYS_ALLOWED.contains(&name) || allowed_gaps.iter().any(|gap| gap == name);
    let parts: Vec<String> = (gaps.iter())
        .map(|(name, reason)| {
            if is_allowed(name) {
                format!("{name} ({reason})")
            } else {
                format!("{name} ({reason}; --allow-gap {name} permits this)")
            }
        })
        .collect();
    let parts = parts.join(", ");
    if gaps.iter().all(|(name, _)| is_allowed(name)) {
        (Verdict::Incomplete, format!("INCOMPLETE, NOT RUN: {parts}"))
    } else {
        (Verdict::Failed, format!("FAILED, NOT RUN: {parts}"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{Verdict::*, *};
    use crate::{command, stage::Kind};

    /// A stage that counts its runs in the file `runs`, and fails while the file `fail` exists.
    const COUNTING: Stage = Stage {
        name: "counting",
        description: "",
        kind: Kind::Core,
        seconds: 0,
        setup_seconds: 0,
        paths: &[],
        run: |workspace, _| {
            let runs = workspace.target.join("runs");
            fs::write(&runs, fs::read_to_string(&runs).unwrap_or_default() + ".").unwrap();
            if workspace.target.join("fail").exists() {
                anyhow::bail!("failed");
            }
            Ok(Outcome::Passed)
        },
    };

    #[test]
    #[ignore = "needs git: cargo xtask test --stage tools"]
    fn resume_skips_passed_stages_only_on_unchanged_checkout() {
        let root = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        let workspace = Workspace {
            root: root.path().to_owned(),
            target: target.path().to_owned(),
            tests: Vec::new(),
            product_crates: Vec::new(),
        };
        let git = |arguments: &str| {
            let mut git = git::command(root.path());
            git.args(["-c", "user.name=test", "-c", "user.email=test@example.org"]);
            git.env("GIT_CONFIG_GLOBAL", "/dev/null");
            command::output(git.args(arguments.split(' '))).unwrap();
        };
        let runs_with = |budget| {
            let mut runner = Runner::new(&workspace, budget, &[]);
            runner.run_unless_passed(&COUNTING);
            assert_eq!(runner.rows.len(), 1, "the table lists a skipped stage too");
            fs::remove_file(target.path().join("runs")).is_ok()
        };
        let runs = || runs_with(Budget::Standard);
        git("init");
        git("commit --allow-empty --message first");
        assert!(runs() && !runs());
        assert!(runs_with(Budget::Full) && !runs_with(Budget::Full) && !runs());

        git("commit --allow-empty --message second");
        assert!(runs() && !runs());

        fs::write(root.path().join("uncommitted"), "").unwrap();
        assert!(runs() && runs());
        fs::remove_file(root.path().join("uncommitted")).unwrap();
        assert!(runs() && !runs());

        fs::write(target.path().join("fail"), "").unwrap();
        Runner::new(&workspace, Budget::Standard, &[]).run(&COUNTING);
        fs::remove_file(target.path().join("runs")).unwrap();
        assert!(runs() && runs());
    }

    fn verdict(outcome: Result<Outcome>, allowed: &[&str]) -> Verdict {
        let allowed: Vec<String> = allowed.iter().map(|gap| (*gap).to_owned()).collect();
        evaluate_outcome(outcome, &allowed).0
    }

    fn outcome_with_gaps(names: &[&'static str]) -> Result<Outcome> {
        let reason = |name: &&'static str| (*name, "not installed".to_owned());
        Ok(Outcome::Gaps(names.iter().map(reason).collect()))
    }

    #[test]
    fn skipped_check_fails_stage_unless_allowed() {
        assert_eq!(verdict(Ok(Outcome::Passed), &[]), Passed);
        assert_eq!(verdict(Err(anyhow!("no")), &["lint"]), Failed);
        assert_eq!(verdict(outcome_with_gaps(&["qemu"]), &[]), Failed);
        assert_eq!(verdict(outcome_with_gaps(&["qemu"]), &["root"]), Failed);
        assert_eq!(
            verdict(outcome_with_gaps(&["qemu"]), &["root", "qemu"]),
            Incomplete
        );
        let both = || outcome_with_gaps(&["qemu", "browser"]);
        assert_eq!(verdict(both(), &["qemu"]), Failed);
        assert_eq!(verdict(both(), &["browser"]), Failed);
        assert_eq!(verdict(both(), &["browser", "qemu"]), Incomplete);
        assert_eq!(verdict(outcome_with_gaps(&ALWAYS_ALLOWED), &[]), Incomplete);
    }
}

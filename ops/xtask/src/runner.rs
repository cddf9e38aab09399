//! Runs stages one at a time, records their results and prints the final table.
//!
//! A command compiles and installs nothing in the background, because most stages have tests with deadlines. Stages share
//! only builds and installed tools: each starts its own servers, with no data, and stops them when it ends.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::{
    git,
    history::{CleanRun, History, Record},
    leaks,
    stage::{ALWAYS_ALLOWED, Budget, Outcome, Stage},
    stages::STAGES,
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
            history: History::new(&workspace.target),
            rows: Vec::new(),
        }
    }

    /// Runs the stage, unless it has passed on exactly the checked-out files.
    pub(crate) fn run_unless_passed(&mut self, stage: &'static Stage) {
        let earlier_pass = || {
            let commit = git::clean_head(&self.workspace.root)?;
            (self.history.get(stage.name)).reusable_pass(&commit, self.budget)
        };
        // Another command may be running this stage, so look again when it has released the lock.
        let pass = earlier_pass().or_else(|| {
            let _lock = self.workspace.lock(stage.lock_name());
            earlier_pass()
        });

        match pass {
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
        let lock = self.workspace.lock(stage.lock_name());
        let root = &self.workspace.root;
        let commit = git::head(root);
        let clean_commit = git::clean_head(root);

        // The stage counts as failed until it ends, in case this process is killed.
        let mut record = self.history.get(stage.name);
        let interrupted = Record {
            failed: true,
            clean_run: None,
            ..record.clone()
        };
        self.save(stage, interrupted);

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
        let gaps: Option<Vec<(String, String)>> = match &outcome {
            Ok(Outcome::Passed) => Some(Vec::new()),
            Ok(Outcome::Gaps(gaps)) => Some(
                gaps.iter()
                    .map(|(name, reason)| ((*name).to_owned(), reason.clone()))
                    .collect(),
            ),
            Err(_) => None,
        };
        let took = start.elapsed();
        let (verdict, text) = evaluate_outcome(outcome, self.allowed_gaps);
        let time = format_time(took);
        println!("=== {}: {text} in {time}", stage.name);

        // A stage that skipped a part is not recorded as passed, unless that gap is always allowed.
        if verdict == Verdict::Failed {
            record.failed = true;
        } else if gaps
            .iter()
            .flatten()
            .all(|(name, _)| is_always_allowed(name))
        {
            // The time of a `--full` run says nothing about the next run in CI.
            record.add_pass(commit, (self.budget == Budget::Standard).then_some(took));
        }
        let is_unchanged = clean_commit == git::clean_head(root);
        record.clean_run = clean_commit
            .filter(|_| is_unchanged)
            .zip(gaps)
            .map(|(commit, gaps)| CleanRun {
                commit,
                budget: self.budget,
                time: took,
                gaps,
            });
        self.save(stage, record);

        self.rows.push(Row {
            name: stage.name,
            time,
            verdict,
            text,
        });
    }

    fn save(&self, stage: &Stage, record: Record) {
        if let Err(error) = self.history.save(stage.name, record) {
            eprintln!("warning: the result was not recorded: {error:#}");
        }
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
    pub(crate) fn finish(mut self) -> bool {
        println!("\n{:<17} {:<9} result", "stage", "time");
        // Failures come last, so that they are in the tail of a log.
        self.rows.sort_by_key(|row| row.verdict == Verdict::Failed);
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

/// Returns each stage that has not passed on exactly the checked-out commit, with the reason.
pub(crate) fn unproven_stages(workspace: &Workspace) -> Vec<(&'static str, String)> {
    let mut unproven = Vec::new();
    for (stage, gaps) in recorded_gaps(workspace, |name| !is_always_allowed(name)) {
        match gaps {
            Ok(gaps) if gaps.is_empty() => {}
            Ok(gaps) => unproven.push((stage, format!("not run: {}", gaps.join(", ")))),
            Err(reason) => unproven.push((stage, reason.to_owned())),
        }
    }
    unproven
}

/// Returns the stage and the text of each gap at the checked-out commit that is always allowed.
pub(crate) fn unchecked_parts(workspace: &Workspace) -> Vec<(&'static str, String)> {
    let mut parts = Vec::new();
    for (stage, gaps) in recorded_gaps(workspace, is_always_allowed) {
        parts.extend(gaps.into_iter().flatten().map(|text| (stage, text)));
    }
    parts
}

/// The texts of a stage's gaps at the checked-out commit, or the reason why it has no result there.
type RecordedGaps = Result<Vec<String>, &'static str>;

fn recorded_gaps(
    workspace: &Workspace,
    is_wanted: fn(&str) -> bool,
) -> Vec<(&'static str, RecordedGaps)> {
    let history = History::new(&workspace.target);
    let commit = git::clean_head(&workspace.root);
    let mut stages = Vec::new();
    for stage in STAGES {
        let record = history.get(stage.name);
        let gaps = match &record.clean_run {
            Some(run) if Some(&run.commit) == commit.as_ref() => {
                let wanted = run.gaps.iter().filter(|(name, _)| is_wanted(name));
                Ok(wanted
                    .map(|(name, reason)| format!("{name} ({reason})"))
                    .collect())
            }
            _ if commit.is_none() => Err("the checkout is not a clean commit"),
            _ if record.failed => Err("its last run failed or was interrupted"),
            _ => Err("it has not run at this commit"),
        };
        stages.push((stage.name, gaps));
    }
    stages
}

fn is_always_allowed(gap: &str) -> bool {
    ALWAYS_ALLOWED.contains(&gap)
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
        |name: &str| is_always_allowed(name) || allowed_gaps.iter().any(|gap| gap == name);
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
    use std::{collections::BTreeMap, fs, path::Path};

    use super::{Verdict::*, *};
    use crate::{command, stage::Kind};

    /// A stage that counts its runs in the file `runs`, and fails while the file `fail` exists.
    const COUNTING: Stage = Stage {
        name: "counting",
        description: "",
        kind: Kind::Core,
        seconds: 0,
        setup_seconds: 0,
        run: |workspace, _| {
            let record = History::new(&workspace.target).get("counting");
            assert!(
                record.failed && record.clean_run.is_none(),
                "a kill must leave a failure"
            );
            let runs = workspace.target.join("runs");
            fs::write(&runs, fs::read_to_string(&runs).unwrap_or_default() + ".").unwrap();
            if workspace.target.join("fail").exists() {
                anyhow::bail!("failed");
            }
            Ok(Outcome::Passed)
        },
    };

    fn run_git(root: &Path, arguments: &str) {
        let mut git = git::command(root);
        git.args(["-c", "user.name=test", "-c", "user.email=test@example.org"]);
        git.env("GIT_CONFIG_GLOBAL", "/dev/null");
        command::output(git.args(arguments.split(' '))).unwrap();
    }

    /// Makes a repository with one commit.
    fn new_workspace(root: &Path, target: &Path) -> Workspace {
        run_git(root, "init");
        run_git(root, "commit --allow-empty --message first");
        Workspace {
            root: root.to_owned(),
            target: target.to_owned(),
            tests: Vec::new(),
            product_crates: Vec::new(),
        }
    }

    #[test]
    #[ignore = "needs git: cargo xtask test --stage tools"]
    fn release_needs_a_complete_pass_at_this_commit() {
        const RUNS: &[Stage] = &[
            Stage {
                name: "unit",
                run: |_, _| Ok(Outcome::Passed),
                ..COUNTING
            },
            Stage {
                name: "api",
                run: |_, _| Err(anyhow!("no")),
                ..COUNTING
            },
            Stage {
                name: "lint-deny",
                run: |_, _| outcome_with_gaps(&ALWAYS_ALLOWED),
                ..COUNTING
            },
            Stage {
                name: "clients",
                run: |_, _| outcome_with_gaps(&["qemu"]),
                ..COUNTING
            },
        ];
        let root = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        let workspace = new_workspace(root.path(), target.path());
        for stage in RUNS {
            Runner::new(&workspace, Budget::Standard, &["qemu".to_owned()]).run(stage);
        }

        let unproven: BTreeMap<_, _> = unproven_stages(&workspace).into_iter().collect();
        assert!(!unproven.contains_key("unit") && !unproven.contains_key("lint-deny"));
        assert_eq!(unproven["api"], "its last run failed or was interrupted");
        assert_eq!(unproven["clients"], "not run: qemu (not installed)");
        assert_eq!(unproven["new-seeds"], "it has not run at this commit");
        let advisories = ("lint-deny", "advisories (not installed)".to_owned());
        assert_eq!(unchecked_parts(&workspace), [advisories]);

        fs::write(root.path().join("new"), "").unwrap();
        assert_eq!(unproven_stages(&workspace).len(), STAGES.len());
        run_git(root.path(), "add new");
        run_git(root.path(), "commit --message second");
        assert_eq!(unproven_stages(&workspace).len(), STAGES.len());
        assert!(unchecked_parts(&workspace).is_empty());
    }

    #[test]
    #[ignore = "needs git: cargo xtask test --stage tools"]
    fn resume_skips_passed_stages_only_on_unchanged_checkout() {
        let root = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        let workspace = new_workspace(root.path(), target.path());
        let runs_with = |budget| {
            let mut runner = Runner::new(&workspace, budget, &[]);
            runner.run_unless_passed(&COUNTING);
            assert_eq!(runner.rows.len(), 1, "the table lists a skipped stage too");
            fs::remove_file(target.path().join("runs")).is_ok()
        };
        let runs = || runs_with(Budget::Standard);
        assert!(runs() && !runs());
        assert!(runs_with(Budget::Full) && !runs_with(Budget::Full) && !runs());

        run_git(root.path(), "commit --allow-empty --message second");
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

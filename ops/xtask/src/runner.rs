//! Runs stages one at a time and prints the final table.
//!
//! A command compiles and installs nothing in the background, because most stages have tests with deadlines. Stages share
//! only builds and installed tools: each starts its own servers, with no data, and stops them when it ends.

use std::time::Instant;

use anyhow::{Result, anyhow};

use crate::{
    leaks,
    stage::{ADVISORIES, Budget, Outcome, Stage},
    workspace::Workspace,
};

/// A line of the final table.
struct Row {
    name: &'static str,
    time: String,
    cpu_time: String,
    verdict: Verdict,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// Nothing failed, but a part did not run and `--allow-gap` permits that.
    Incomplete,
    Failed,
}

/// Runs all of `stages`, also after a failure, and prints the table. Returns true if none failed.
pub(crate) fn run(
    workspace: &Workspace,
    stages: &[&Stage],
    budget: Budget,
    allowed_gaps: &[String],
) -> Result<bool> {
    let mut rows = Vec::new();
    for stage in stages {
        println!("\n=== {}: {}", stage.name, stage.description);
        let _lock = workspace.lock(stage.lock_name())?;
        let start = Instant::now();
        let cpu_at_start = cpu_seconds_of_children()?;
        let outcome = run_and_check_leaks(workspace, stage, budget);
        let time = format!("{:.1} s", start.elapsed().as_secs_f64());
        let cpu_time = format!("{} s", cpu_seconds_of_children()? - cpu_at_start);

        let (verdict, text) = evaluate_outcome(outcome, allowed_gaps);
        println!("=== {}: {text} in {time}", stage.name);
        rows.push(Row {
            name: stage.name,
            time,
            cpu_time,
            verdict,
            text,
        });
    }

    // Failures come last, so that they are in the tail of a log.
    rows.sort_by_key(|row| row.verdict == Verdict::Failed);
    println!("\n{:<17} {:<9} {:<9} result", "stage", "time", "CPU time");
    for row in &rows {
        println!(
            "{:<17} {:<9} {:<9} {}",
            row.name, row.time, row.cpu_time, row.text
        );
    }
    let count = |verdict: Verdict| rows.iter().filter(|row| row.verdict == verdict).count();
    println!(
        "\nstages passed: {}, incomplete: {}, failed: {}",
        count(Verdict::Passed),
        count(Verdict::Incomplete),
        count(Verdict::Failed)
    );
    Ok(count(Verdict::Failed) == 0)
}

/// Returns the CPU time of the programs that have ended so far, including the compiler.
fn cpu_seconds_of_children() -> Result<u64> {
    // Fields 16 and 17 are their user and system time, in hundredths of a second.
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let times = stat.split(' ').skip(15).take(2).map(str::parse::<u64>);
    Ok(times.sum::<Result<u64, _>>()? / 100)
}

/// Runs the stage, and fails it if it has left a node running.
fn run_and_check_leaks(workspace: &Workspace, stage: &Stage, budget: Budget) -> Result<Outcome> {
    let outcome = (stage.run)(workspace, budget);
    match (outcome, leaks::check("glimpse")) {
        (outcome, Ok(())) => outcome,
        (Ok(_), Err(leaks)) => Err(leaks),
        (Err(error), Err(leaks)) => Err(anyhow!("{error:#}\n{leaks}")),
    }
}

/// Returns the verdict on a stage and its text for the table.
fn evaluate_outcome(outcome: Result<Outcome>, allowed_gaps: &[String]) -> (Verdict, String) {
    let gaps = match outcome {
        Ok(Outcome::Passed) => return (Verdict::Passed, "passed".to_owned()),
        Ok(Outcome::Gaps(gaps)) => gaps,
        Err(error) => return (Verdict::Failed, format!("FAILED: {error:#}")),
    };
    let is_allowed = |name: &str| name == ADVISORIES || allowed_gaps.iter().any(|gap| gap == name);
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
    use super::{Verdict::*, *};

    #[test]
    fn failed_stage_fails_the_run_and_later_stages_still_run() {
        let folder = tempfile::tempdir().unwrap();
        let workspace = Workspace {
            root: folder.path().to_owned(),
            target: folder.path().to_owned(),
            tests: Vec::new(),
        };
        let failing = Stage {
            name: "failing",
            description: "",
            needs_servers: false,
            run: |_, _| Err(anyhow!("no")),
        };
        let passing = Stage {
            name: "passing",
            run: |workspace, _| workspace.folder("ran").map(|_| Outcome::Passed),
            ..failing
        };

        assert!(!run(&workspace, &[&failing, &passing], Budget::Standard, &[]).unwrap());
        assert!(folder.path().join("ran").exists());
        assert!(run(&workspace, &[&passing], Budget::Standard, &[]).unwrap());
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
        assert_eq!(verdict(outcome_with_gaps(&[ADVISORIES]), &[]), Incomplete);
    }
}

//! The stages: their list, running them, the table at the end.

use std::time::{Duration, Instant};

use crate::{
    Test,
    aside::Aside,
    clients, database, differential, edge, lint, openapi, rust_tests, servers, simulation, stores,
    tempest,
    tools::{self, Tool},
    upgrade,
    workspace::Workspace,
};

/// How much a stage may spend.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Budget {
    /// What fits into CI.
    Usual,
    /// `--full`.
    Full,
}

impl Budget {
    /// The usual one of these, or the one for `--full`.
    pub(crate) fn of<T>(self, (usual, full): (T, T)) -> T {
        match self {
            Self::Usual => usual,
            Self::Full => full,
        }
    }
}

/// What came of a stage in which nothing failed.
pub(crate) enum Outcome {
    /// Everything ran and held.
    Passed,
    /// What ran held; these parts, by their names for `--allow-gap`, did not run, and why. That fails the
    /// stage unless each of them is allowed.
    Gaps(Vec<(&'static str, String)>),
}

/// The advisories' database is fetched by git from one place, which is not within reach everywhere,
/// and says nothing of a change that leaves the dependencies alone.
pub(crate) const ADVISORIES: &str = "advisories";

/// When a stage runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Nothing in it depends on how long it takes: it runs beside the others ([`Aside`]).
    Patient,
    /// In its turn.
    Plain,
    /// In its turn, with `--servers` or `--all`.
    Servers,
}

/// The first line of the table at the end.
pub(crate) const HEAD: &str = "\nstage        time     result\n";

/// One stage.
struct Stage {
    name: &'static str,
    /// For `--list` and the table.
    what: &'static str,
    kind: Kind,
    /// What it is the first to need, and takes long to install.
    tool: Option<Tool>,
    /// Longest time it should take with an empty target directory; passing it is reported, unless the stage is patient.
    minutes: u64,
    run: fn(&Workspace, Budget) -> Result<Outcome, String>,
}

/// In the order of running, but for the patient ones: what fails soonest and cheapest first.
const STAGES: &[Stage] = &[
    Stage {
        name: "lint",
        what: "rustfmt, clippy, documentation, cargo-deny",
        kind: Kind::Patient,
        tool: None,
        minutes: 6,
        run: lint::run,
    },
    Stage {
        name: "unit",
        what: "tests inside the crates",
        kind: Kind::Plain,
        tool: None,
        minutes: 6,
        run: rust_tests::unit,
    },
    Stage {
        name: "api",
        what: "the node over HTTP",
        kind: Kind::Plain,
        tool: None,
        minutes: 5,
        run: rust_tests::api,
    },
    Stage {
        name: "harness",
        what: "the load harness against the node",
        kind: Kind::Plain,
        tool: None,
        minutes: 4,
        run: rust_tests::harness,
    },
    Stage {
        name: "crash",
        what: "kill -9 under load; power cuts at random points",
        kind: Kind::Plain,
        tool: None,
        minutes: 5,
        run: rust_tests::crash,
    },
    Stage {
        name: "simulation",
        what: "whole clusters in one thread, from seeds, with faults of every kind; schedules of the cache's threads",
        kind: Kind::Patient,
        tool: None,
        minutes: 8,
        run: simulation::run,
    },
    Stage {
        name: "upgrade",
        what: "nodes of an earlier program and of this one in one cluster",
        kind: Kind::Plain,
        tool: Some(upgrade::before),
        minutes: 4,
        run: upgrade::run,
    },
    Stage {
        name: "fuzz",
        what: "random and hostile input",
        kind: Kind::Plain,
        tool: None,
        minutes: 4,
        run: rust_tests::fuzz,
    },
    Stage {
        name: "clients",
        what: "openstack, glance, openstacksdk, Terraform's calls, a browser, qemu-img",
        kind: Kind::Plain,
        tool: Some(tools::clients),
        minutes: 7,
        run: clients::run,
    },
    Stage {
        name: "openapi",
        what: "openapi-spec-validator; schemathesis against the node",
        kind: Kind::Plain,
        tool: Some(tools::openapi),
        minutes: 6,
        run: openapi::run,
    },
    Stage {
        name: "differential",
        what: "the same requests to the reference service, answers compared",
        kind: Kind::Plain,
        tool: Some(tools::reference),
        minutes: 4,
        run: differential::run,
    },
    Stage {
        name: "full-disk",
        what: "stores and log on a disk that fills up",
        kind: Kind::Servers,
        tool: None,
        minutes: 2,
        run: servers::full_disk,
    },
    Stage {
        name: "chaos",
        what: "five nodes that are killed, stopped, cut off and out of room, under calls",
        kind: Kind::Servers,
        tool: None,
        minutes: 4,
        run: servers::chaos,
    },
    Stage {
        name: "site",
        what: "ten edges behind one slow link: its bytes, a cut in the middle, an edge killed",
        kind: Kind::Servers,
        tool: None,
        minutes: 3,
        run: servers::site,
    },
    Stage {
        name: "keystone",
        what: "tokens of a real Keystone: valid, expired, revoked; Keystone slow and down",
        kind: Kind::Servers,
        tool: Some(tools::keystone),
        minutes: 4,
        run: servers::keystone,
    },
    Stage {
        name: "soak",
        what: "mixed calls while tokens, the policy and Keystone come and go",
        kind: Kind::Servers,
        tool: None,
        minutes: 4,
        run: servers::soak,
    },
    Stage {
        name: "edge",
        what: "an edge before the reference service, a node and nginx: real tokens, real clients, a link that is cut",
        kind: Kind::Servers,
        tool: None,
        minutes: 3,
        run: edge::run,
    },
    Stage {
        name: "boot",
        what: "QEMU boots Linux through an edge, by HTTP and by NBD; NBD's tools",
        kind: Kind::Servers,
        tool: None,
        minutes: 2,
        run: servers::boot,
    },
    Stage {
        name: "database",
        what: "nodes on SQLite, MariaDB and Galera, and beside the reference service on one database",
        kind: Kind::Servers,
        tool: None,
        minutes: 6,
        run: database::run,
    },
    // Last, since their servers stay until the end.
    Stage {
        name: "stores",
        what: "the drivers, and a node with all of them, on a real Ceph and Swift",
        kind: Kind::Servers,
        tool: None,
        minutes: 6,
        run: stores::run,
    },
    Stage {
        name: "exchange",
        what: "the reference service and the node serve and delete what the other has stored",
        kind: Kind::Servers,
        tool: None,
        minutes: 3,
        run: stores::exchange,
    },
    Stage {
        name: "tempest",
        what: "Tempest's image tests, behind a real Keystone",
        kind: Kind::Servers,
        tool: Some(tools::tempest),
        minutes: 15,
        run: tempest::run,
    },
];

/// Prints every stage.
pub(crate) fn print_list() {
    for stage in STAGES {
        let kind = if stage.kind == Kind::Servers {
            "--servers"
        } else {
            ""
        };
        println!("{:<12} {:<10} {}", stage.name, kind, stage.what);
    }
}

/// The stages that are asked for.
fn chosen(test: &Test) -> Result<Vec<&'static Stage>, String> {
    let known: Vec<&str> = STAGES.iter().map(|stage| stage.name).collect();
    if let Some(unknown) = (test.stage.iter()).find(|name| !known.contains(&name.as_str())) {
        return Err(format!(
            "there is no stage {unknown}; there are {}",
            known.join(", ")
        ));
    }
    let is_chosen = |stage: &&Stage| match test.stage.is_empty() {
        true => test.all || (stage.kind == Kind::Servers) == test.servers,
        false => test.stage.iter().any(|name| name == stage.name),
    };
    Ok(STAGES.iter().filter(is_chosen).collect())
}

/// What makes this program run just these stages, as it was asked to.
fn arguments(stages: &[&Stage], test: &Test) -> Vec<String> {
    let stages = stages.iter().map(|it| format!("--stage={}", it.name));
    let gaps = (test.allow_gap.iter()).map(|gap| format!("--allow-gap={gap}"));
    let full = test.full.then(|| "--full".to_owned());
    let task = std::iter::once("test".to_owned());
    task.chain(stages).chain(gaps).chain(full).collect()
}

/// Runs the stages that are asked for; true when none failed.
pub(crate) fn run(workspace: &Workspace, test: &Test) -> Result<bool, String> {
    let budget = if test.full {
        Budget::Full
    } else {
        Budget::Usual
    };
    let chosen = chosen(test)?;
    let has_others = chosen.iter().any(|stage| stage.kind != Kind::Patient);
    let (patient, in_turn): (Vec<&Stage>, Vec<&Stage>) =
        (chosen.iter()).partition(|stage| has_others && stage.kind == Kind::Patient);
    let aside = Aside::start(
        in_turn.iter().filter_map(|stage| stage.tool).collect(),
        (!patient.is_empty()).then(|| arguments(&patient, test)),
    );

    let mut rows = Vec::new();
    for stage in in_turn {
        println!("\n=== {}: {}", stage.name, stage.what);
        let start = Instant::now();
        let outcome = (stage.run)(workspace, budget);
        let took = start.elapsed();
        let row = Row::new(stage, took, outcome, budget, &test.allow_gap);
        println!("=== {}: {} in {}", row.name, row.result, seconds(took));
        rows.push(row);
    }

    let aside = aside.finish();
    print!("{}{HEAD}{}", aside.output, aside.rows);
    for row in &rows {
        println!("{:<12} {:<8} {}", row.name, seconds(row.took), row.result);
    }
    Ok(!aside.failed && rows.iter().all(|row| !row.failed))
}

struct Row {
    name: &'static str,
    took: Duration,
    result: String,
    failed: bool,
}

impl Row {
    fn new(
        stage: &Stage,
        took: Duration,
        outcome: Result<Outcome, String>,
        budget: Budget,
        allowed: &[String],
    ) -> Self {
        let (failed, mut result) = match outcome {
            Ok(Outcome::Passed) => (false, "passed".to_owned()),
            Ok(Outcome::Gaps(gaps)) => {
                let failed =
                    |name: &str| name != ADVISORIES && allowed.iter().all(|gap| gap != name);
                let lines: Vec<String> = gaps
                    .iter()
                    .map(|(name, why)| match failed(name) {
                        true => format!("{name} ({why}; --allow-gap {name} lets that pass)"),
                        false => format!("{name} ({why})"),
                    })
                    .collect();
                let failed = gaps.iter().any(|(name, _)| failed(name));
                let result = if failed { "FAILED" } else { "passed, but" };
                (failed, format!("{result} NOT RUN: {}", lines.join(", ")))
            }
            Err(error) => (true, format!("FAILED: {error}")),
        };
        if budget == Budget::Usual
            && stage.kind != Kind::Patient
            && took > Duration::from_secs(stage.minutes * 60)
        {
            result.push_str(&format!(" (over its budget of {} min)", stage.minutes));
        }
        Self {
            name: stage.name,
            took,
            result,
            failed,
        }
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(outcome: Result<Outcome, String>, allowed: &[&str]) -> bool {
        let allowed: Vec<String> = allowed.iter().map(|gap| (*gap).to_owned()).collect();
        Row::new(&STAGES[0], Duration::ZERO, outcome, Budget::Usual, &allowed).failed
    }

    fn gaps(names: &[&'static str]) -> Result<Outcome, String> {
        let why = |name: &&'static str| (*name, "there is none".to_owned());
        Ok(Outcome::Gaps(names.iter().map(why).collect()))
    }

    fn asked(arguments: &[String]) -> Test {
        use clap::Parser as _;
        let program = ["xtask".to_owned()];
        match crate::Arguments::parse_from(program.iter().chain(arguments)).task {
            crate::Task::Test(test) => test,
            crate::Task::Simulate { .. } | crate::Task::Bench { .. } => panic!("{arguments:?}"),
        }
    }

    #[test]
    fn all_stages_are_those_without_servers_and_those_with() {
        let count = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            chosen(&asked(&words)).unwrap().len()
        };
        assert_eq!(count("test --all"), STAGES.len());
        assert_eq!(count("test") + count("test --servers"), STAGES.len());
    }

    #[test]
    fn stages_beside_the_others_have_the_same_budget_and_gaps() {
        let test = asked(&["test", "--all", "--full", "--allow-gap=qemu"].map(str::to_owned));
        let aside = asked(&arguments(&[&STAGES[0]], &test));
        assert!(aside.full && !aside.all);
        assert_eq!(
            (aside.stage, aside.allow_gap),
            (vec!["lint".to_owned()], test.allow_gap)
        );
    }

    #[test]
    fn what_did_not_run_fails_unless_its_gap_is_allowed() {
        assert!(!failed(Ok(Outcome::Passed), &[]));
        assert!(failed(Err("no".to_owned()), &["lint"]));
        assert!(failed(gaps(&["qemu"]), &[]));
        assert!(failed(gaps(&["qemu"]), &["root"]));
        assert!(!failed(gaps(&["qemu"]), &["root", "qemu"]));
        assert!(failed(gaps(&["qemu", "browser"]), &["qemu"]));
        assert!(failed(gaps(&["qemu", "browser"]), &["browser"]));
        assert!(!failed(gaps(&["qemu", "browser"]), &["browser", "qemu"]));
        assert!(!failed(gaps(&[ADVISORIES]), &[]));
    }
}

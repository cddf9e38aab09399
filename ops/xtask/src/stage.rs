//! The stages: their list, running them, the table at the end.

use std::time::{Duration, Instant};

use crate::{
    clients, database, differential, edge, lint, openapi, rust_tests, servers, simulation, stores,
    tempest, upgrade, workspace::Workspace,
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

/// One stage.
struct Stage {
    name: &'static str,
    /// For `--list` and the table.
    what: &'static str,
    /// Run by `--servers` and not without.
    servers: bool,
    /// Longest time it should take with an empty target directory; passing it is reported.
    minutes: u64,
    run: fn(&Workspace, Budget) -> Result<Outcome, String>,
}

/// In the order of running: what fails soonest and cheapest first.
const STAGES: &[Stage] = &[
    Stage {
        name: "lint",
        what: "rustfmt, clippy, documentation, cargo-deny",
        servers: false,
        minutes: 6,
        run: lint::run,
    },
    Stage {
        name: "unit",
        what: "tests inside the crates",
        servers: false,
        minutes: 6,
        run: rust_tests::unit,
    },
    Stage {
        name: "api",
        what: "the node over HTTP",
        servers: false,
        minutes: 5,
        run: rust_tests::api,
    },
    Stage {
        name: "harness",
        what: "the load harness against the node",
        servers: false,
        minutes: 4,
        run: rust_tests::harness,
    },
    Stage {
        name: "crash",
        what: "kill -9 under load; power cuts at random points",
        servers: false,
        minutes: 5,
        run: rust_tests::crash,
    },
    Stage {
        name: "simulation",
        what: "whole clusters in one thread, from seeds, with faults of every kind; schedules of the cache's threads",
        servers: false,
        minutes: 8,
        run: simulation::run,
    },
    Stage {
        name: "upgrade",
        what: "nodes of an earlier program and of this one in one cluster",
        servers: false,
        minutes: 4,
        run: upgrade::run,
    },
    Stage {
        name: "fuzz",
        what: "random and hostile input",
        servers: false,
        minutes: 4,
        run: rust_tests::fuzz,
    },
    Stage {
        name: "clients",
        what: "openstack, glance, openstacksdk, Terraform's calls, a browser, qemu-img",
        servers: false,
        minutes: 7,
        run: clients::run,
    },
    Stage {
        name: "openapi",
        what: "openapi-spec-validator; schemathesis against the node",
        servers: false,
        minutes: 6,
        run: openapi::run,
    },
    Stage {
        name: "differential",
        what: "the same requests to the reference service, answers compared",
        servers: false,
        minutes: 4,
        run: differential::run,
    },
    Stage {
        name: "full-disk",
        what: "stores and log on a disk that fills up",
        servers: true,
        minutes: 2,
        run: servers::full_disk,
    },
    Stage {
        name: "chaos",
        what: "five nodes that are killed, stopped, cut off and out of room, under calls",
        servers: true,
        minutes: 4,
        run: servers::chaos,
    },
    Stage {
        name: "site",
        what: "ten edges behind one slow link: its bytes, a cut in the middle, an edge killed",
        servers: true,
        minutes: 3,
        run: servers::site,
    },
    Stage {
        name: "keystone",
        what: "tokens of a real Keystone: valid, expired, revoked; Keystone slow and down",
        servers: true,
        minutes: 4,
        run: servers::keystone,
    },
    Stage {
        name: "soak",
        what: "mixed calls while tokens, the policy and Keystone come and go",
        servers: true,
        minutes: 4,
        run: servers::soak,
    },
    Stage {
        name: "edge",
        what: "an edge before the reference service, a node and nginx: real tokens, real clients, a link that is cut",
        servers: true,
        minutes: 3,
        run: edge::run,
    },
    Stage {
        name: "boot",
        what: "QEMU boots Linux through an edge, by HTTP and by NBD; NBD's tools",
        servers: true,
        minutes: 2,
        run: servers::boot,
    },
    Stage {
        name: "database",
        what: "nodes on SQLite, MariaDB and Galera, and beside the reference service on one database",
        servers: true,
        minutes: 6,
        run: database::run,
    },
    // Last, since their servers stay until the end.
    Stage {
        name: "stores",
        what: "the drivers, and a node with all of them, on a real Ceph and Swift",
        servers: true,
        minutes: 6,
        run: stores::run,
    },
    Stage {
        name: "exchange",
        what: "the reference service and the node serve and delete what the other has stored",
        servers: true,
        minutes: 3,
        run: stores::exchange,
    },
    Stage {
        name: "tempest",
        what: "Tempest's image tests, behind a real Keystone",
        servers: true,
        minutes: 15,
        run: tempest::run,
    },
];

/// Prints every stage.
pub(crate) fn print_list() {
    for stage in STAGES {
        let kind = if stage.servers { "--servers" } else { "" };
        println!("{:<12} {:<10} {}", stage.name, kind, stage.what);
    }
}

/// Runs the named stages, or all of one kind; true when none failed.
pub(crate) fn run(
    workspace: &Workspace,
    names: &[String],
    servers: bool,
    full: bool,
    allowed: &[String],
) -> Result<bool, String> {
    let budget = if full { Budget::Full } else { Budget::Usual };
    if let Some(unknown) = names
        .iter()
        .find(|name| STAGES.iter().all(|stage| stage.name != **name))
    {
        let known: Vec<&str> = STAGES.iter().map(|stage| stage.name).collect();
        return Err(format!(
            "there is no stage {unknown}; there are {}",
            known.join(", ")
        ));
    }
    let chosen = STAGES.iter().filter(|stage| {
        if names.is_empty() {
            stage.servers == servers
        } else {
            names.iter().any(|name| name == stage.name)
        }
    });

    let mut rows = Vec::new();
    for stage in chosen {
        println!("\n=== {}: {}", stage.name, stage.what);
        let start = Instant::now();
        let outcome = (stage.run)(workspace, budget);
        let took = start.elapsed();
        let row = Row::new(stage, took, outcome, budget, allowed);
        println!("=== {}: {} in {}", row.name, row.result, seconds(took));
        rows.push(row);
    }

    println!("\nstage        time     result");
    for row in &rows {
        println!("{:<12} {:<8} {}", row.name, seconds(row.took), row.result);
    }
    Ok(rows.iter().all(|row| !row.failed))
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
        if budget == Budget::Usual && took > Duration::from_secs(stage.minutes * 60) {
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

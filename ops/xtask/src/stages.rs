//! The fixed lists of test stages. Each stage is in exactly one list.

use crate::{
    clients, cloud, console, consumers, database, deploy, differential, edge, history, host,
    install, lint, load_test, manual, monitoring, notifications, nova, openapi, package, released,
    rust_tests, servers, simulation,
    stage::{Job, Stage, is_in_group},
    stores, tempest, upgrade,
};

/// What `cargo xtask test` runs. These stages need only Rust and a C compiler.
pub(crate) const DEFAULT: Job = Job {
    name: "default",
    stages: &[
        Stage {
            name: "unit",
            description: "tests inside the crates",
            needs_servers: false,
            run: rust_tests::run_unit_stage,
        },
        Stage {
            name: "api",
            description: "the node over HTTP",
            needs_servers: false,
            run: rust_tests::run_api_stage,
        },
    ],
};

/// What `cargo xtask ci` runs. Together with [`DEFAULT`] it must end within an hour on two slow cores, from an empty
/// target directory.
pub(crate) const CI: Job = Job {
    name: "ci",
    stages: &[
        Stage {
            name: "lint-links",
            description: "links, anchors and paths in the Markdown files",
            needs_servers: false,
            run: manual::check_links,
        },
        Stage {
            name: "lint-code",
            description: "rustfmt, clippy, ruff, mypy, shellcheck, tsc, ESLint",
            needs_servers: false,
            run: lint::check_code,
        },
        Stage {
            name: "released",
            description: "the stored data of every release, and the interface of the last one",
            needs_servers: false,
            run: released::run,
        },
        Stage {
            name: "smoke-mount",
            description: "lazy reads through a real edge and its FUSE mount",
            needs_servers: false,
            run: nova::run_smoke_stage,
        },
        Stage {
            name: "root",
            description: "the unit and API tests that need root",
            needs_servers: true,
            run: servers::run_root_stage,
        },
        Stage {
            name: "crash",
            description: "kill -9 under load; power cuts at random points",
            needs_servers: false,
            run: rust_tests::run_crash_stage,
        },
    ],
};

/// All other stages. Each job must end within an hour on two slow cores, once its tools are installed.
const JOBS: &[Job] = &[
    Job {
        name: "checks",
        stages: &[
            Stage {
                name: "lint-docs",
                description: "rustdoc with warnings denied",
                needs_servers: false,
                run: lint::check_docs,
            },
            Stage {
                name: "lint-deny",
                description: "licences, duplicates and advisories of dependencies",
                needs_servers: false,
                run: lint::check_dependencies,
            },
            Stage {
                name: "lint-workflows",
                description: "actionlint on the GitHub workflows",
                needs_servers: false,
                run: lint::check_workflows,
            },
            Stage {
                name: "tools",
                description: "the unit and API tests that run git, gpg, curl, zip and qemu-img",
                needs_servers: false,
                run: rust_tests::with_tools,
            },
            Stage {
                name: "catalog",
                description: "seeded histories of a catalog, compared with a model",
                needs_servers: false,
                run: rust_tests::run_catalog_stage,
            },
            Stage {
                name: "harness",
                description: "the load harness against the node; the tests of the benchmark suites",
                needs_servers: false,
                run: load_test::run_harness_stage,
            },
            Stage {
                name: "fuzz",
                description: "random and hostile input",
                needs_servers: false,
                run: rust_tests::run_fuzz_stage,
            },
            Stage {
                name: "manual",
                description: "the shell blocks of the README and of the cluster, backup, upgrade and edge pages",
                needs_servers: true,
                run: manual::run,
            },
        ],
    },
    Job {
        name: "faults",
        stages: &[
            Stage {
                name: "damage",
                description: "a flipped bit, a cut or a removal in each kind of file of a node",
                needs_servers: false,
                run: rust_tests::run_damage_stage,
            },
            Stage {
                name: "full-disk",
                description: "stores and log on a disk that fills up",
                needs_servers: true,
                run: servers::run_full_disk_stage,
            },
            Stage {
                name: "chaos",
                description: "five nodes under load that are killed, paused, partitioned and out of disk space",
                needs_servers: true,
                run: servers::run_chaos_stage,
            },
            Stage {
                name: "simulation",
                description: "simulated clusters with faults, from seeds; thread schedules of the cache",
                needs_servers: false,
                run: simulation::run,
            },
            Stage {
                name: "new-seeds",
                description: "the simulations with seeds derived from the commit",
                needs_servers: false,
                run: simulation::run_new_seeds,
            },
        ],
    },
    Job {
        name: "upgrade",
        stages: &[Stage {
            name: "upgrade",
            description: "a rolling upgrade under load from the last release, with its edge and its mount",
            needs_servers: false,
            run: upgrade::run,
        }],
    },
    Job {
        name: "package",
        stages: &[
            Stage {
                name: "install",
                description: "cargo xtask run; cargo install outside the checkout, then an upload and a download",
                needs_servers: false,
                run: install::run,
            },
            Stage {
                name: "package",
                description: "the deb and its upgrade under systemd, the rpm, the tarball, the image and the Helm chart",
                needs_servers: true,
                run: package::run,
            },
        ],
    },
    Job {
        name: "clients",
        stages: &[
            Stage {
                name: "clients",
                description: "openstack, glance, openstacksdk, Terraform's calls, a browser, qemu-img",
                needs_servers: false,
                run: clients::run,
            },
            Stage {
                name: "console",
                description: "the web console of three nodes and an edge, in Chromium",
                needs_servers: false,
                run: console::run,
            },
            Stage {
                name: "openapi",
                description: "openapi-spec-validator; schemathesis against the node",
                needs_servers: false,
                run: openapi::run,
            },
            Stage {
                name: "keystone",
                description: "tokens of a real Keystone: valid, expired, revoked; Keystone slow and down",
                needs_servers: true,
                run: servers::run_keystone_stage,
            },
            Stage {
                name: "soak",
                description: "mixed calls while tokens expire, the policy changes and Keystone restarts",
                needs_servers: true,
                run: servers::run_soak_stage,
            },
            Stage {
                name: "notifications",
                description: "Glance's and a node's events on a real RabbitMQ; nodes and the broker killed",
                needs_servers: true,
                run: notifications::run,
            },
            Stage {
                name: "consumers",
                description: "Nova, Cinder, Ironic, Horizon, Ansible, the image manager, OpenTofu, HAProxy, MySQL",
                needs_servers: true,
                run: consumers::run,
            },
            Stage {
                name: "retries",
                description: "Faults end the uploads and downloads of Nova and Cinder: each disk is whole, or they fail",
                needs_servers: true,
                run: consumers::run_retries_stage,
            },
        ],
    },
    Job {
        name: "glance",
        stages: &[
            Stage {
                name: "differential",
                description: "the same requests to Glance and to the node, responses compared",
                needs_servers: false,
                run: differential::run,
            },
            Stage {
                name: "authorization",
                description: "who may do what under many policy files, compared with Glance",
                needs_servers: false,
                run: differential::run_authorization_stage,
            },
            Stage {
                name: "metadefs",
                description: "loads the metadata definitions that Glance ships",
                needs_servers: false,
                run: rust_tests::run_metadefs_stage,
            },
            Stage {
                name: "tempest",
                description: "Tempest's image tests on the replicated registry, MariaDB and SQLite",
                needs_servers: true,
                run: tempest::run,
            },
            Stage {
                name: "exchange",
                description: "Glance and the node serve and delete what the other has stored",
                needs_servers: true,
                run: stores::run_exchange_stage,
            },
            Stage {
                name: "history",
                description: "clouds that Glance 28, 30 and 33 have used are switched to the node, and back",
                needs_servers: true,
                run: history::run,
            },
            Stage {
                name: "load-test",
                description: "the load harness on links of known rate, with expiring tokens, and from the deb against Glance",
                needs_servers: true,
                run: load_test::run,
            },
        ],
    },
    Job {
        name: "storage",
        stages: &[
            Stage {
                name: "stores",
                description: "the drivers, and a node with all of them, on a real Ceph and Swift",
                needs_servers: true,
                run: stores::run,
            },
            Stage {
                name: "database-mariadb",
                description: "nodes on SQLite and MariaDB, also alongside Glance on one database",
                needs_servers: true,
                run: database::run_mariadb_stage,
            },
            Stage {
                name: "database-galera",
                description: "nodes on a Galera cluster of three",
                needs_servers: true,
                run: database::run_galera_stage,
            },
        ],
    },
    Job {
        name: "edge",
        stages: &[
            Stage {
                name: "edge",
                description: "an edge in front of Glance, a node and nginx, with real tokens and clients",
                needs_servers: true,
                run: edge::run,
            },
            Stage {
                name: "site",
                description: "ten edges behind one slow link: its traffic, an outage, an edge killed",
                needs_servers: true,
                run: servers::run_site_stage,
            },
            Stage {
                name: "boot",
                description: "QEMU boots Linux through an edge, by HTTP and by NBD; NBD's tools",
                needs_servers: true,
                run: servers::run_boot_stage,
            },
            Stage {
                name: "nova-mount",
                description: "the FUSE mounts; lazy and converted images; outages",
                needs_servers: true,
                run: nova::run_mount_stage,
            },
            Stage {
                name: "nova-guests",
                description: "Debian boots from Nova's disks on seeded and lazy images; an edge killed",
                needs_servers: true,
                run: nova::run_guests_stage,
            },
            Stage {
                name: "nova-sequences",
                description: "seeded sequences of faults under guests that read lazy images",
                needs_servers: true,
                run: nova::run_sequences_stage,
            },
            Stage {
                name: "nova-qcow2",
                description: "the qcow2 reader against qemu-img, on generated files",
                needs_servers: false,
                run: nova::run_qcow2_stage,
            },
        ],
    },
    Job {
        name: "monitoring",
        stages: &[
            Stage {
                name: "monitoring",
                description: "alerts and dashboards with Prometheus; the PROXY protocol with HAProxy; the journal and log files",
                needs_servers: true,
                run: monitoring::run,
            },
            Stage {
                name: "degraded",
                description: "members have a faulty disk, CPU, link or password; uploads or a conversion keep them busy",
                needs_servers: true,
                run: monitoring::run_degraded,
            },
        ],
    },
    Job {
        name: "cloud",
        stages: &[Stage {
            name: "cloud",
            description: "a real cloud: Tempest, a server's life, outages, the manual's shell blocks",
            needs_servers: true,
            run: cloud::run,
        }],
    },
    Job {
        name: "host",
        stages: &[Stage {
            name: "host",
            description: "lazy guests on stock Debian hosts with AppArmor and with SELinux; the mount killed on Linux 6.1",
            needs_servers: true,
            run: host::run,
        }],
    },
    Job {
        name: "deploy",
        stages: &[
            Stage {
                name: "deploy-file",
                description: "Kolla-Ansible switches two controllers with a file store to Glimpse and back",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "file"),
            },
            Stage {
                name: "deploy-rbd",
                description: "Kolla-Ansible switches to Glimpse and back with Ceph and backend TLS",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "rbd"),
            },
            Stage {
                name: "deploy-load",
                description: "Kolla-Ansible switches one controller at a time under load",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "load"),
            },
            Stage {
                name: "deploy-first",
                description: "Kolla-Ansible's first deployment without Glance",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "first"),
            },
            Stage {
                name: "deploy-unprepared",
                description: "Kolla-Ansible switches a cloud whose operator has only set the image",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "unprepared"),
            },
            Stage {
                name: "deploy-copies",
                description: "Kolla-Ansible adds controllers with their own disks, and deploys an erased one again",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "copies"),
            },
            Stage {
                name: "deploy-overrides",
                description: "the overrides for OpenStack-Ansible and OpenStack-Helm",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "overrides"),
            },
            Stage {
                name: "deploy-templates",
                description: "the image starts on the files of each release of Kolla-Ansible",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "templates"),
            },
            Stage {
                name: "deploy-edge",
                description: "the Ansible role for edges, on a Kolla host and a package host",
                needs_servers: true,
                run: |workspace, _| deploy::run(workspace, "edge"),
            },
        ],
    },
];

/// Further names that `--stage` accepts, each with the stage that has its tests.
const ALIASES: &[(&str, &str)] = &[
    ("smoke-cluster", "api"),
    ("package-files", "package"),
    ("package-upgrade", "package"),
    ("degraded-store", "degraded"),
    ("degraded-registry", "degraded"),
    ("degraded-host", "degraded"),
    ("degraded-uploads", "degraded"),
    ("cloud-tempest", "cloud"),
    ("cloud-life", "cloud"),
    ("cloud-outages", "cloud"),
    ("cloud-guests", "cloud"),
    ("cloud-manual", "cloud"),
    ("tempest-strict", "tempest"),
    ("tempest-lax", "tempest"),
    ("tempest-formats", "tempest"),
];

/// Every list, in the order of `--all`.
pub(crate) fn jobs() -> impl Iterator<Item = &'static Job> {
    [&DEFAULT, &CI].into_iter().chain(JOBS)
}

/// Every stage, in the order of `--all`.
pub(crate) fn all() -> impl Iterator<Item = &'static Stage> {
    jobs().flat_map(|job| job.stages)
}

/// Whether `--stage NAME` selects the stage: by its name, by an alias, or by the group of either.
pub(crate) fn selects(name: &str, stage: &Stage) -> bool {
    is_in_group(stage.name, name)
        || ALIASES
            .iter()
            .any(|(alias, target)| *target == stage.name && is_in_group(alias, name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const DOCUMENTATION: &str = include_str!("../../../tests/STAGES.md");

    /// The names that scripts may pass to `--stage`.
    const RELEASED_NAMES: &str = "\
        unit api smoke-mount smoke-cluster lint-code lint-links released lint-docs lint-deny lint-workflows \
        tools catalog harness crash damage simulation new-seeds upgrade \
        install fuzz clients console openapi differential authorization metadefs \
        root full-disk chaos site manual package-files package-upgrade monitoring degraded-store \
        degraded-registry degraded-host degraded-uploads keystone soak edge boot nova-mount nova-guests \
        nova-sequences nova-qcow2 cloud-tempest cloud-life cloud-outages cloud-guests cloud-manual deploy-file \
        deploy-rbd deploy-load deploy-first deploy-overrides deploy-edge database-mariadb notifications \
        database-galera stores exchange tempest-strict tempest-lax tempest-formats consumers";

    /// Returns the rows of the table in tests/STAGES.md whose head begins with `head`.
    fn table_rows(head: &str) -> Vec<&'static str> {
        let lines = DOCUMENTATION.lines();
        let rows = lines.skip_while(|line| !line.starts_with(head)).skip(2);
        rows.take_while(|line| line.starts_with('|')).collect()
    }

    /// Returns the code spans in a cell of a table row. The first cell has the number 1.
    fn code_spans(row: &str, cell: usize) -> Vec<&str> {
        let text = row.split('|').nth(cell).unwrap();
        text.split('`').skip(1).step_by(2).collect()
    }

    #[test]
    fn every_stage_is_in_exactly_one_list() {
        let stages: BTreeSet<_> = all().map(|stage| stage.name).collect();
        assert_eq!(stages.len(), all().count());
        let lists: BTreeSet<_> = jobs().map(|job| job.name).collect();
        assert_eq!(lists.len(), jobs().count());
    }

    #[test]
    fn released_stage_and_group_names_select_stages() {
        for name in RELEASED_NAMES.split_whitespace() {
            let selected: Vec<_> = all().filter(|stage| selects(name, stage)).collect();
            assert_eq!(selected.len(), 1, "{name}");
            let group = name.split('-').next().unwrap();
            assert!(selects(group, selected[0]), "{group} lacks {name}");
        }
    }

    #[test]
    fn workflow_matrix_names_every_job() {
        let workflow = include_str!("../../../.github/workflows/ci.yml");
        let names: Vec<_> = JOBS.iter().map(|job| job.name).collect();
        let matrix = format!(" job: [{}, {}]\n", CI.name, names.join(", "));
        assert!(workflow.contains(&matrix), "the workflow lacks{matrix}");
    }

    #[test]
    fn documentation_lists_every_job_with_its_stages() {
        let mut documented = Vec::new();
        for row in table_rows("| Job |") {
            let mut selected = Vec::new();
            for name in code_spans(row, 3) {
                let group = all().filter(|stage| is_in_group(stage.name, name));
                selected.extend(group.map(|stage| stage.name));
            }
            documented.push((code_spans(row, 1)[0], selected));
        }

        let mut expected = Vec::new();
        for job in jobs() {
            let names: Vec<_> = job.stages.iter().map(|stage| stage.name).collect();
            expected.push((job.name, names));
        }
        assert_eq!(documented, expected);
    }

    #[test]
    fn documentation_describes_every_stage() {
        let rows = table_rows("| Stage |").into_iter();
        let described: BTreeSet<_> = rows.flat_map(|row| code_spans(row, 1)).collect();
        let stages: BTreeSet<_> = all().map(|stage| stage.name).collect();
        assert_eq!(described, stages);
    }
}

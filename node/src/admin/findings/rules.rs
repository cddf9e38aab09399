//! The rules that judge a node's health. A state that may be intended or harmless is a warning, because any other
//! finding makes `glimpse doctor` fail.

use std::path::PathBuf;

use glimpse_auth::metrics::AuthMetrics;
use glimpse_base::{Finding, Problem};
use glimpse_http::faults::FAULT_REMEDY;
use glimpse_registry::{
    lost_changes,
    restoring::{UNCONFIRMED, UNCONFIRMED_REASON},
};
use glimpse_workers::{
    framework::notes, metrics::WorkerMetrics, notifier, prefetcher, reaper, snapshotter,
    store_auditor::reported_defects,
};

use super::{Facts, Outcome, Rule, low_space};
use crate::{
    admin::{catalog, console::failed_imports, holds, service},
    app::App,
};

/// The share of requests that may get a 5xx status without a warning.
const MAX_ERROR_PERCENT: u64 = 1;

/// How many defective copies are named beside their count. The doctor lists the others.
const MAX_NAMED_DEFECTS: usize = 5;

/// All rules, each with its code and its check of `glimpse doctor`.
pub(super) const RULES: &[Rule] = &[
    Rule::new("not_ready", "node", |facts| {
        Ok(facts.observed.not_ready.clone())
    }),
    Rule::new("configuration", "configuration", advice),
    Rule::new("reload", "configuration", |facts| {
        Ok(facts.observed.unapplied_reload.clone())
    }),
    Rule::new("marker_file", "configuration", |facts| {
        Ok(facts.observed.marker_files.clone())
    }),
    Rule::new("holds", "configuration", |facts| {
        Ok(Vec::from_iter(holds::finding(
            facts.app,
            facts.may_name_images,
        )))
    }),
    Rule::new("restore", "configuration", unconfirmed_restore),
    Rule::new("fault", "node", outages),
    Rule::new("disk_cache", "node", |facts| {
        Ok(facts.observed.disk_cache.clone())
    }),
    Rule::new("torn_write", "node", torn_writes),
    Rule::new("full_registry", "node", |facts| {
        Ok(Vec::from_iter(facts.app.full_registry_finding()))
    }),
    Rule::new("refused_uploads", "node", |facts| {
        let stores = facts.app.stores.by_name.values();
        let found = stores.filter_map(|named| service::server_refusal(facts.app, named));
        Ok(found.collect())
    })
    .under("stores"),
    Rule::new("space", "node", low_space::findings).under("space"),
    Rule::new("server_errors", "node", server_errors),
    Rule::new("cluster", "cluster", cluster).under("cluster"),
    Rule::new("lost_changes", "registry", lost_changes).summary(),
    Rule::new("copies", "copies", images_lacking_copies).summary(),
    Rule::new("defects", "audit", defects).summary(),
    Rule::new("worker", "workers", workers),
    Rule::new("failed_import", "workers", failed_imports_of_images).caused_by_tenants(),
    Rule::new("pin", "cache", |facts| {
        Ok(prefetcher::diagnose_pins(facts.app))
    }),
    Rule::new("backup", "snapshots", backup).private(),
    Rule::new("notifications", "notifications", |facts| {
        Ok(notifier::diagnose_delivery(facts.app))
    })
    .under("notifications"),
    Rule::new("destination", "notifications", destinations).private(),
    Rule::new("catalog", "catalog", |facts| {
        Ok(catalog::diagnose(&facts.app.registry)?)
    })
    .private(),
];

fn advice(facts: &Facts<'_>) -> Outcome {
    let mut problems = facts.app.config.warnings();
    problems.extend(facts.app.policy.warnings());
    if let Some(mut problem) = reaper::unknown_retention_warning(facts.app) {
        if !facts.may_name_images {
            let message = "has no period, so nodes never remove the data of images in pending_delete; see \
                `glimpse doctor configuration`";
            message.clone_into(&mut problem.message);
        }
        problems.push(problem);
    }
    Ok(problems.into_iter().map(Finding::advice).collect())
}

pub(super) fn unapplied_reload(app: &App) -> Vec<Finding> {
    let metrics = app.metrics.group::<AuthMetrics>();
    if metrics.config_stale.get() == 0 && metrics.config_pending_restart.get() == 0 {
        return Vec::new();
    }
    let message = "has not applied all of its last reload";
    vec![Finding::new("this node", message, "run `glimpse reload` to see why").warning()]
}

/// Warns until an operator confirms that a restored cluster replaces the original, or that writes were lost.
fn unconfirmed_restore(facts: &Facts<'_>) -> Outcome {
    let mut found = Vec::from_iter(facts.app.lost_writes_finding());
    if facts.app.registry.has_note(UNCONFIRMED)? {
        let remedy = "confirm the restore, unless this is a drill";
        found.push(Finding::new("restore", UNCONFIRMED_REASON, remedy).warning());
    }
    Ok(found)
}

/// Reports each fault of this node, and each external service or store that is unavailable.
fn outages(facts: &Facts<'_>) -> Outcome {
    let app = facts.app;
    let clients = crate::logins::keystone_clients(app);
    let mut problems = Vec::from_iter(
        clients
            .iter()
            .filter_map(|(_, client)| client.last_failure()),
    );
    problems.extend(
        app.stores
            .failing()
            .map(|cause| Problem::new("stores", cause)),
    );

    for fault in app.faults().list() {
        if problems
            .iter()
            .all(|problem| problem.message != fault.cause)
        {
            problems.push(fault.into());
        }
    }

    // A fault that makes the node not ready has been reported as such.
    let reasons = &facts.observed.not_ready;
    problems.retain(|problem| {
        reasons
            .iter()
            .all(|reason| reason.message != problem.message)
    });
    Ok(Vec::from_iter(problems.into_iter().map(|problem| {
        Finding::for_setting(problem, FAULT_REMEDY)
    })))
}

/// Reports each incomplete or damaged write that was found at the end of the Raft log, and saved.
fn torn_writes(facts: &Facts<'_>) -> Outcome {
    let finding = |path: PathBuf| {
        let message = format!(
            "the log ended with a torn or damaged write, saved as {}. After a power cut this is normal; otherwise an \
             acknowledged write may be lost. Quarantined objects and deleted images are kept until that file is \
             removed",
            path.display()
        );
        let remedy = "check the latest changes, and run `glimpse doctor orphans` once no image is `saving`; then \
            remove that file";
        Finding::new("node.data_dir", message, remedy)
    };
    // A directory that cannot be read makes the node not ready.
    let paths = facts.app.torn_writes().unwrap_or_default();
    Ok(paths.into_iter().map(finding).collect())
}

/// This is only a warning, because a busy node answers 503 on purpose, and the cause may have ended.
fn server_errors(facts: &Facts<'_>) -> Outcome {
    let (requests, errors) = facts.observed.requests_and_errors;
    if !facts.observed.has_new_errors || errors * 100 <= requests * MAX_ERROR_PERCENT {
        return Ok(Vec::new());
    }
    let message = format!("{errors} of {requests} recent requests got a 5xx status");
    Ok(vec![
        Finding::new("api", message, "see this node's log").warning(),
    ])
}

fn cluster(facts: &Facts<'_>) -> Outcome {
    let cluster = facts.app.cluster.iter();
    Ok(cluster
        .flat_map(|cluster| cluster.findings(&facts.app.registry))
        .collect())
}

fn lost_changes(facts: &Facts<'_>) -> Outcome {
    if lost_changes::list(&facts.app.registry.read_local(), 1)?.is_empty() {
        return Ok(Vec::new());
    }
    let message = "the database has lost changes to images";
    Ok(vec![Finding::new(
        "restore",
        message,
        "see `glimpse doctor registry`",
    )])
}

fn images_lacking_copies(facts: &Facts<'_>) -> Outcome {
    let metrics = facts.app.metrics.group::<WorkerMetrics>();
    let mut counts = vec![
        ("stores", "images that are lost", metrics.images_lost.get()),
        (
            "stores",
            "images that cannot be downloaded now",
            metrics.images_unavailable.get(),
        ),
    ];
    if facts.app.cluster.is_some() {
        counts.push((
            "cluster",
            "images with too few reachable copies",
            metrics.images_short_reachable.get(),
        ));
    }

    counts.retain(|(.., count)| *count > 0);
    let finding = |(subject, what, count): (&str, &str, i64)| {
        Finding::new(
            subject,
            format!("{what}: {count}"),
            "see `glimpse doctor copies`",
        )
    };
    Ok(counts.into_iter().map(finding).collect())
}

fn defects(facts: &Facts<'_>) -> Outcome {
    let defects = reported_defects(&facts.app.registry)?;
    let count = defects.len();
    if count == 0 {
        return Ok(Vec::new());
    }

    let message = format!("stored copies that are damaged or unreadable: {count}");
    let remedy = "see `glimpse doctor audit objects`";
    let mut found = vec![Finding::new("stores", message, remedy)];
    if facts.may_name_images {
        let named = defects.into_iter().take(MAX_NAMED_DEFECTS);
        found.extend(named.map(|defect| defect.finding));
    }
    Ok(found)
}

/// Reports workers that are paused, in a dry run or failing, or that have quarantined items or findings.
fn workers(facts: &Facts<'_>) -> Outcome {
    let registry = &facts.app.registry;
    let mut found = Vec::new();
    for worker in &facts.observed.workers {
        let (name, status) = (worker.name, worker.status());
        let subject = match &worker.store {
            Some(destination) if name == notifier::NAME => {
                format!("worker {name} of destination {destination}")
            }
            Some(store) => format!("worker {name} of store {store}"),
            None => format!("worker {name}"),
        };
        let show = format!("glimpse worker show {name}");

        if notes::is_paused(registry, name) {
            found.push(Finding::new(
                &subject,
                "is paused",
                format!("glimpse worker resume {name}"),
            ));
        }
        if notes::settings(registry, name).dry_run {
            let remedy = format!("glimpse worker set {name} dry_run=");
            found.push(Finding::new(
                &subject,
                "is in a dry run and changes nothing",
                remedy,
            ));
        }
        if let (times @ 1.., Some(error)) = (status.failures_in_a_row, status.last_error) {
            let mut message = format!("has failed {times} times in a row");
            if facts.may_name_images {
                message = format!("{message}: {error}");
            }
            found.push(Finding::new(
                &subject,
                message,
                "the worker retries automatically",
            ));
        }
        if let count @ 1.. = status.report.quarantined {
            found.push(Finding::new(
                &subject,
                format!("has {count} items in quarantine"),
                show,
            ));
        } else if let count @ 1.. = status.report.findings.len() {
            let plural = if count == 1 { "" } else { "s" };
            found.push(
                Finding::new(&subject, format!("has {count} finding{plural}"), show).warning(),
            );
        }
    }
    Ok(found)
}

fn failed_imports_of_images(facts: &Facts<'_>) -> Outcome {
    Ok(failed_imports(&facts.app.registry.read_local())?)
}

fn backup(facts: &Facts<'_>) -> Outcome {
    Ok(snapshotter::diagnose_snapshots(
        facts.app,
        &facts.observed.workers,
    ))
}

fn destinations(facts: &Facts<'_>) -> Outcome {
    Ok(notifier::diagnose_destinations(
        facts.app,
        &facts.observed.workers,
    ))
}

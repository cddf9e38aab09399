//! The `/doctor` endpoints. `GET /doctor` lists the checks, and `POST /doctor/{check}` runs one.
//!
//! A check reports current problems and their remedies, and changes nothing. It is cancelled when the client
//! disconnects.

mod clones;
mod coverage;
mod raw_copies;
mod sizes;
mod whole_downloads;

use std::sync::Arc;

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use futures_util::future::BoxFuture;
use glimpse_auth::metrics::AuthMetrics;
use glimpse_base::ImageId;
use glimpse_cluster::{WRITES_LOST, WRITES_LOST_REMEDY};
use glimpse_config::Problem;
use glimpse_http::admin::{
    doctor::{ADVICE, CheckReport},
    error_response, json,
};
use glimpse_protocol::reports::operations::NamedFinding;
use glimpse_registry::{View, lost_changes};
use glimpse_workers::{
    Finding, Report, StepError, Worker as _,
    framework::notes,
    purger::Purger,
    raw_copier::RawCopier,
    store_auditor::{StoreAuditor, reported_defects},
    updater::Updater,
};
use http::StatusCode;
use tokio::sync::Semaphore;

use super::{
    Admin, NO_LEADER, REMOVED, holds, service_unavailable_response, workers::is_local_request,
};
use crate::{app::App, readiness::Found};

pub(super) const FAULT_REMEDY: &str = "see \"GlimpseNodeFault\" in docs/runbooks.md";

type CheckResult = Result<Vec<Finding>, StepError>;
type CheckFn = fn(&Admin) -> BoxFuture<'_, CheckResult>;

struct Check {
    name: &'static str,
    run: CheckFn,
    /// Replaces `run` if the request asks for uncertain findings too.
    run_with_uncertain: Option<CheckFn>,
    /// Whether the findings are warnings, which do not fail the check.
    only_warns: bool,
    /// Returns whether a full run on this node includes the check.
    is_listed: fn(&App) -> bool,
}

impl Check {
    const fn new(name: &'static str, run: CheckFn) -> Self {
        Self {
            name,
            run,
            run_with_uncertain: None,
            only_warns: false,
            is_listed: |_| true,
        }
    }
}

/// All checks. Worker-specific checks are implemented in the worker's own module.
const CHECKS: &[Check] = &[
    Check::new(ADVICE, |admin| {
        Box::pin(async { Ok(diagnose_configuration(admin).await) })
    }),
    Check::new("node", |admin| Box::pin(diagnose_node_health(admin))),
    Check::new("cluster", |admin| {
        Box::pin(async { Ok(super::cluster::diagnose_cluster(&admin.app).await) })
    }),
    Check::new("workers", |admin| {
        Box::pin(async {
            let mut found = diagnose_worker_states(admin);
            found.extend(glimpse_workers::diagnose_unattended_work(&admin.app)?);
            Ok(found)
        })
    }),
    Check::new("sites", |admin| {
        Box::pin(glimpse_workers::site_replicator::diagnose_sites(&admin.app))
    }),
    Check::new("cache", |admin| {
        Box::pin(async { Ok(glimpse_workers::prefetcher::diagnose_pins(&admin.app)) })
    }),
    Check::new("registry", |admin| {
        Box::pin(diagnose_registry_and_schema(admin))
    }),
    Check::new("audit", |admin| {
        Box::pin(async {
            let mut found = collect_named_workers_findings(admin, &[StoreAuditor::NAME]);
            let reported = reported_defects(&admin.app.registry)?.into_iter();
            found.extend(reported.filter(|it| !it.is_own).map(|it| it.finding));
            Ok(found)
        })
    }),
    Check::new("upkeep", |admin| {
        Box::pin(async {
            Ok(collect_named_workers_findings(
                admin,
                &[Updater::NAME, Purger::NAME],
            ))
        })
    }),
    Check::new("snapshots", |admin| {
        let found = glimpse_workers::snapshotter::diagnose_snapshots(&admin.app, &admin.workers);
        Box::pin(async { Ok(found) })
    }),
    Check::new("notifications", |admin| {
        let found = glimpse_workers::notifier::diagnose_notifications(&admin.app, &admin.workers);
        Box::pin(async { Ok(found) })
    }),
    Check::new("catalog", |admin| {
        let found = super::catalog::diagnose(&admin.app.registry).map_err(StepError::from);
        Box::pin(async { found })
    }),
    Check {
        only_warns: true,
        run_with_uncertain: Some(|admin| {
            Box::pin(async { Ok(sizes::diagnose(&admin.app.registry, true).await?) })
        }),
        ..Check::new("sizes", |admin| {
            Box::pin(async { Ok(sizes::diagnose(&admin.app.registry, false).await?) })
        })
    },
    Check {
        only_warns: true,
        is_listed: clones::applies_to,
        ..Check::new("clones", |admin| {
            Box::pin(async {
                let mut found = collect_named_workers_findings(admin, &[RawCopier::NAME]);
                found.extend(clones::diagnose(&admin.app)?);
                Ok(found)
            })
        })
    },
    Check::new("objects", |admin| {
        Box::pin(glimpse_workers::store_auditor::diagnose_copies(&admin.app))
    }),
    Check::new("copies", |admin| {
        Box::pin(glimpse_workers::replicator::diagnose_placement(&admin.app))
    }),
    Check::new("orphans", |admin| {
        Box::pin(glimpse_workers::reaper::diagnose_stores(&admin.app))
    }),
];

/// Creates the semaphore that limits concurrent checks, which may read entire stores. It has enough permits for one
/// full `glimpse doctor` run plus one that was just aborted.
pub(crate) fn new_doctor_semaphore() -> Semaphore {
    Semaphore::new(2 * CHECKS.len())
}

pub(super) async fn list_doctor_checks(State(admin): State<Arc<Admin>>) -> Response {
    let listed = CHECKS.iter().filter(|check| (check.is_listed)(&admin.app));
    let names = Vec::from_iter(listed.map(|check| check.name));
    json(StatusCode::OK, &names)
}

pub(super) async fn run_doctor_check(
    State(admin): State<Arc<Admin>>,
    Path(name): Path<String>,
    request: Request,
) -> Response {
    if !is_local_request(&admin, &request) {
        let message =
            "checks can be run only from the node's own machine; run `glimpse doctor` there";
        return error_response(StatusCode::FORBIDDEN, message);
    }
    let Some(check) = CHECKS.iter().find(|check| check.name == name) else {
        return error_response(StatusCode::NOT_FOUND, "there is no such check");
    };
    let Ok(_permit) = admin.examining.try_acquire() else {
        return service_unavailable_response("too many checks are running");
    };
    let run = match (check.run_with_uncertain, request.uri().query()) {
        (Some(run), Some("uncertain")) => run,
        _ => check.run,
    };
    match admin.stopping.run_until_cancelled(run(&admin)).await {
        Some(Ok(findings)) => {
            let body = build_doctor_report(&admin, check, findings);
            json(StatusCode::OK, &body)
        }
        Some(Err(error)) => service_unavailable_response(error),
        None => service_unavailable_response("the node is stopping"),
    }
}

/// Completes the findings of a check with what it could not examine, and with the names of images.
fn build_doctor_report(
    admin: &Admin,
    check: &Check,
    found: Vec<Finding>,
) -> CheckReport<NamedFinding> {
    let mut findings = coverage::unavailable_store_findings(admin, check.name);
    findings.extend(found);
    let mut kind = if check.only_warns { ADVICE } else { check.name };
    if findings.is_empty() {
        kind = ADVICE;
        findings = coverage::incomplete_check_warnings(admin, check.name);
    }
    let mut named = Vec::from_iter(findings.into_iter().map(NamedFinding::from));
    let view = admin.app.registry.read_local();
    for entry in named.iter_mut().take(Report::MOST_FINDINGS) {
        let subject = annotate_image_ids_with_names(&view, &entry.subject);
        entry.named_subject = (subject != entry.subject).then_some(subject);
        entry.wrong = annotate_image_ids_with_names(&view, &entry.wrong);
    }
    CheckReport::new(kind, named, Report::MOST_FINDINGS)
}

/// Adds the image's name after each word of `text` that is the ID of an image with a name.
fn annotate_image_ids_with_names(view: &View, text: &str) -> String {
    let with_name = |word: &str| {
        let id = word.trim_end_matches([',', ';', ':', '.']);
        let image = view.image(id.parse::<ImageId>().ok()?).ok()??;
        let name = image.attributes.name.as_deref()?;
        Some(format!("{id} (\"{name}\"){}", &word[id.len()..]))
    };
    let words = text
        .split(' ')
        .map(|word| with_name(word).unwrap_or_else(|| word.to_owned()));
    Vec::from_iter(words).join(" ")
}

fn add_problems_as_findings(
    found: &mut Vec<Finding>,
    problems: impl IntoIterator<Item = Problem>,
    remedy: &str,
) {
    for problem in problems {
        found.push(Finding::new(problem.key, problem.message, remedy));
    }
}

async fn diagnose_configuration(admin: &Admin) -> Vec<Finding> {
    let mut found = Vec::new();
    let remedy = "change the setting, unless it is intentional";
    add_problems_as_findings(&mut found, admin.app.advice(true), remedy);
    let remedy = "wait until the hosts have released their holds, or run `glimpse hold end IMAGE`";
    add_problems_as_findings(
        &mut found,
        holds::held_images_warning(&admin.app, true),
        remedy,
    );
    let remedy = "confirm the restore, unless this is a drill";
    add_problems_as_findings(&mut found, admin.app.unconfirmed_restore_warning(), remedy);
    let remedy = "follow \"Recover lost writes\" in docs/cluster.md";
    add_problems_as_findings(&mut found, admin.app.lost_writes_warning(), remedy);
    let markers = super::marker_files::warnings(&admin.app).await;
    let remedy = "the load balancer sends no requests to this node until you change that";
    add_problems_as_findings(&mut found, markers, remedy);

    let metrics = admin.app.metrics.group::<AuthMetrics>();
    if metrics.config_stale.get() > 0 || metrics.config_pending_restart.get() > 0 {
        let problem = "has not applied all of its last reload";
        let remedy = "run `glimpse reload` to see why";
        found.push(Finding::new("this node", problem, remedy));
    }
    found
}

/// Reports why the node is not ready, and which of its disks, stores and external services are unavailable.
async fn diagnose_node_health(admin: &Admin) -> CheckResult {
    crate::logins::check(&admin.app).await;
    let Found { reasons, warnings } = admin.disks.check_directories().await;
    let not_ready = |why: String| {
        let remedy = if why.contains(WRITES_LOST) {
            WRITES_LOST_REMEDY
        } else if why.starts_with(NO_LEADER) {
            "a leader needs a quorum: start the stopped voters and check that they can reach each other; if they are \
             lost, see docs/backup.md"
        } else if why == REMOVED && admin.app.config.registry.is_database() {
            "if another node has taken its name, stop that node and restart this one. Otherwise stop this node; to add it \
             again, move its data directory away, put back any store directory that is inside it, and start the node"
        } else {
            "send no requests to this node until that is fixed"
        };
        Finding::new("this node", why, remedy)
    };
    let mut found = Vec::from_iter(admin.not_ready_reasons(reasons).into_iter().map(not_ready));
    let remedy = "repair that disk, and restart the node";
    add_problems_as_findings(&mut found, admin.disk_cache_problems(warnings), remedy);
    let remedy = "check the latest changes, and run `glimpse doctor orphans` once no image is `saving`; then remove that file";
    add_problems_as_findings(&mut found, admin.app.torn_write_warnings(), remedy);
    let remedy = "see \"A full disk\" in docs/reference/sizing.md";
    add_problems_as_findings(&mut found, admin.app.full_registry_warning(), remedy);

    let mut outages = admin.app.outages();
    outages.retain(|outage| !found.iter().any(|it| it.wrong.contains(&outage.message)));
    add_problems_as_findings(&mut found, outages, FAULT_REMEDY);
    Ok(found)
}

/// Runs the registry auditor's check. With a database backend, also lists the changes that it has lost, and checks that
/// the schema is still one that a node can start on.
async fn diagnose_registry_and_schema(admin: &Admin) -> CheckResult {
    let mut found = glimpse_workers::registry_auditor::diagnose_registry(&admin.app).await?;
    let lost = lost_changes::list(&admin.app.registry.read_local(), usize::MAX)?;
    for (id, loss) in lost {
        let remedy = "repeat the lost changes, and run `glimpse doctor orphans` on each node to recover the data; it is \
            kept until you run `glimpse restore --confirm`";
        let problem = format!("the database went back in time, and the image {loss}");
        found.push(Finding::new(format!("image {id}"), problem, remedy));
    }
    if let Ok(Some(database)) = glimpse_glance::database::configured(&admin.app.config.registry) {
        // The future is not `Send`, so it runs on a blocking thread.
        let runtime = tokio::runtime::Handle::current();
        let identify = move || runtime.block_on(glimpse_sql::identify(&database));
        match glimpse_base::concurrency::spawn_blocking(identify).await {
            Ok(Err(glimpse_sql::Error::Schema(problem))) => {
                let remedy = "fix the schema; no node can start on this database until then";
                found.push(Finding::new("the database", problem, remedy));
            }
            Ok(Err(error)) => {
                let problem = format!("its schema was not checked: {error}");
                let remedy = "make it accept new connections";
                found.push(Finding::new("the database", problem, remedy));
            }
            Ok(Ok(_)) | Err(_) => {}
        }
    }
    Ok(found)
}

/// Reports what the named workers have found, or have so far failed to process.
fn collect_named_workers_findings(admin: &Admin, names: &[&str]) -> Vec<Finding> {
    let workers = admin
        .workers
        .iter()
        .filter(|worker| names.contains(&worker.name));
    workers.flat_map(|it| it.status().report.findings).collect()
}

/// Reports workers that are paused, in dry-run mode or failing, or that have quarantined items.
fn diagnose_worker_states(admin: &Admin) -> Vec<Finding> {
    let registry = &admin.app.registry;
    let mut found = Vec::new();
    for worker in &admin.workers {
        let (name, status) = (worker.name, worker.status());
        let subject = match &worker.store {
            Some(destination) if name == glimpse_workers::notifier::NAME => {
                format!("worker {name} of destination {destination}")
            }
            Some(store) => format!("worker {name} of store {store}"),
            None => format!("worker {name}"),
        };
        let mut report =
            |problem: String, remedy: String| found.push(Finding::new(&subject, problem, remedy));
        if notes::is_paused(registry, name) {
            report("is paused".into(), format!("glimpse worker resume {name}"));
        }
        if notes::settings(registry, name).dry_run {
            let remedy = format!("glimpse worker set {name} dry_run=");
            report("is in a dry run and changes nothing".into(), remedy);
        }
        if let (times @ 1.., Some(error)) = (status.failures_in_a_row, status.last_error) {
            let problem = format!("has failed {times} times in a row: {error}");
            report(problem, "the worker retries automatically".into());
        }
        if let count @ 1.. = status.report.quarantined {
            let problem = format!("has {count} items in quarantine");
            report(problem, format!("glimpse worker show {name}"));
        }
    }
    found
}

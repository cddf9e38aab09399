//! The `/doctor` endpoints. `GET /doctor` lists the checks, and `POST /doctor/{check}` runs one.
//!
//! A check reports its part of the list in `findings`, and what it finds by slower means. It changes nothing, and is
//! cancelled when the client disconnects.

mod clones;
mod coverage;
mod raw_copies;
mod sizes;
mod whole_downloads;

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_base::{Finding, ImageId};
use glimpse_data::records::kind::find_undecodable;
use glimpse_http::admin::{error_response, json};
use glimpse_protocol::reports::listener::CheckResult;
use glimpse_registry::{View, lost_changes};
use glimpse_workers::{
    Report, Worker as _,
    purger::Purger,
    raw_copier::RawCopier,
    records::all_kinds,
    store_auditor::{StoreAuditor, reported_defects},
    updater::Updater,
};
use http::StatusCode;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    Admin,
    findings::{self, Outcome, unfinished_check},
    service_unavailable_response, usage,
    workers::is_local_request,
};
use crate::app::App;

/// After this time the check `node` uses the last measurement of free space, so that a hung disk cannot hold it up.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

type CheckFn = fn(&Admin) -> BoxFuture<'_, Outcome>;

struct Check {
    name: &'static str,
    /// The slow part. It runs first, so that it can renew what the rules read.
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

    /// Creates a check that has no slow part.
    const fn of_rules(name: &'static str) -> Self {
        Self::new(name, |_| Box::pin(async { Ok(Vec::new()) }))
    }
}

/// All checks. Worker-specific checks are implemented in the worker's own module.
const CHECKS: &[Check] = &[
    Check::of_rules("configuration"),
    Check::new("node", |admin| Box::pin(measure_node(admin))),
    Check::new("cluster", |admin| Box::pin(ask_peers(admin))),
    Check::new("workers", |admin| {
        Box::pin(async { Ok(glimpse_workers::diagnose_unattended_work(&admin.app)?) })
    }),
    Check::new("sites", |admin| {
        Box::pin(glimpse_workers::site_replicator::diagnose_sites(&admin.app))
    }),
    Check::of_rules("cache"),
    Check::new("registry", |admin| {
        Box::pin(diagnose_registry_and_schema(admin))
    }),
    Check::new("audit", |admin| {
        Box::pin(async {
            let mut found = collect_named_workers_findings(admin, &[StoreAuditor::NAME]);
            let reported = reported_defects(&admin.app.registry)?.into_iter();
            found.extend(
                reported
                    .filter(|report| !report.is_own)
                    .map(|report| report.finding),
            );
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
    Check::of_rules("snapshots"),
    Check::of_rules("notifications"),
    Check::of_rules("catalog"),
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
    let running = run_check(&admin, check, run);
    match admin.stopping.run_until_cancelled(running).await {
        Some(Ok(findings)) => {
            let mut result = CheckResult::new(check.name, findings, Report::MOST_FINDINGS);
            name_images(&admin.app.registry.read_local(), &mut result.findings);
            json(StatusCode::OK, &result)
        }
        Some(Err(error)) => service_unavailable_response(error),
        None => service_unavailable_response("the node is stopping"),
    }
}

/// Returns the findings of a check, including what it could not examine.
async fn run_check(admin: &Admin, check: &Check, run: CheckFn) -> Outcome {
    let slow_part = async {
        let found = run(admin).await?.into_iter();
        Ok(found
            .map(|finding| {
                if check.only_warns {
                    finding.warning()
                } else {
                    finding
                }
            })
            .collect())
    };
    let slow_findings = contain_panic(check.name, slow_part).await?;

    let mut found = coverage::unavailable_store_findings(admin, check.name);
    let listed = findings::list(admin, findings::Scope::Check(check.name), true)
        .await
        .into_iter();
    found.extend(
        listed
            .filter(|entry| !entry.is_summary)
            .map(|entry| entry.finding),
    );
    found.extend(slow_findings);
    if found.is_empty() {
        let unknown = coverage::incomplete_check_warnings(admin, check.name);
        found.extend(unknown.into_iter().map(Finding::warning));
    }
    Ok(found)
}

async fn contain_panic(name: &str, check: impl Future<Output = Outcome>) -> Outcome {
    let outcome = AssertUnwindSafe(check).catch_unwind().await;
    outcome.unwrap_or_else(|_| Ok(vec![unfinished_check(name, "it panicked")]))
}

/// Adds the names of the images that the findings mention.
pub(super) fn name_images(view: &View, findings: &mut [Finding]) {
    for finding in findings {
        let subject = annotate_image_ids_with_names(view, &finding.subject);
        finding.named_subject = (subject != finding.subject).then_some(subject);
        finding.message = annotate_image_ids_with_names(view, &finding.message);
    }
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

/// Tries the logins and measures the free space, so that the rules judge the present state.
async fn measure_node(admin: &Admin) -> Outcome {
    let measuring = timeout(MEASURE_TIMEOUT, usage::measure(&admin.app));
    match tokio::join!(crate::logins::check(&admin.app), measuring) {
        ((), Ok(Err(error))) => Ok(vec![unfinished_check("space", error)]),
        ((), Ok(Ok(_)) | Err(_)) => Ok(Vec::new()),
    }
}

/// Probes the peers for the rules, and asks them about their edges.
async fn ask_peers(admin: &Admin) -> Outcome {
    let probing = async {
        if let Some(cluster) = &admin.app.cluster {
            cluster.probe_peers().await;
        }
    };
    let ((), edges) = tokio::join!(probing, glimpse_data::edges::findings(&admin.app));
    Ok(edges)
}

/// Runs the registry auditor's check. With a database backend, also lists the changes that it has lost, and checks that
/// the schema is still one that a node can start on.
async fn diagnose_registry_and_schema(admin: &Admin) -> Outcome {
    let mut found = glimpse_workers::registry_auditor::diagnose_registry(&admin.app).await?;
    let view = admin.app.registry.read_local();
    let search = move || find_undecodable(&view, &all_kinds());
    match glimpse_base::concurrency::spawn_blocking(search).await {
        Ok(undecodable) => found.extend(undecodable?),
        Err(error) => found.push(unfinished_check("registry", error)),
    }

    let lost = lost_changes::list(&admin.app.registry.read_local(), usize::MAX)?;
    for (id, loss) in lost {
        let remedy = "repeat the lost changes, and run `glimpse doctor orphans` on each node to recover the data; it is \
            kept until you run `glimpse restore --confirm`";
        let problem = format!("the database went back in time, and the image {loss}");
        found.push(Finding {
            image: id.parse().ok(),
            ..Finding::new(format!("image {id}"), problem, remedy)
        });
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
            Ok(Ok(_)) => {}
            Err(error) => found.push(unfinished_check("registry", error)),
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
    workers
        .flat_map(|worker| worker.status().report.findings)
        .collect()
}

#[cfg(test)]
pub(super) fn has_check(name: &str) -> bool {
    CHECKS.iter().any(|check| check.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn check_that_panics_fails() {
        let found = contain_panic("registry", async { panic!("a bug") })
            .await
            .unwrap();
        let result = CheckResult::new("registry", found, 1);
        assert!(!result.well);
        assert_eq!(result.findings[0].code, "unfinished_check");
    }
}

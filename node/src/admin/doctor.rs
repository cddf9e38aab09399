//! The `/doctor` endpoints. `GET /doctor` lists the checks, and `POST /doctor/{check}` runs one.
//!
//! A check reports current problems and their remedies, and changes nothing. It is cancelled when the client
//! disconnects.

use std::sync::Arc;

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use futures_util::future::BoxFuture;
use glimpse_config::Problem;
use glimpse_http::admin::{json as answer, refusal};
use glimpse_workers::{
    Finding, Report, StepError, Worker as _, framework::notes, purger::Purger,
    store_auditor::StoreAuditor, updater::Updater,
};
use http::StatusCode;
use serde_json::json;
use tokio::sync::Semaphore;

use super::{Admin, workers::is_operator};
use crate::readiness::Found;

type Examined = Result<Vec<Finding>, StepError>;
type Examine = fn(&Admin) -> BoxFuture<'_, Examined>;

/// The name of the advisory check. Its findings do not mark the node as unhealthy.
const ADVICE: &str = "configuration";

/// All checks, by name. Worker-specific checks are implemented in the worker's own module.
const CHECKS: &[(&str, Examine)] = &[
    (ADVICE, |admin| Box::pin(async { Ok(configuration(admin)) })),
    ("node", |admin| Box::pin(node(admin))),
    ("workers", |admin| Box::pin(async { Ok(held_up(admin)) })),
    ("sites", |admin| {
        Box::pin(glimpse_workers::site_replicator::examine(&admin.app))
    }),
    ("cache", |admin| {
        Box::pin(async { Ok(glimpse_workers::prefetcher::examine(&admin.app)) })
    }),
    ("registry", |admin| Box::pin(registry(admin))),
    ("audit", |admin| {
        Box::pin(async { Ok(found_by(admin, &[StoreAuditor::NAME])) })
    }),
    ("upkeep", |admin| Box::pin(async { Ok(upkeep(admin)) })),
    ("objects", |admin| {
        Box::pin(glimpse_workers::store_auditor::examine(&admin.app))
    }),
    ("copies", |admin| {
        Box::pin(glimpse_workers::replicator::examine(&admin.app))
    }),
    ("orphans", |admin| {
        Box::pin(glimpse_workers::reaper::examine(&admin.app))
    }),
];

/// Creates the semaphore that limits concurrent checks, which may read entire stores. It has enough permits for one
/// full `glimpse doctor` run plus one that was just aborted.
pub(crate) fn places() -> Semaphore {
    Semaphore::new(2 * CHECKS.len())
}

pub(super) async fn list() -> Response {
    let names = Vec::from_iter(CHECKS.iter().map(|(name, _)| name));
    answer(StatusCode::OK, &names)
}

pub(super) async fn examine(
    State(admin): State<Arc<Admin>>,
    Path(name): Path<String>,
    request: Request,
) -> Response {
    if !is_operator(&admin, &request) {
        return refusal(
            StatusCode::FORBIDDEN,
            "a node is examined from its own machine only",
        );
    }
    let Some((_, examine)) = CHECKS.iter().find(|(known, _)| *known == name) else {
        return refusal(StatusCode::NOT_FOUND, "there is no such check");
    };
    let Ok(_place) = admin.examining.try_acquire() else {
        return refusal(
            StatusCode::SERVICE_UNAVAILABLE,
            "too many checks are running",
        );
    };
    match admin.stopping.run_until_cancelled(examine(&admin)).await {
        Some(Ok(mut findings)) => {
            let found = findings.len();
            findings.truncate(Report::MOST_FINDINGS);
            let is_well = found == 0 || name == ADVICE;
            let told = json!({"well": is_well, "found": found, "findings": findings});
            answer(StatusCode::OK, &told)
        }
        Some(Err(error)) => refusal(StatusCode::SERVICE_UNAVAILABLE, error),
        None => refusal(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping"),
    }
}

fn told(problems: Vec<Problem>, remedy: &str) -> Vec<Finding> {
    let finding = |problem: Problem| Finding::new(problem.key, problem.message, remedy);
    problems.into_iter().map(finding).collect()
}

fn configuration(admin: &Admin) -> Vec<Finding> {
    told(admin.app.advice(), "change it, unless it is meant")
}

/// Reports why the node is not ready, and which of its disks, stores and external services are unavailable.
async fn node(admin: &Admin) -> Examined {
    let Found { reasons, warnings } = admin.disks.look().await;
    let not_ready = |why| {
        Finding::new(
            "this node",
            why,
            "send it no requests until that is put right",
        )
    };
    let mut found = Vec::from_iter(admin.not_ready(reasons).into_iter().map(not_ready));
    found.extend(told(
        admin.pool_problems(warnings),
        "see to that disk, and restart the node",
    ));
    found.extend(told(
        admin.app.torn_write_warnings(),
        "check the latest changes, and `glimpse doctor orphans` once no image is `saving`; then remove that file",
    ));
    found.extend(told(
        admin.app.outages(),
        "bring it back; work on it waits until then",
    ));
    Ok(found)
}

/// Runs the registry auditor's check. With a database backend, also checks that the schema is still one that a node can
/// start on.
async fn registry(admin: &Admin) -> Examined {
    let mut found = glimpse_workers::registry_auditor::examine(&admin.app).await?;
    if let Ok(Some(database)) = admin.app.config.registry.database() {
        // The future is not `Send`, so it runs on a blocking thread.
        let runtime = tokio::runtime::Handle::current();
        let identify = move || runtime.block_on(glimpse_sql::identify(&database));
        if let Ok(Err(glimpse_sql::Error::Schema(wrong))) =
            tokio::task::spawn_blocking(identify).await
        {
            found.push(Finding::new(
                "the database",
                wrong,
                "no node starts on it until that is put right",
            ));
        }
    }
    Ok(found)
}

/// Reports the records and keys that the updater and the purger have not yet been able to process.
fn upkeep(admin: &Admin) -> Vec<Finding> {
    found_by(admin, &[Updater::NAME, Purger::NAME])
}

fn found_by(admin: &Admin, names: &[&str]) -> Vec<Finding> {
    let those = admin
        .workers
        .iter()
        .filter(|worker| names.contains(&worker.name));
    those.flat_map(|it| it.status().report.findings).collect()
}

/// Reports workers that are paused, in dry-run mode or failing, or that have quarantined items.
fn held_up(admin: &Admin) -> Vec<Finding> {
    let (registry, mut found) = (&admin.app.registry, Vec::new());
    for worker in &admin.workers {
        let (name, status) = (worker.name, worker.status());
        let subject = match &worker.store {
            Some(store) => format!("worker {name} of store {store}"),
            None => format!("worker {name}"),
        };
        let mut tell =
            |wrong: String, remedy: String| found.push(Finding::new(&subject, wrong, remedy));
        if notes::is_paused(registry, name) {
            tell("is paused".into(), format!("glimpse worker resume {name}"));
        }
        if notes::settings(registry, name).dry_run {
            tell(
                "changes nothing: a dry run".into(),
                format!("glimpse worker set {name} dry_run="),
            );
        }
        if let (times @ 1.., Some(error)) = (status.failures_in_a_row, status.last_error) {
            tell(
                format!("has failed {times} times in a row: {error}"),
                "it tries again".into(),
            );
        }
        if let count @ 1.. = status.report.quarantined {
            tell(
                format!("has {count} items in quarantine"),
                format!("glimpse worker show {name}"),
            );
        }
    }
    found
}

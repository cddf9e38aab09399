//! The console's routes that need no token: the node with its members and stores, and the workers.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    response::Response,
};
use glimpse_base::build;
use glimpse_data::copies::roster;
use glimpse_http::admin::{
    blocking,
    console::{cache_summary, has_token},
    json,
};
use glimpse_protocol::reports::operations::WorkerStatus;
use glimpse_workers::{framework::notes, snapshotter, store_auditor::reported_defects};
use http::StatusCode;
use serde_json::{Value, json};

use super::timestamp_to_unix_seconds;
use crate::{
    admin::{Admin, readiness, service, workers},
    app::App,
};

/// `GET /console/api/summary`. Every page asks for it, so it runs no rules, and its status has no warnings. The
/// overview gets those from `/console/api/findings`.
pub(super) async fn show_node_summary(
    State(admin): State<Arc<Admin>>,
    request: Request,
) -> Response {
    let authorized = has_token(&request);
    let (not_ready, _) = readiness::check(&admin).await;
    let not_ready = Vec::from_iter(not_ready.into_iter().map(|finding| finding.message));
    blocking(move || {
        let app = &admin.app;
        let stores = store_statuses_json(app, not_ready.is_empty());
        let mut status = json!(admin.status(not_ready, Vec::new()));
        if let Some(fields) = status.as_object_mut() {
            fields.remove("warnings");
        }

        let body = json!({
            "kind": "node",
            "authorized": authorized,
            "now": timestamp_to_unix_seconds(app.registry.clock()),
            "status": status,
            "cache": cache_summary(&app.cache),
            "members": describe_cluster_members(app),
            "backup": describe_newest_backup(&admin),
            "stores": stores,
            "defective_copies": reported_defects(&app.registry).unwrap_or_default().len(),
        });
        json(StatusCode::OK, &body)
    })
    .await
}

/// `GET /console/api/workers`
pub(super) async fn list_workers(State(admin): State<Arc<Admin>>, request: Request) -> Response {
    let authorized = has_token(&request);
    blocking(move || {
        let all = admin.workers.iter();
        let statuses = all.map(|worker| workers::status::collect(&admin.app.registry, worker));
        let rows = Vec::from_iter(statuses.map(|status| describe_worker(&status, authorized)));
        json(StatusCode::OK, &rows)
    })
    .await
}

/// Describes the newest intact scheduled backup. Returns `None` if this node has no schedule.
fn describe_newest_backup(admin: &Admin) -> Option<Value> {
    let mut workers = admin.workers.iter();
    let status = workers
        .find(|worker| worker.name == snapshotter::NAME)?
        .status();
    let now = admin.app.registry.clock();
    let delay = now.since(status.report.next_pass.unwrap_or(now));
    let problem = if status.failures_in_a_row > 0 {
        Some("failing")
    } else if notes::is_paused(&admin.app.registry, snapshotter::NAME) {
        Some("paused")
    } else {
        (delay > admin.app.config.workers.snapshotter.timeout).then_some("overdue")
    };
    Some(
        json!({"taken_at": status.report.last_pass.map(timestamp_to_unix_seconds), "problem": problem}),
    )
}

/// Errors and findings may name images, so they are shown only with the token.
fn describe_worker(worker: &WorkerStatus, authorized: bool) -> Value {
    let report = &worker.report;
    json!({
        "name": worker.name,
        "description": worker.description,
        "store": worker.store,
        "activity": worker.activity,
        "paused": worker.paused,
        "dry_run": worker.dry_run,
        "failures": worker.failures,
        "last_error": if authorized { worker.last_error.as_ref() } else { None },
        "done": worker.done,
        "finding_count": report.findings.as_ref().map_or(0, Vec::len),
        "report": {
            "last_pass": report.last_pass,
            "found": report.found,
            "healed": report.healed,
            "backlog": report.backlog,
            "findings": if authorized { report.findings.as_ref() } else { None },
        },
    })
}

/// Lists the members by name. The list is empty on a standalone node, or if the registry cannot be read, which the
/// node's status reports.
fn describe_cluster_members(app: &App) -> Vec<Value> {
    let (view, raft) = (app.registry.read_local(), app.registry.status());
    if app.cluster.is_none() {
        return Vec::new();
    }
    let Some(cluster) = view.cluster().ok() else {
        return Vec::new();
    };
    let mut nodes = Vec::from_iter(cluster.live());
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let members = nodes.into_iter().map(|node| {
        let role = match raft
            .members
            .iter()
            .find(|member| member.raft_id == node.raft_id)
        {
            _ if app.config.registry.is_database() => "member",
            _ if raft.leader == node.raft_id => "leader",
            Some(member) if member.votes => "voter",
            Some(_) | None => "learner",
        };
        let heartbeat = roster::read_heartbeat(&view, node.raft_id).unwrap_or_default();
        let (version, commit) = build::split_version_and_commit(&node.version);
        json!({
            "name": node.name,
            "address": node.address,
            "version": version,
            "commit": commit,
            "feature_level": node.features,
            "role": role,
            "zone": heartbeat.zone,
        })
    });
    members.collect()
}

fn store_statuses_json(app: &App, is_ready: bool) -> Vec<Value> {
    let uploads = service::uploads_by_store(app, is_ready);
    let own_faults = app.faults().list();
    let peer_faults = app.cluster.as_ref().map(|cluster| cluster.peer_faults());

    let stores = app.stores.by_name.iter().map(|(name, named)| {
        // A server's fault is recorded a moment after its probe has failed.
        let mut error = named.health.check().err().map(|error| error.to_string());
        if let Some(fault) = own_faults
            .iter()
            .find(|fault| fault.prevents_reads_of(name))
        {
            error = Some(fault.cause.clone());
        }
        let mut faulty_peers = Vec::new();
        for (peer, faults) in peer_faults.iter().flatten() {
            if faults.iter().any(|fault| fault.subject == *name) {
                faulty_peers.push(peer);
            }
        }

        let configured = app.config.stores.iter().find(|store| store.name == *name);
        let (max_reads, reads) = named.reads.usage();
        let operations = named.meter.readings().map(|(operation, reading)| {
            json!({
                "name": operation,
                "calls": reading.calls,
                "failures": reading.failures,
                "bytes": reading.bytes,
                "seconds": reading.time.as_secs_f64(),
            })
        });
        json!({
            "name": name,
            "type": configured.map(|store| &store.kind),
            "description": named.description,
            "default": *name == app.stores.default,
            "writable": named.store.capabilities().writable,
            "error": error,
            "uploads": uploads.get(name),
            "faulty_peers": faulty_peers,
            "reads": reads,
            "max_reads": max_reads,
            "operations": Value::from_iter(operations),
        })
    });
    stores.collect()
}

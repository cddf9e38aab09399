//! The reasons why a node must not receive requests.

use std::time::Duration;

use glimpse_api::metrics::ApiMetrics;
use glimpse_base::{Finding, Severity};
use glimpse_cluster::{membership_controller, remedy_for_refusal};

use super::Admin;

/// How long a node reports itself as not ready after a handler panics. It is long enough to be noticed, but short
/// enough that a request which panics on every node does not take them all out of service permanently.
const NOT_READY_AFTER_PANIC: Duration = Duration::from_secs(60);

const REMEDY: &str = "send no requests to this node until that is fixed";

/// Checks the disks. Returns the findings that make the node not ready, and those about the disk cache, which do not.
pub(super) async fn check(admin: &Admin) -> (Vec<Finding>, Vec<Finding>) {
    let disks = admin.disks.check(&admin.app).await;
    let mut not_ready =
        Vec::from_iter(disks.reasons.into_iter().map(|cause| reason(cause, REMEDY)));
    not_ready.extend(other_reasons(admin));

    let since_start = admin.app.cache.no_pool();
    let since_start =
        since_start.map(|cause| format!("the node started without its disk cache (pool): {cause}"));
    let problems = since_start.into_iter().chain(disks.warnings);
    let remedy = "repair that disk, and restart the node";
    let disk_cache = problems.map(|problem| Finding::new("node.data_dir", problem, remedy));
    (not_ready, disk_cache.collect())
}

fn reason(message: impl Into<String>, remedy: &str) -> Finding {
    Finding {
        severity: Severity::NotReady,
        ..Finding::new("this node", message, remedy)
    }
}

fn other_reasons(admin: &Admin) -> Vec<Finding> {
    let app = &admin.app;
    let mut found = Vec::new();
    if admin.stopping.is_cancelled() || app.data.uploads.incoming.is_shutting_down() {
        found.push(reason("the node is stopping", REMEDY));
    }

    let registry = app.registry.status();
    let cluster = app.cluster.as_ref();
    if let Some(cause) = registry.stopped {
        found.push(reason(format!("the registry has stopped: {cause}"), REMEDY));
    } else if let Some(cause) = registry.away {
        found.push(reason(cause.to_string(), REMEDY));
    } else if registry.leader == 0 {
        found.push(no_leader(
            cluster
                .and_then(|cluster| cluster.last_connect_error())
                .as_deref(),
        ));
    } else if cluster.is_some() {
        // Require a recent successful registry read: a node that cannot keep up with its leader cannot serve reads.
        let max_age = app.config.registry.timeout + membership_controller::FRESHNESS_INTERVAL * 2;
        if app
            .registry
            .last_read()
            .is_none_or(|read| read.elapsed() > max_age)
        {
            found.push(reason(
                "the registry is not responding on this node",
                REMEDY,
            ));
        }
    }

    let own = admin.identity.raft_id;
    if !registry.members.is_empty() && registry.members.iter().all(|member| member.raft_id != own) {
        let remedy = if app.config.registry.is_database() {
            "if another node has taken its name, stop that node and restart this one. Otherwise stop this node; to \
             add it again, move its data directory away, put back any store directory that is inside it, and start the \
             node"
        } else {
            REMEDY
        };
        found.push(reason("this node was removed from its cluster", remedy));
    }
    if let Some(cluster) = cluster
        && let Ok(known) = app.registry.read_local().cluster()
    {
        found.extend(
            cluster
                .joining_problem(&known)
                .map(|problem| reason(problem, REMEDY)),
        );
    }
    if cluster.is_some_and(|cluster| cluster.has_lost_data_dir()) {
        let message = "this node started without images, but nodes of another cluster are trying to reach it: if its \
            disk is not mounted, stop the node and mount it; if its data directory was lost, move the new one away \
            and rejoin (`glimpse cluster join --replace --token TOKEN`)";
        found.push(reason(message, REMEDY));
    }

    // A member with peers compares its login with theirs instead.
    if cluster.is_none_or(|cluster| cluster.others(None).is_empty())
        && let Some(tokens) = app.auth.tokens()
        && let Some(refusal) = tokens.keystone().login_refusal()
    {
        found.push(reason(refusal.message, REMEDY));
    }
    if app
        .metrics
        .group::<ApiMetrics>()
        .has_recent_panic(NOT_READY_AFTER_PANIC)
    {
        found.push(reason(
            "a handler panicked less than a minute ago; see the log",
            REMEDY,
        ));
    }
    found
}

fn no_leader(last_error: Option<&str>) -> Finding {
    let remedy = last_error.and_then(remedy_for_refusal).unwrap_or(
        "a leader needs a quorum: start the stopped voters and check that they can reach each other; if they are lost, \
         see docs/backup.md",
    );
    let last_error = last_error.map_or(String::new(), |cause| format!("; last error: {cause}"));
    reason(format!("the registry has no leader{last_error}"), remedy)
}

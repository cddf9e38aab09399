//! Reports the state of notifications in the metrics, `glimpse status` and `glimpse doctor`. The backlog is read from
//! the registry, so every node reports it, not only the one that publishes.

use std::sync::Arc;

use glimpse_base::metrics::{set_counter, set_gauge};
use glimpse_config::{NotificationsConfig, Problem};
use glimpse_data::services::Services;
use glimpse_http::outbound::{UrlFilter, UrlRejected};
use glimpse_registry::events::DestinationStatus;

use super::NAME;
use crate::{
    Finding, WorkerControl,
    metrics::{DestinationLabel, WorkerMetrics},
};

/// Returns each configured destination's name and its state in the registry. Reads nothing if notifications are off.
fn read_destination_states(services: &Services) -> Vec<(String, Option<DestinationStatus>)> {
    let names = services.config.notifications.destinations();
    if names.is_empty() {
        return Vec::new();
    }
    let queue = services.registry.read_local().event_queue();
    let stored = queue.unwrap_or_default().destinations;
    let with_status = |name: String| {
        let status = stored
            .iter()
            .find(|destination| destination.name == name)
            .cloned();
        (name, status)
    };
    names.into_iter().map(with_status).collect()
}

/// Copies each destination's backlog into the metrics.
pub fn observe_backlog(services: &Services) {
    let metrics = services.metrics.group::<WorkerMetrics>();
    let now = services.registry.clock();
    for (destination, status) in read_destination_states(services) {
        let label = DestinationLabel { destination };
        let (backlog, oldest, dropped) = status.map_or((0, None, 0), |status| {
            (status.backlog, status.oldest, status.dropped)
        });
        let age = now.since(oldest.unwrap_or(now)).as_secs();
        for (family, value) in [
            (&metrics.notifications_backlog, backlog),
            (&metrics.notifications_backlog_age, age),
        ] {
            set_gauge(&family.get_or_create(&label), value);
        }
        set_counter(
            &metrics.notifications_dropped.get_or_create(&label),
            dropped,
        );
        // Create the worker's counters too, so that a rate over them includes the first event.
        drop(metrics.notifications_sent.get_or_create(&label));
        drop(metrics.notifications_oversized.get_or_create(&label));
        drop(metrics.notifications_failures.get_or_create(&label));
    }
}

/// Returns a warning for each webhook that the filter rejects. It needs no running node.
pub fn filter_warnings(config: &NotificationsConfig) -> Vec<Problem> {
    let warning = |found: Finding| {
        Problem::new(
            "notifications",
            format!("{} {}", found.subject, found.message),
        )
    };
    disallowed_webhook_findings(config)
        .into_iter()
        .map(warning)
        .collect()
}

/// Reports the destinations that get no events, or to which this node fails to send. It sends nothing.
pub fn diagnose_destinations(services: &Services, workers: &[Arc<WorkerControl>]) -> Vec<Finding> {
    let mut found = Vec::new();
    for (name, status) in read_destination_states(services) {
        if status.is_none() {
            let remedy = "give all nodes the same [notifications], and restart this one";
            let wrong = "gets no events, because the registry records none for it".to_owned();
            found.push(destination_finding(&name, wrong, remedy));
        }
    }
    for worker in workers.iter().filter(|worker| worker.name == NAME) {
        let status = worker.status();
        if let (times @ 1.., Some(error)) = (status.failures_in_a_row, status.last_error) {
            let name = worker.store.as_deref().unwrap_or_default();
            let wrong = format!("has failed {times} times in a row: {error}");
            found.push(destination_finding(name, wrong, RETRIED));
        }
    }
    found
}

const RETRIED: &str = "make it available again; delivery is retried until the backlog is full";
const NOT_CONFIGURED: &str = "configure it again, or list it in notifications.discard to delete its events; then restart the node";

fn destination_finding(destination: &str, wrong: String, remedy: &str) -> Finding {
    Finding::new(format!("destination {destination}"), wrong, remedy)
}

fn disallowed_webhook_findings(config: &NotificationsConfig) -> Vec<Finding> {
    let mut found = Vec::new();
    for webhook in &config.webhooks {
        if let Err(UrlRejected(rule)) = UrlFilter::new(&config.uri_filter).url(webhook.url.reveal())
        {
            let wrong = format!("has a URL that [notifications.uri_filter] rejects: {rule}");
            let remedy = "allow its host and port there, and restart the node";
            found.push(destination_finding(&webhook.name, wrong, remedy));
        }
    }
    found
}

/// Reports the webhooks that the filter rejects, and the destinations whose oldest event has waited for longer than
/// `notifications.timeout`, whether or not this node's configuration still has them.
pub fn diagnose_delivery(services: &Services) -> Vec<Finding> {
    let mut found = disallowed_webhook_findings(&services.config.notifications);
    let configured = services.config.notifications.destinations();
    let queue = services.registry.read_local().event_queue();
    for status in queue.unwrap_or_default().destinations {
        if let Some(oldest) = status.oldest
            && let age = services.registry.clock().since(oldest)
            && age > services.config.notifications.timeout
        {
            let (state, remedy) = if configured.contains(&status.name) {
                ("is behind", RETRIED)
            } else {
                ("is not configured", NOT_CONFIGURED)
            };
            let wrong = format!(
                "{state}: {} events wait, the oldest for {} s, and {} were dropped so far",
                status.backlog,
                age.as_secs(),
                status.dropped
            );
            found.push(destination_finding(&status.name, wrong, remedy));
        }
    }
    found
}

//! Keeps a node logged in to Keystone, and records a login that fails as a fault. At the start, a member of a
//! cluster also tries the logins of its stores.

use std::{sync::Arc, time::Duration};

use glimpse_auth::{keystone::Keystone, tokens::TokenValidator};
use glimpse_data::stores::health::probe_servers;
use glimpse_http::faults::FaultKind;
use tokio::{sync::Notify, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::app::App;

/// The time between checks. Most of them make no call.
const INTERVAL: Duration = Duration::from_secs(2);

/// The longest that the first check, or asking the peers after a failure, delays the start.
const START_WAIT: Duration = Duration::from_secs(2);

/// Checks the logins until the node stops. Waits briefly for the first result, so that a node with a wrong password
/// does not begin by reporting that it is healthy.
pub(crate) async fn start_watching(app: &Arc<App>, stopping: &CancellationToken) {
    let Some(cluster) = &app.cluster else {
        start_watching_keystone(app, stopping).await;
        return;
    };

    // The probes have their own task, so that the time limit does not cancel a login.
    let probing = glimpse_base::concurrency::spawn(probe_servers(Arc::clone(&app.plane)));
    let (is_checked, _) = tokio::join!(
        start_watching_keystone(app, stopping),
        timeout(START_WAIT, probing)
    );
    if !is_checked {
        // A firewall that drops packets causes no error for a while. The check's result replaces this fault.
        for (section, _) in keystone_clients(app) {
            let cause = "Keystone has not answered the first login yet".to_owned();
            app.faults().set(FaultKind::Login, section, Some(cause));
        }
    }

    // The node is ready until it knows that a peer can log in, and a rolling restart would continue in that time.
    if !app.faults().list().is_empty() {
        let _ = timeout(START_WAIT, cluster.probe_peers()).await;
    }
}

/// Returns false if the first check has not ended in time.
async fn start_watching_keystone(app: &Arc<App>, stopping: &CancellationToken) -> bool {
    if keystone_clients(app).is_empty() {
        return true;
    }
    let checked = Arc::new(Notify::new());
    let watching = watch(Arc::clone(app), Arc::clone(&checked));
    glimpse_base::concurrency::spawn(stopping.clone().run_until_cancelled_owned(watching));
    timeout(START_WAIT, checked.notified()).await.is_ok()
}

async fn watch(app: Arc<App>, checked: Arc<Notify>) {
    loop {
        check(&app).await;
        checked.notify_one();
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Checks each login once, and updates its fault.
pub(crate) async fn check(app: &App) {
    for (section, client) in keystone_clients(app) {
        let limits_client = app.quotas.keystone();
        let reads_limits = limits_client.is_some_and(|other| Arc::ptr_eq(other, &client));
        let cause = client
            .check_login(reads_limits)
            .await
            .map(|failure| failure.message);
        app.faults().set(FaultKind::Login, section, cause);
    }
}

/// Returns the node's Keystone clients, each with the section that configures it.
pub(crate) fn keystone_clients(app: &App) -> Vec<(&'static str, Arc<Keystone>)> {
    let auth = app.auth.tokens().map(TokenValidator::keystone);
    let mut clients = Vec::from_iter(auth.map(|keystone| ("auth.keystone", Arc::clone(keystone))));
    if let Some(limits) = app.quotas.keystone()
        && auth.is_none_or(|auth| !Arc::ptr_eq(auth, limits))
    {
        clients.push(("limits.keystone", Arc::clone(limits)));
    }
    clients
}

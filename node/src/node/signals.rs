//! Runs a node or an edge as a process, and handles the signals that stop it or reload its configuration.

use std::{sync::Arc, time::Duration};

use glimpse_base::telemetry;
use glimpse_config::Config;
use glimpse_http::serve::{RunningUploads, open_files};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    Node,
    error::{RunError, StartError},
};
use crate::{migration, reload, systemd};

/// Serves until SIGTERM or SIGINT. A signal during startup takes effect once startup is complete, and a second signal
/// exits immediately. SIGHUP reloads the configuration.
pub(crate) async fn serve(
    mut config: Config,
    log: Arc<telemetry::FlushGuard>,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let hangup = signal(SignalKind::hangup())?;
    open_files::fit_connection_limits(&mut config);
    systemd::notify_systemd_status("Starting").await;

    let stop = CancellationToken::new();
    let on_signal = stop.clone();
    glimpse_base::concurrency::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if on_signal.is_cancelled() {
                tracing::error!("received a second stop signal; exiting immediately");
                log.flush(Duration::from_secs(1));
                std::process::exit(1);
            }
            systemd::notify_systemd_stopping("Stopping").await;
            on_signal.cancel();
        }
    });

    let drain_timeout = config.limits.drain_timeout;
    if config.edge.is_on() {
        let metrics = crate::admin::metrics::register_all();
        let edge = glimpse_edge::RunningEdge::start(config, metrics, glimpse_nova::cache::open)
            .await
            .map_err(StartError::from);
        let edge = edge.inspect_err(|cause| tracing::error!(%cause, "the edge failed to start"))?;
        let _hangups = spawn_sighup_reload_task(hangup, edge.reloader());
        let _extensions = spawn_stop_extension_task(&stop, edge.uploads(), drain_timeout);
        stop.run_until_cancelled(systemd::notify_systemd_ready("Serving"))
            .await;
        let part = "the cache";
        let stopped = edge.run(stop.cancelled()).await;
        return Ok(stopped.map_err(|cause| RunError::Stop { part, cause })?);
    }

    tokio::select! {
        biased;
        () = migration::import::wait_for_registry_import(&config) => {}
        () = stop.cancelled() => return Ok(()),
    }
    let node = match Node::start_unless_stopped(config, stop.cancelled()).await {
        Err(StartError::Stopped) => return Ok(()),
        started => {
            started.inspect_err(|cause| tracing::error!(%cause, "the node failed to start"))?
        }
    };

    let registry = node.app.registry.clone();
    let until = stop.clone();
    let _reports = AbortOnDropHandle::new(glimpse_base::concurrency::spawn(async move {
        until
            .run_until_cancelled(systemd::report_availability_to_systemd(&registry))
            .await;
    }));
    let _extensions =
        spawn_stop_extension_task(&stop, &node.app.data.uploads.incoming, drain_timeout);
    let app = Arc::clone(&node.app);
    let _hangups = spawn_sighup_reload_task(hangup, move || drop(reload::reload(&app)));
    Ok(node.run(stop.cancelled()).await?)
}

/// After `stop`, asks systemd for the time that uploads need, until the returned handle is dropped.
fn spawn_stop_extension_task(
    stop: &CancellationToken,
    uploads: &RunningUploads,
    drain_timeout: Duration,
) -> AbortOnDropHandle<()> {
    let stop = stop.clone();
    let uploads = uploads.clone();
    AbortOnDropHandle::new(glimpse_base::concurrency::spawn(async move {
        stop.cancelled().await;
        systemd::extend_stop_for_uploads(&uploads, drain_timeout).await;
    }))
}

/// Calls `reload` on a blocking thread after each SIGHUP, until the returned handle is dropped. The reload logs its own
/// result.
fn spawn_sighup_reload_task(
    mut hangup: Signal,
    reload: impl Fn() + Clone + Send + 'static,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(glimpse_base::concurrency::spawn(async move {
        while hangup.recv().await.is_some() {
            drop(glimpse_base::concurrency::spawn_blocking(reload.clone()).await);
        }
    }))
}

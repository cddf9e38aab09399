//! Runs a node until it is told to stop, and then stops its components in the reverse order of their start.

use std::{fmt::Display, sync::Arc, time::Duration};

use glimpse_base::concurrency::BlockingTask;
use glimpse_cluster::membership_controller::FRESHNESS_INTERVAL;
use glimpse_registry::Registry;
use glimpse_replication::Peer;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::{Node, error::RunError};
use crate::app::App;

/// How long a member whose registry has failed still answers probes, so that its peers learn the cause.
const FAULT_REPORT_TIME: Duration = Duration::from_secs(2);

/// The task that saves the cache.
type CacheSave = BlockingTask<Result<(), glimpse_cache::Error>>;

impl Node {
    /// Serves until `shutdown` resolves or the registry fails, and then stops all components in reverse order. A node
    /// that has no substitute goes on serving until its uploads have ended.
    pub(crate) async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        let app = &self.app;
        let serving = async {
            shutdown.await;
            serve_while_alone(app).await
        };
        let (fault, early_save) = tokio::select! {
            early_save = serving => (None, early_save),
            cause = app.registry.faulted() => {
                // No upload can finish without the registry.
                app.data.uploads.incoming.end_wait();
                (Some(cause), None)
            }
        };
        let incoming = &app.data.uploads.incoming;
        match &fault {
            None => tracing::info!(
                seconds = incoming.drain_time(&app.config.limits).as_secs(),
                "stopping: waiting for running transfers to finish (limits.drain_timeout)"
            ),
            Some(cause) => tracing::error!(cause, "stopping: the registry has failed"),
        }
        let stopped = self.stop(early_save).await;
        fault.map_or(stopped, |cause| Err(RunError::Faulted(cause)))
    }

    /// Stops the components in reverse order: new connections, running transfers, workers, the registry and the cache.
    /// Every component is stopped even if another fails, and the first error is returned.
    ///
    /// Transfers get at most `limits.drain_timeout` to finish, or as long as the shutdown still waits for uploads. The
    /// remaining steps share another `limits.drain_timeout`, of which the registry gets at least half.
    async fn stop(self, early_save: Option<CacheSave>) -> Result<(), RunError> {
        let max_wait = self.app.config.limits.drain_timeout;
        let has_failed = self.app.registry.status().stopped.is_some();
        let uploads = &self.app.data.uploads.incoming;
        let drain_deadline = Instant::now() + uploads.drain_time(&self.app.config.limits);
        self.stopping.cancel();
        // Refuse the transfers that are still waiting for their turn, so that they do not prolong the stop.
        self.app.upload_slots.close_queue();
        self.app.download_slots.close_queue();
        // Abort the migration socket's task. It holds a reference to all components, which would keep them open.
        self.socket.abort();
        transfer_leadership(&self.app.registry).await;
        let leaderless = AbortOnDropHandle::new(glimpse_base::concurrency::spawn(
            stop_registry_if_leaderless(self.app.clone()),
        ));

        let mut first_error = None;
        let mut record = |part: &'static str, cause: &dyn Display| {
            tracing::error!(part, %cause, "a component did not stop cleanly");
            let cause = cause.to_string();
            first_error.get_or_insert(RunError::Stop { part, cause });
        };

        // The listener does not wait for the copies that peers send.
        let has_uploads = uploads.count() > 0;
        let (drained, ()) = tokio::join!(
            self.api.drain(drain_deadline),
            uploads.wait_until_finished()
        );
        if let Err(cause) = drained {
            record("the API listener", &cause);
        }
        // This node may have been elected again during a long wait.
        if has_uploads {
            transfer_leadership(&self.app.registry).await;
        }

        let deadline = Instant::now() + max_wait;
        let half = max_wait / 2;
        let workers_deadline = deadline - half;
        let (settled, have_workers_stopped) = tokio::join!(
            self.app.data.uploads.wait_for_uploads(half),
            self.workers.stop_by(workers_deadline)
        );
        if !settled {
            tracing::warn!("some uploads are still being aborted; the reaper will clean them up");
        }

        let registry = self.app.registry.status();
        // Release the workers' leases only if another node could take them and the registry can be written. An
        // aborted worker's request may still take effect in a store, so its lease must expire instead.
        let is_writable = registry.leader != 0 && registry.away.is_none();
        if !self.app.config.is_alone()
            && is_writable
            && have_workers_stopped
            && let Err(late) =
                timeout_at(workers_deadline, glimpse_workers::release_leases(&self.app)).await
        {
            tracing::debug!(%late, "cannot release this node's singleton leases; they will expire");
        }
        drop(leaderless);

        match timeout_at(deadline, self.app.registry.stop()).await {
            Ok(Ok(())) => {}
            Ok(Err(cause)) => record("the registry", &cause),
            Err(late) => record("the registry", &late),
        }

        let checkpoint = async {
            // The second save repeats whatever the first could not write, and reports the failure.
            if let Some(early_save) = early_save {
                drop(early_save.await);
            }
            spawn_cache_save(&self.app).await
        };
        match timeout_at(deadline, checkpoint).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(cause))) => record("the cache", &cause),
            Ok(Err(cause)) => record("the cache", &cause),
            Err(late) => record("the cache", &late),
        }

        if has_failed && self.app.cluster.is_some() {
            tokio::time::sleep(FAULT_REPORT_TIME).await;
        }
        if let Some(admin) = self.admin
            && let Err(cause) = admin.stop().await
        {
            record("the admin listener", &cause);
        }
        drop(self.socket.await);
        tracing::info!("stopped");
        first_error.map_or(Ok(()), Err)
    }
}

/// Begins the shutdown, and waits for the running uploads and copies for as long as the node has no substitute. The
/// listener and the workers go on meanwhile. Returns the save of the cache that has begun with the wait.
async fn serve_while_alone(app: &Arc<App>) -> Option<CacheSave> {
    let uploads = &app.data.uploads.incoming;
    let has_uploads = uploads.begin_shutdown(&app.config);
    app.upload_slots.close_queue();

    // A container runtime may kill the process while it waits for uploads, so save the cache beforehand too.
    let early_save = has_uploads.then(|| spawn_cache_save(app));
    uploads
        .serve_while_alone(&app.config, &app.download_slots, || has_substitute(app))
        .await;
    early_save
}

/// Returns true if another node can take this one's clients.
fn has_substitute(app: &App) -> bool {
    match &app.cluster {
        Some(cluster) => cluster.has_serving_peer(),
        None => {
            app.config.registry.is_database()
                && glimpse_workers::has_other_node_lease(&app.registry)
        }
    }
}

/// Transfers leadership to a reachable voter, if this node is the leader. This runs while requests are still being
/// served, so that none has to wait for an election.
async fn transfer_leadership(registry: &Registry) {
    let election = registry.election();
    let status = registry.status();
    let can_lead = |peer: &Peer| {
        let heard = peer.silent.is_some_and(|silent| silent <= election);
        peer.votes && heard && peer.raft_id != registry.node()
    };
    if status.leads
        && status.members.iter().any(can_lead)
        && !registry.hand_over(None, election).await
    {
        tracing::warn!("no other node took over as leader; the remaining nodes must elect one");
    }
}

/// Saves the usage records and the state of the cache on a blocking thread.
fn spawn_cache_save(app: &Arc<App>) -> CacheSave {
    let app = Arc::clone(app);
    glimpse_base::concurrency::spawn_blocking(move || {
        app.data.last_use.save();
        app.data.cached.save().unwrap_or_else(|cause| {
            tracing::warn!(
                cause,
                "cannot save the cache statistics; the latest counts are lost"
            )
        });
        app.cache.checkpoint()
    })
}

/// During shutdown, stops the registry if there is no sign of a leader for about two election timeouts, or for half of
/// `limits.drain_timeout` while an upload might still finish. Otherwise requests and workers would wait for a leader
/// and time out one after another.
async fn stop_registry_if_leaderless(app: Arc<App>) {
    let config = &app.config;
    let max_wait = || {
        if app.data.uploads.is_busy() || app.data.uploads.incoming.count() > 0 {
            config.limits.drain_timeout / 2
        } else {
            app.registry.election() * 2 + FRESHNESS_INTERVAL
        }
    };
    let mut heard = Instant::now();
    while heard.elapsed() < max_wait() {
        if app.registry.status().leads {
            heard = Instant::now();
        } else if let Some(read) = app.registry.last_read() {
            heard = heard.max(read);
        }
        // An upload that makes progress needs a leader only at its end.
        if let Some(progress) = app.data.uploads.incoming.last_progress() {
            heard = heard.max(progress);
        }
        tokio::time::sleep(config.registry.tick).await;
    }
    tracing::info!("no leader is reachable; aborting requests that wait for the registry");
    // Ignore the result: `Node::stop` stops the registry again and reports any failure.
    drop(app.registry.stop().await);
}

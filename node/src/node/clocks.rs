//! Compares the node's clock with its peers', reports wrong clocks as faults, and saves the trusted time.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::{
    clock::{Clock as _, SystemClock},
    concurrency::{BlockingTask, spawn_blocking},
    timestamp,
};
use glimpse_config::RegistryConfig;
use glimpse_http::faults::FaultKind;
use glimpse_registry::clock::{BackendTime, MAX_SKEW, Reading, TrustedClock};
use indicatif::HumanDuration;
use tokio::time::{sleep, timeout};

use crate::{app::App, node::clock_file};

/// The pause between two comparisons.
const INTERVAL: Duration = Duration::from_secs(2);

/// The pause while writes wait for the first comparison.
const FIRST_INTERVAL: Duration = Duration::from_millis(100);

/// How often an unchanged trusted time is saved. A reboot of a single node delays expiries by up to this much more
/// than its downtime.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// How long a node whose registry could be written waits for a peer's clock before it starts from its own. Without
/// other voters, the peers may all be down.
const WAIT_FOR_VOTERS: Duration = Duration::from_secs(60);
const WAIT_FOR_OTHERS: Duration = Duration::from_secs(3);

/// A slower response says too little about the database server's clock.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

type PeerClocks = BTreeMap<String, Option<Reading>>;

/// Returns the clocks of the peers by name, with `None` for those that do not answer.
pub(crate) async fn read_peer_clocks(app: &App) -> PeerClocks {
    match &app.cluster {
        Some(cluster) => cluster.read_peer_clocks().await,
        None => PeerClocks::new(),
    }
}

/// A reading of the database server's clock.
#[derive(Clone, Copy)]
pub(super) struct ServerClock {
    time: Duration,
    read_at: Instant,
}

impl ServerClock {
    async fn read(registry: &RegistryConfig) -> Option<Self> {
        let database = glimpse_glance::database::configured(registry).ok()??;

        // The query's future is not `Send`, so it needs a thread.
        let runtime = tokio::runtime::Handle::current();
        let reading = spawn_blocking(move || {
            runtime
                .block_on(glimpse_sql::read_server_clock(&database))
                .ok()
                .flatten()
        });
        let time = timeout(SERVER_TIMEOUT, reading).await.ok()?.ok()??;
        Some(Self {
            time,
            read_at: Instant::now(),
        })
    }

    /// Returns a reading only if it disagrees with the system clock. A clock that agrees may be this machine's own, and
    /// could then confirm any jump.
    pub(super) async fn read_if_different(registry: &RegistryConfig) -> Option<Self> {
        let system = SystemClock::default();
        let before = system.wall();
        let server = Self::read(registry).await?;

        // The system clock may have jumped during the query.
        let differs = [before, system.wall()]
            .iter()
            .all(|own| own.abs_diff(server.time) > MAX_SKEW);
        differs.then_some(server)
    }

    /// Returns what the server's clock shows now.
    pub(super) fn now(self) -> Duration {
        self.time.saturating_add(self.read_at.elapsed())
    }
}

/// Keeps the trusted time for as long as the future is polled.
pub(super) async fn run(app: Arc<App>) {
    let Some(clock) = app.registry.trusted_clock() else {
        return;
    };
    let mut server_clock = ServerClock::read_if_different(&app.config.registry).await;
    let mut saved_at: Option<Instant> = None;
    let mut saving: Option<BlockingTask<()>> = None;
    let mut leaderless_at = Instant::now();
    loop {
        // The node may have taken its time from a server whose clock was the wrong one, and is corrected later.
        let own = clock.read();
        let is_skewed = own
            .trusted
            .is_some_and(|time| time.abs_diff(own.system) > MAX_SKEW);
        if is_skewed && server_clock.is_some() {
            server_clock = ServerClock::read(&app.config.registry)
                .await
                .or(server_clock);
        }

        let peers = read_peer_clocks(&app).await;
        let readings = Vec::from_iter(peers.values().flatten().copied());
        let was_set = clock.is_set();
        if !was_set && readings.is_empty() {
            let status = app.registry.status();
            if status.leader == 0 {
                leaderless_at = Instant::now();
            }
            let has_other_voters = !app.config.registry.is_database()
                && status
                    .members
                    .iter()
                    .any(|member| member.votes && member.raft_id != app.registry.node());
            let max_wait = if has_other_voters {
                WAIT_FOR_VOTERS
            } else {
                WAIT_FOR_OTHERS
            };
            if status.leader == 0 || !peers.is_empty() && leaderless_at.elapsed() < max_wait {
                sleep(FIRST_INTERVAL).await;
                continue;
            }
        }

        let before = app.registry.clock();
        let backend = BackendTime::new(app.registry.time(), server_clock.map(ServerClock::now));
        let has_changed = clock.compare_with_backend(&readings, peers.len() + 1, backend);
        if has_changed && was_set {
            let (from, to) = (
                timestamp::text(before),
                timestamp::text(app.registry.clock()),
            );
            tracing::warn!(
                from,
                to,
                "this node's time has followed a change of the clocks"
            );
        }
        report_faults(&app, clock, &peers);

        // Do not wait for the disk, which may hang.
        saved_at = saved_at.filter(|at| !has_changed && at.elapsed() < SAVE_INTERVAL);
        if saved_at.is_none() && saving.as_ref().is_none_or(BlockingTask::is_finished) {
            saving = Some(save(&app, clock));
            saved_at = Some(Instant::now());
        }
        sleep(INTERVAL).await;
    }
}

/// Saves the trusted time. A failure is only logged, because an older file cannot make anything expire early.
pub(crate) fn save(app: &App, clock: &Arc<TrustedClock>) -> BlockingTask<()> {
    let (root, clock) = (app.config.node.data_dir.clone(), Arc::clone(clock));
    spawn_blocking(move || {
        if let Err(error) = clock_file::save(&root, &clock) {
            tracing::warn!(%error, "cannot save this node's time");
        }
    })
}

/// Records or clears the faults of this node's clock, of the peers' clocks and of the registry's time.
pub(crate) fn report_faults(app: &App, clock: &TrustedClock, peers: &PeerClocks) {
    let own = clock.read();
    let Some(now) = own.trusted else {
        return;
    };
    let cause = describe_skew(&app.config.node.name, own.system, now);
    app.faults().set(FaultKind::Clock, "", cause);

    // A peer that has the same trusted time reports its own clock.
    let cause = peers.iter().find_map(|(name, reading)| {
        let reading = (*reading)?;
        describe_skew(name, reading.trusted.unwrap_or(reading.system), now)
    });
    app.faults().set(FaultKind::Clock, "peers", cause);

    let cause = app.registry.time_ahead().map(|ahead| {
        let ahead = HumanDuration(ahead);
        format!("the registry's time is {ahead} ahead of the clock: correct the clock or, if it is right, run `glimpse clock reset --yes`")
    });
    app.faults().set(FaultKind::Clock, "registry", cause);
}

fn describe_skew(node: &str, clock: Duration, now: Duration) -> Option<String> {
    let skew = clock.abs_diff(now);
    let direction = if clock > now { "ahead" } else { "behind" };
    (skew > MAX_SKEW).then(|| {
        format!(
            "the clock of node {node} is {} {direction}",
            HumanDuration(skew)
        )
    })
}

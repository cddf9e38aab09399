//! Serves a node's `/metrics`, and lists the groups of metrics of all crates. The metrics of the registry and the
//! cluster are declared here.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    response::Response,
};
use glimpse_api::metrics::ApiMetrics;
use glimpse_auth::metrics::AuthMetrics;
use glimpse_base::{
    build,
    clock::{Clock as _, SystemClock},
    formats::FEATURES,
    metrics::{Counter, Family, Gauge, Labels, Metrics, millis, set_counter, set_gauge},
};
use glimpse_data::{metrics::DataMetrics, usage::space::export_usage_metrics};
use glimpse_edge::EdgeMetrics;
use glimpse_http::{
    admin::{blocking, console::has_token, metrics_response},
    faults::FaultKind,
    metrics::{
        CacheMetrics, ConnectionMetrics, DiskMetrics, ProcessMetrics, RequestMetrics,
        TransferMetrics,
    },
};
use glimpse_nova::cache::NovaMetrics;
use glimpse_protocol::reports::status::Membership;
use glimpse_registry::Registry;
use glimpse_workers::metrics::WorkerMetrics;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;

use super::{Admin, catalog, cluster, service};
use crate::{app::App, node::clock_lag::clock_lag};

/// Held during a scrape. A scrape removes the series of all peers and adds those of the current ones, and another
/// scrape must not see the gap.
static SCRAPING: Mutex<()> = Mutex::new(());

/// Creates the metrics of a starting node or edge. Both export every group from the start, so that a rate includes the
/// first event and one query works on both.
pub(crate) fn register_all() -> Arc<Metrics> {
    let metrics = Metrics::default();
    let node = metrics.group::<NodeMetrics>();
    metrics.group::<ProcessMetrics>();
    metrics.group::<DiskMetrics>();
    metrics.group::<ConnectionMetrics>();
    metrics.group::<RequestMetrics>();
    metrics.group::<TransferMetrics>();
    metrics.group::<CacheMetrics>();
    metrics.group::<AuthMetrics>();
    metrics.group::<ApiMetrics>();
    metrics.group::<DataMetrics>();
    metrics.group::<WorkerMetrics>();
    metrics.group::<EdgeMetrics>();
    metrics.group::<NovaMetrics>();

    let labels = BuildInfoLabels {
        version: build::VERSION,
        commit: build::commit().unwrap_or_default(),
        feature_level: FEATURES,
    };
    node.build_info.get_or_create(&labels).set(1);
    set_gauge(&node.node_start, SystemClock::default().wall().as_secs());
    Arc::new(metrics)
}

pub(super) async fn serve_metrics(State(admin): State<Arc<Admin>>, request: Request) -> Response {
    let may_name_projects = has_token(&request);
    let (not_ready, disk_cache) = super::readiness::check(&admin).await;
    let (is_ready, is_pool_lost) = (not_ready.is_empty(), !disk_cache.is_empty());
    let keep_free = admin.app.config.node.keep_free;
    let disks = admin.app.metrics.group::<DiskMetrics>();
    let directories = admin.disks.required_directories(&admin.app.config);
    disks.observe(directories, keep_free).await;

    // Collecting metrics reads the tables and /proc, so it must not run on the threads that serve requests.
    blocking(move || {
        let app = &admin.app;
        let metrics = &app.metrics;
        let _scraping = SCRAPING.lock();
        metrics
            .group::<NodeMetrics>()
            .observe(app, is_ready, is_pool_lost);
        metrics
            .group::<ProcessMetrics>()
            .observe(is_ready, &app.overload);
        app.transfer_metrics.observe(
            app.upload_slots.waiting(),
            &app.download_slots,
            &app.data.downloads.overload_queue,
        );
        metrics.group::<CacheMetrics>().observe(&app.cache);
        metrics.group::<AuthMetrics>().observe(&app.auth);
        metrics.group::<ApiMetrics>().observe(&app.memory);
        metrics.group::<DataMetrics>().observe(&app.plane);
        metrics
            .group::<WorkerMetrics>()
            .observe(app, &admin.workers);
        export_usage_metrics(app, may_name_projects);
        metrics_response(metrics)
    })
    .await
}

glimpse_base::metrics! {
    /// The metrics of the program as a whole, and of its registry and cluster.
    struct NodeMetrics {
        build_info: Family<BuildInfoLabels, Gauge> = "build_info",
            "Always 1, on nodes and edges. The labels give the version, the commit (empty if unknown) and the \
             feature level";
        node_build: Family<BuildLabel, Gauge> = "node_build",
            "Always 1. The labels give the version, node name and Raft ID";
        node_start: Gauge = "node_start_seconds",
            "Start time of this process, in seconds since the Unix epoch";
        node_faults: Family<Labels, Gauge> = "node_faults",
            "Current faults of this node, by kind: store, store_writes, registry, login, cpu, network, clock or \
             other";
        service_impaired: Family<Labels, Gauge> = "service_impaired",
            "Whether the cluster's clients are served, as this node sees it, by kind: reads, changes or uploads. 0 if \
             they work, 1 if they may fail, 2 if they fail";
        cache_pool_lost: Gauge = "cache_pool_lost",
            "1 if the disk tier is lost or not writable; see the warnings in /status. Chunks are then cached only in \
             memory and in disk tier files that are still open. A disk tier that was lost at startup needs a restart";
        catalog_sync_age: Gauge = "catalog_sync_age_seconds",
            "Longest time for which an entry of the image catalog has had no successful sync, or 0 without a catalog";

        cluster_certificate_expiry: Gauge = "cluster_certificate_expiry_seconds",
            "Expiry of this node's cluster certificate, in seconds since the Unix epoch, or 0 if it has none";
        cluster_voters: Gauge = "cluster_voters",
            "Voters in the cluster, or 0 on a node without a cluster or with a database backend";
        cluster_quorum_margin: Gauge = "cluster_quorum_margin",
            "Further voters that may fail before the quorum is lost. It is negative if this node reaches no quorum";
        cluster_peer_reachable: Family<PeerLabel, Gauge> = "cluster_peer_reachable",
            "1 if a peer answered this node's last probe, otherwise 0";
        cluster_peer_lag: Family<PeerLabel, Gauge> = "cluster_peer_lag_entries",
            "Committed log entries that a peer has not applied. The series is absent while that is unknown";
        cluster_peer_far_behind: Family<PeerLabel, Gauge> = "cluster_peer_far_behind",
            "1 if a peer has lacked a committed log entry for longer than cluster.timeout";
        cluster_peer_draining: Family<PeerLabel, Gauge> = "cluster_peer_draining",
            "1 if a peer is being drained";
        cluster_peer_feature_level: Family<PeerLabel, Gauge> = "cluster_peer_feature_level",
            "Registry feature level of a peer's version, or 0 if the peer has never been seen";

        registry_term: Gauge = "registry_term",
            "Current Raft term";
        registry_leader: Gauge = "registry_leader",
            "1 if this node is the Raft leader, otherwise 0";
        registry_committed: Gauge = "registry_committed_index",
            "Index of the last committed log entry";
        registry_applied: Gauge = "registry_applied_index",
            "Index of the last applied log entry";
        registry_durable: Gauge = "registry_durable_index",
            "Index of the last log entry whose changes to the tables survive a power failure";
        registry_first: Gauge = "registry_first_index",
            "Index of the oldest entry that is still in the log";
        registry_voter: Gauge = "registry_voter",
            "1 if this node is a voter, 0 if it is a learner";
        registry_waiting: Gauge = "registry_waiting_requests",
            "Proposals and reads that are waiting for Raft";
        registry_snapshots: Gauge = "registry_sent_snapshots",
            "Registry snapshots that this node is currently sending to other nodes";
        registry_syncs: Counter = "registry_log_syncs_total",
            "Fsyncs of the Raft log";
        registry_sync_time: Counter = "registry_log_sync_milliseconds_total",
            "Total time spent in fsyncs of the Raft log";
        registry_slowest_sync: Gauge = "registry_log_slowest_sync_milliseconds",
            "Duration of the slowest Raft log fsync in the last 10 to 20 seconds. Every write waits for an fsync";
        registry_clock_behind: Gauge = "registry_clock_behind_seconds",
            "How far this node's clock is behind the latest timestamp in the registry. Image timestamps do not \
             advance until it catches up";
        registry_torn_writes: Gauge = "registry_torn_writes",
            "Torn or corrupt writes found at the end of the Raft log whose saved files an operator has not yet \
             removed. See the warnings in /status";
        registry_images: Gauge = "registry_images",
            "Images in the registry";
    }
}

/// The labels of the metric that identifies the build.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BuildInfoLabels {
    version: &'static str,
    commit: &'static str,
    feature_level: u32,
}

/// The labels of the metric that identifies the node and its build.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BuildLabel {
    /// The Glimpse version.
    version: &'static str,
    /// The configured `node.name`.
    name: String,
    /// The node's Raft ID.
    raft_id: u64,
}

/// The label of metrics about another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    /// The peer's `node.name`.
    peer: String,
}

impl NodeMetrics {
    fn observe(&self, app: &App, is_ready: bool, is_pool_lost: bool) {
        let label = BuildLabel {
            version: build::VERSION,
            name: app.config.node.name.clone(),
            raft_id: app.registry.node(),
        };
        self.node_build.get_or_create(&label).set(1);
        self.cache_pool_lost.set(is_pool_lost.into());
        let faults = app.faults().list();
        for kind in FaultKind::ALL {
            let count = faults.iter().filter(|fault| fault.kind == *kind).count();
            let label = vec![("kind", kind.label().to_owned())];
            set_gauge(&self.node_faults.get_or_create(&label), count);
        }
        for (kind, outlook) in service::assess(app, is_ready).by_kind() {
            let label = vec![("kind", kind.to_owned())];
            self.service_impaired
                .get_or_create(&label)
                .set(outlook.level());
        }
        if let Ok(seconds) = catalog::longest_sync_age(&app.registry) {
            self.catalog_sync_age.set(seconds);
        }

        self.observe_registry(&app.registry);
        let torn_writes = app.torn_writes().map_or(0, |files| files.len());
        set_gauge(&self.registry_torn_writes, torn_writes);

        let expiry = app
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.certificate_expiry());
        set_gauge(&self.cluster_certificate_expiry, expiry.unwrap_or(0));
        if let Some(membership) = cluster::membership(app) {
            self.observe_cluster(membership);
        }
    }

    fn observe_registry(&self, registry: &Registry) {
        let status = registry.status();
        let own = registry.node();
        let mut members = status.members.iter();
        let votes = members.any(|member| member.raft_id == own && member.votes);
        self.registry_voter.set(votes.into());
        self.registry_leader.set(status.leads.into());
        set_gauge(&self.registry_term, status.term);
        set_gauge(&self.registry_committed, status.committed);
        set_gauge(&self.registry_applied, status.applied);
        set_gauge(&self.registry_durable, status.durable);
        set_gauge(&self.registry_first, status.first);
        set_gauge(&self.registry_waiting, status.waiting);
        set_gauge(&self.registry_snapshots, status.snapshots);
        set_gauge(&self.registry_clock_behind, clock_lag(registry).as_secs());
        set_gauge(&self.registry_images, registry.read_local().image_count());

        let syncs = registry.syncs();
        set_counter(&self.registry_syncs, syncs.count());
        set_counter(&self.registry_sync_time, millis(syncs.total()));
        set_gauge(&self.registry_slowest_sync, millis(syncs.slowest()));
    }

    /// Replaces the series of the peers, so that those of former peers disappear.
    fn observe_cluster(&self, membership: Membership) {
        self.cluster_peer_reachable.clear();
        self.cluster_peer_lag.clear();
        self.cluster_peer_far_behind.clear();
        self.cluster_peer_draining.clear();
        self.cluster_peer_feature_level.clear();
        for (name, peer) in membership.peers {
            let is_draining = membership.draining.contains(&name);
            let label = PeerLabel { peer: name };
            for (family, value) in [
                (&self.cluster_peer_reachable, u32::from(peer.reachable)),
                (&self.cluster_peer_far_behind, u32::from(peer.far_behind)),
                (&self.cluster_peer_draining, u32::from(is_draining)),
                (&self.cluster_peer_feature_level, peer.feature_level),
            ] {
                set_gauge(&family.get_or_create(&label), value);
            }
            if let Some(entries) = peer.behind {
                set_gauge(&self.cluster_peer_lag.get_or_create(&label), entries);
            }
        }
        if let Some(quorum) = membership.quorum {
            set_gauge(&self.cluster_voters, quorum.voters);
            self.cluster_quorum_margin.set(quorum.margin);
        }
    }
}

#[cfg(test)]
mod tests;

//! The label sets of the metrics.

use prometheus_client::encoding::EncodeLabelSet;

/// The label of per-store metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StoreLabel {
    /// The store's configured name.
    pub store: String,
}

/// The label of metrics about another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    /// The peer's `node.name`.
    pub peer: String,
}

/// The label of metrics about notifications.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DestinationLabel {
    /// `amqp`, or the name of a webhook.
    pub destination: String,
}

/// The labels of metrics about calls to a store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CallLabels {
    /// The name of the store.
    pub store: String,
    /// The kind of call.
    pub operation: &'static str,
}

/// The labels of per-worker metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct WorkerLabels {
    /// The name of the worker.
    pub worker: &'static str,
    /// The store's name for a per-store worker, and empty otherwise.
    pub store: String,
}

/// The labels of the metric that counts HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    /// The route template, never the actual path.
    pub route: &'static str,
    /// The HTTP method, or `other` for an uncommon one.
    pub method: &'static str,
    /// The status class, such as `2xx`.
    pub status: &'static str,
}

/// The label of the metric that measures the duration of HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RouteLabel {
    /// The route template.
    pub route: &'static str,
}

/// A label for why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    /// The reason, from a small fixed set.
    pub reason: &'static str,
}

/// A label for the state of the counted things.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StateLabel {
    /// The state, from a small fixed set.
    pub state: &'static str,
}

/// A label for the outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OutcomeLabel {
    /// The outcome, from a small fixed set.
    pub outcome: &'static str,
}

/// The labels of the metric that identifies the build.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct BuildInfoLabels {
    pub(super) version: &'static str,
    pub(super) commit: &'static str,
    pub(super) feature_level: u32,
}

/// The labels of the metric that identifies the node and its build.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct BuildLabel {
    /// The Glimpse version.
    pub version: &'static str,
    /// The configured `node.name`.
    pub name: String,
    /// The node's Raft ID.
    pub raft_id: u64,
}

//! What currently keeps a node from doing its work. The part that notices a fault records it here. Readiness, reads,
//! placement and the reports all read this one list, and peers get it with the answer to each probe.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::Problem;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// What to do about a fault.
pub const FAULT_REMEDY: &str = "see \"GlimpseNodeFault\" in docs/runbooks.md";

/// The part of a node that has a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// A store is hung or unavailable. The subject is its name.
    Store,
    /// A store can be read, but is full, read-only or very slow. The subject is its name.
    StoreWrites,
    /// The registry's disk is hung, slow, read-only or nearly full.
    Registry,
    /// A login that requests depend on fails.
    Login,
    /// The process gets too little CPU time.
    Cpu,
    /// The node's link loses or delays packets.
    Network,
    /// The clock is wrong.
    Clock,
    /// Any other fault, including a kind that only a later version knows.
    #[serde(other)]
    Other,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: &[Self] = &[
        Self::Store,
        Self::StoreWrites,
        Self::Registry,
        Self::Login,
        Self::Cpu,
        Self::Network,
        Self::Clock,
        Self::Other,
    ];

    /// Returns the name of the kind in metrics and JSON.
    pub fn label(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::StoreWrites => "store_writes",
            Self::Registry => "registry",
            Self::Login => "login",
            Self::Cpu => "cpu",
            Self::Network => "network",
            Self::Clock => "clock",
            Self::Other => "other",
        }
    }

    /// Returns true if clients are better served by a node without this fault. Other faults are only reported.
    pub fn affects_clients(self) -> bool {
        !matches!(self, Self::Clock | Self::Other)
    }
}

/// One fault of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The part that has the fault.
    pub kind: FaultKind,
    /// Which store or login it is, in the same words on every node. Empty if a node has only one such part.
    pub subject: String,
    /// What is wrong, as a clause that names the part: `store "local" is full`.
    pub cause: String,
    /// True if a store with the fault `StoreWrites` refuses every upload, and is not only slow or short of room.
    #[serde(default)]
    pub is_total: bool,
}

impl Fault {
    /// Returns true if the node cannot be expected to read from `store`.
    pub fn prevents_reads_of(&self, store: &str) -> bool {
        self.kind == FaultKind::Store && self.subject == store
    }
}

impl From<Fault> for Problem {
    /// Names the section of the configuration that the faulty part belongs to.
    fn from(fault: Fault) -> Self {
        let key = if fault.kind == FaultKind::Login {
            fault.subject.as_str()
        } else if matches!(fault.kind, FaultKind::Store | FaultKind::StoreWrites) {
            "stores"
        } else {
            "node"
        };
        Self::new(key, fault.cause)
    }
}

/// Faults by kind and subject, each with the time when it began.
type FaultTable = BTreeMap<(FaultKind, String), (Fault, Instant)>;

/// The current faults of this node. Clones share one list.
#[derive(Debug, Clone, Default)]
pub struct Faults(Arc<Mutex<FaultTable>>);

impl Faults {
    /// Records a fault, or clears it if `cause` is `None`. Logs when a fault begins and when it ends.
    pub fn set(&self, kind: FaultKind, subject: &str, cause: Option<String>) {
        self.set_with_extent(kind, subject, cause, false);
    }

    /// Works like [`Self::set`], and also sets [`Fault::is_total`].
    pub fn set_with_extent(
        &self,
        kind: FaultKind,
        subject: &str,
        cause: Option<String>,
        is_total: bool,
    ) {
        let key = (kind, subject.to_owned());
        let mut table = self.0.lock();
        let before = table.remove(&key);
        if let Some(cause) = &cause {
            let since = before.as_ref().map(|(_, since)| *since);
            let fault = Fault {
                kind,
                subject: subject.to_owned(),
                cause: cause.clone(),
                is_total,
            };
            table.insert(key, (fault, since.unwrap_or_else(Instant::now)));
        }
        drop(table);

        let kind = kind.label();
        match (before, cause) {
            (None, Some(cause)) => tracing::warn!(kind, cause, "this node has a fault"),
            (Some((Fault { cause, .. }, _)), None) => {
                tracing::info!(kind, cause, "a fault has ended")
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    /// Returns the faults, ordered by kind and subject.
    pub fn list(&self) -> Vec<Fault> {
        self.older_than(Duration::ZERO)
    }

    /// Returns the faults that have lasted for at least `age`.
    pub fn older_than(&self, age: Duration) -> Vec<Fault> {
        let table = self.0.lock();
        let old = table.values().filter(|(_, since)| since.elapsed() >= age);
        old.map(|(fault, _)| fault.clone()).collect()
    }
}

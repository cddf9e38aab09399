//! The nodes of a cluster as all of them know them, and who of them does what only one may do.

use serde::{Deserialize, Serialize};

use crate::image::Timestamp;

/// What this program knows of the registry: greater by one where there is a command, or a value in one, that a program of
/// before cannot read.
///
/// Nodes of a cluster are updated one by one, so something new may be proposed only once [`Cluster::features`] says that
/// all of them know it.
pub const FEATURES: u32 = KEPT_COPIES;

/// From these [`FEATURES`] on there is [`ClusterCommand::PutNote`].
pub(crate) const NOTES: u32 = 2;

/// From these on there are [`crate::command::Command::Upkeep`] and [`crate::command::Command::Copies`].
pub(crate) const UPKEEP: u32 = 3;

/// From these on there is [`crate::upkeep::UpkeepCommand::Mend`].
pub(crate) const MENDING: u32 = 4;

/// From these on the machine heeds the note [`crate::moving::CLOSED`].
pub(crate) const CLOSING: u32 = 5;

/// The level at which every program removes an image's [`crate::moving::REMAINS`] note on
/// [`crate::upkeep::UpkeepCommand::Purge`]. Some programs of level 5 keep it.
pub(crate) const PURGED_REMAINS: u32 = 6;

/// The level that adds [`crate::command::CopyCommand::SetKept`].
pub(crate) const KEPT_COPIES: u32 = 6;

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id in the group. Never used again once it was removed.
    pub raft_id: u64,
    /// `node.name`; that of one node at a time.
    pub name: String,
    /// Where the others reach it, `host:port`.
    pub address: String,
    /// The mark of its data directory. Another one is another node: it has not what this one acknowledged.
    pub disk: String,
    /// Of its program.
    pub version: String,
    /// It is no member any more, and is not let in again.
    pub removed: bool,
    /// The [`FEATURES`] of its program.
    pub features: u32,
}

/// Something that one node does at a time, for as long as its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duty {
    /// What.
    pub name: String,
    /// Whose it is: raft id;
    pub node: u64,
    /// and process.
    pub incarnation: u128,
    /// In the machine's time. Each renewal moves it.
    pub lease_until: Timestamp,
}

/// What the registry knows of its cluster. A node that is alone has nothing of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Those that were removed included.
    pub nodes: Vec<Node>,
    /// Each with its last owner.
    pub duties: Vec<Duty>,
    /// What every node knows. It never falls: a program that knows less is not let in any more.
    pub features: u32,
}

impl Cluster {
    /// Those that are members, or are to be.
    pub fn live(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.removed)
    }
}

/// A change of it. Variants are only ever appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Makes a node known, or changes what is known of it.
    PutNode {
        /// As it is now.
        node: Node,
        /// Whether it takes the place of another one of that name, which is removed.
        replaces: bool,
    },
    /// Ends a node's membership.
    RemoveNode {
        /// Which.
        raft_id: u64,
    },
    /// Takes a duty that is nobody's, or renews its lease.
    TakeDuty {
        /// As it is to be.
        duty: Duty,
        /// Another one's lease that was seen to stand still for as long as it lasts: it may be taken from that one.
        /// No clock says so, since one that jumps would end the leases of all.
        stood_still: Option<Timestamp>,
    },
    /// Gives a duty back.
    LeaveDuty {
        /// Which.
        name: String,
        /// Whose it is.
        incarnation: u128,
    },
    /// Keeps what a worker has to remember. It means nothing to the registry.
    PutNote {
        /// What it is found by.
        key: String,
        /// `None` removes it.
        note: Option<String>,
    },
}

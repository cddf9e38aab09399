//! The workers' view of the cluster: which nodes are up, which are draining, which have their own disks, and therefore
//! which node is responsible for an image.
//!
//! Each node periodically writes a heartbeat to the registry (`HeartbeatWorker`). Another node counts as down if it has
//! written none while this node wrote `HEARTBEATS_PER_TIMEOUT` of its own. No clocks are compared, and a partitioned
//! node never considers the others down.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_data::worker_state::MissedHeartbeats;
use glimpse_registry::{
    Error, Registry, View,
    image::{ImageId, Location, Timestamp},
};
use glimpse_replication::planted::is_planted;
use serde::{Deserialize, Serialize};

use crate::{
    Progress, Report, StepError, Worker, copies::storage_context::StorageContext, framework::notes,
};

/// The number of heartbeats that a node writes per `workers.node_down_timeout`.
const HEARTBEATS_PER_TIMEOUT: u32 = 4;

/// The number of shares (hash buckets) into which image IDs are divided. One node is responsible for each share.
const SHARES: u8 = 64;

/// The status that a node periodically writes to the registry to show that it is up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Heartbeat {
    /// A timestamp that changes with every heartbeat.
    time: Timestamp,
    /// The IDs of the node's directories, by file store.
    disks: BTreeMap<String, BTreeSet<String>>,
    /// The stores in which the node recently had no space for a copy.
    full: BTreeSet<String>,
    /// The number of images in the node's spool, the directory that holds an image while its copies are replaced.
    spooled: usize,
    /// Whether the node has found a partly written (torn) end of its Raft log, and still has the file it saved it to.
    has_torn_write: bool,
}

/// A cluster member as the workers see it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Member {
    pub(crate) raft_id: u64,
    pub(crate) name: String,
    pub(crate) is_down: bool,
    pub(crate) is_draining: bool,
    /// The IDs of the node's directories by file store, as far as it has reported them.
    pub(crate) disks: BTreeMap<String, BTreeSet<String>>,
    /// The stores in which the node has no space.
    pub(crate) full_stores: BTreeSet<String>,
    /// Whether the node has found a partly written (torn) end of its Raft log, and still has the file it saved it to.
    pub(crate) has_torn_write: bool,
}

/// All members of the cluster. Empty on a standalone node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster {
    /// The name of this node.
    pub(crate) me: Option<String>,
    /// The cluster's current members, including this node.
    pub members: Vec<Member>,
}

fn heartbeat_key(raft_id: u64) -> String {
    format!("{}/{raft_id}", HeartbeatWorker::NAME)
}

fn draining_key(raft_id: u64) -> String {
    format!("draining/{raft_id}")
}

/// Starts or cancels the draining of a node, which moves its copies to the other nodes.
pub async fn set_draining(registry: &Registry, raft_id: u64, is: bool) -> Result<(), Error> {
    let note = is.then(|| "{}".to_owned());
    registry.put_note(&draining_key(raft_id), note).await
}

fn read_heartbeat(view: &View, raft_id: u64) -> Result<Heartbeat, Error> {
    let note = view.note(&heartbeat_key(raft_id))?;
    let beat = note.and_then(|note| serde_json::from_str(&note).ok());
    Ok(beat.unwrap_or_default())
}

/// Returns the number of images in a node's spool as of its last heartbeat.
pub(crate) fn spooled_count(view: &View, raft_id: u64) -> Result<usize, Error> {
    Ok(read_heartbeat(view, raft_id)?.spooled)
}

/// Returns the share (hash bucket) of an image, which determines the node that is responsible for the image.
pub(crate) fn share_of(image: ImageId) -> u8 {
    blake3::hash(&image.0).as_bytes()[0] % SHARES
}

/// Returns a node's score for rendezvous hashing (Thaler and Ravishankar, 1998). When a node joins or leaves, only its
/// own items move. The score uses the node's name, so that a replacement inherits the items of the node it replaces.
fn rendezvous_score(item: &[u8], node: &str) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(item).update(node.as_bytes());
    hasher.finalize().into()
}

impl Roster {
    /// Reads the members and their heartbeats from `view`. `me` is this node's name, or `None` on a standalone node.
    pub fn read(
        view: &View,
        me: Option<&str>,
        missed: &BTreeMap<u64, MissedHeartbeats>,
    ) -> Result<Self, Error> {
        let mut members = Vec::new();
        for node in view.cluster()?.live().filter(|_| me.is_some()) {
            let heartbeat = read_heartbeat(view, node.raft_id)?;
            let silence = missed.get(&node.raft_id);
            members.push(Member {
                raft_id: node.raft_id,
                name: node.name.clone(),
                is_down: silence.is_some_and(|was| {
                    was.last == heartbeat.time && was.beats >= HEARTBEATS_PER_TIMEOUT
                }),
                is_draining: view.note(&draining_key(node.raft_id))?.is_some(),
                disks: heartbeat.disks,
                full_stores: heartbeat.full,
                has_torn_write: heartbeat.has_torn_write,
            });
        }
        let me = me.map(str::to_owned);
        Ok(Self { me, members })
    }

    /// Returns the member with this name, or `None` if it has left the cluster.
    pub(crate) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns true if `name` is this node's name.
    pub(crate) fn is_me(&self, name: Option<&str>) -> bool {
        name.is_some() && name == self.me.as_deref()
    }

    pub(crate) fn is_up(&self, name: &str) -> bool {
        self.member(name).is_some_and(|member| !member.is_down)
    }

    /// Returns true if it is unknown which node has this copy of an image: its location names no current member as the
    /// holder, and it has not been found missing.
    pub(crate) fn is_unclaimed(&self, copy: &Location) -> bool {
        let holder = copy.holder().and_then(|holder| self.member(holder));
        holder.is_none() && !copy.is_exact() && copy.defect().is_none()
    }

    /// Returns true if this node is responsible for the image. It then does the work that any node could do, such as
    /// auditing a copy in a shared store.
    pub(crate) fn owns(&self, image: ImageId) -> bool {
        let present = self.members.iter().filter(|member| !member.is_down);
        let share = [share_of(image)];
        let owner = present.max_by_key(|member| rendezvous_score(&share, &member.name));
        owner.is_none_or(|owner| self.is_me(Some(&owner.name)))
    }

    /// Returns true if at least two nodes are known to mount the same directory of the store.
    pub fn is_shared(&self, store: &str) -> bool {
        let mut seen = BTreeSet::new();
        let disks = self.members.iter().filter_map(|one| one.disks.get(store));
        !disks.flatten().all(|disk| seen.insert(disk)) && !is_planted("a shared disk counts twice")
    }

    /// Returns true if each node has its own directories for the store, so that each can hold a copy of an image.
    pub(crate) fn is_per_node_store(&self, store: &str) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.disks.contains_key(store)) && !self.is_shared(store)
    }

    /// Returns the nodes that can hold a copy of the image in their own directories of the store, best first.
    pub(crate) fn candidates(&self, image: ImageId, store: &str) -> Vec<&str> {
        let can = |one: &&Member| !one.is_down && !one.is_draining && one.disks.contains_key(store);
        let mut names = Vec::from_iter(self.members.iter().filter(can).map(|one| &*one.name));
        names.sort_by_cached_key(|name| Reverse(rendezvous_score(&image.0, name)));
        names
    }
}

/// The worker that writes this node's heartbeat and tracks which other nodes are silent.
pub(crate) struct HeartbeatWorker {
    storage: Arc<StorageContext>,
    has_written: bool,
}

impl HeartbeatWorker {
    /// Creates the worker. Returns `None` on a standalone node.
    pub(crate) fn new(storage: Arc<StorageContext>) -> Option<Self> {
        storage.node.is_some().then_some(Self {
            storage,
            has_written: false,
        })
    }

    async fn write_heartbeat(&self) -> Result<(), Error> {
        let (registry, mut disks) = (&self.storage.registry, BTreeMap::new());
        for (name, named) in &self.storage.stores.by_name {
            if named.elsewhere.is_some() {
                disks.insert(name.clone(), self.storage.machine.disks(name).await);
            }
        }
        disks.retain(|_, ids| !ids.is_empty());
        let full = {
            let mut full = self.storage.worker_state.full_stores.lock();
            full.retain(|_, at| at.elapsed() < self.storage.config.quarantine);
            full.keys().cloned().collect()
        };
        let has_torn_write = self.storage.machine.has_torn_write().await;
        let heartbeat = Heartbeat {
            time: registry.time(),
            disks,
            full,
            spooled: self.storage.worker_state.spooled.lock().len(),
            has_torn_write,
        };
        notes::write(registry, &heartbeat_key(registry.node()), &heartbeat).await
    }

    fn track_heartbeats(&self) -> Result<(), Error> {
        let view = self.storage.registry.read_local();
        let mut missed = self.storage.worker_state.missed_heartbeats.lock();
        let mut now = BTreeMap::new();
        for node in view.cluster()?.live() {
            let last = read_heartbeat(&view, node.raft_id)?.time;
            let before = missed.get(&node.raft_id).filter(|was| was.last == last);
            let beats = before.map_or(0, |was| was.beats.saturating_add(1));
            if beats == HEARTBEATS_PER_TIMEOUT {
                tracing::warn!(
                    peer.name = node.name,
                    "a node is down; other nodes take over its work"
                );
            }
            now.insert(node.raft_id, MissedHeartbeats { last, beats });
        }
        *missed = now;
        Ok(())
    }
}

impl Worker for HeartbeatWorker {
    const NAME: &'static str = "presence";
    const CAN_PAUSE: bool = false;
    const CAN_BE_BROKEN_OFF: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        self.has_written = false;
        // Write and track heartbeats only once all nodes support them. Older nodes write none and would appear down.
        if self.storage.registry.has_upkeep()? {
            match self.write_heartbeat().await {
                // The registry has no leader. That is reported elsewhere, so do not count it as a failed step.
                Err(Error::Unavailable(_)) => return Ok(Progress::Idle),
                spoken => spoken?,
            }
            self.track_heartbeats()?;
            self.has_written = true;
        }
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        let config = &self.storage.config;
        let interval = config.absence / HEARTBEATS_PER_TIMEOUT;
        let pause = match self.has_written {
            true => interval,
            false => config.first_backoff.min(interval),
        };
        tokio::time::sleep(pause).await;
    }

    fn report(&self) -> Report {
        Report {
            details: serde_json::json!({"announced": self.has_written}),
            ..Report::default()
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds the roster that `me` sees, in which each node has its own disk by default. Suffixes: `?` absent, `<`
    /// draining, `=` on the shared disk, `!` no disk reported, `#` full.
    pub(crate) fn roster(me: &str, nodes: &str) -> Roster {
        let member = |word: &str| {
            let name = word.trim_end_matches(['?', '<', '=', '!', '#']);
            let disk = if word.contains('=') { "shared" } else { name };
            let disks = ("local".to_owned(), [disk.to_owned()].into());
            Member {
                has_torn_write: false,
                raft_id: 0,
                name: name.to_owned(),
                is_down: word.contains('?'),
                is_draining: word.contains('<'),
                disks: BTreeMap::from_iter((!word.contains('!')).then_some(disks)),
                full_stores: BTreeSet::from_iter(word.contains('#').then(|| "local".to_owned())),
            }
        };
        Roster {
            me: Some(me.to_owned()),
            members: nodes.split(' ').map(member).collect(),
        }
    }

    fn images() -> impl Iterator<Item = ImageId> {
        (0..4000_u128).map(|number| ImageId(number.to_be_bytes()))
    }

    #[test]
    fn a_node_that_comes_takes_its_share_of_the_copies_and_no_other_copy_moves() {
        let (three, four) = (roster("a", "a b c"), roster("a", "a b c d"));
        let mut taken = 0;
        for image in images() {
            let before = &three.candidates(image, "local")[..2];
            let after = &four.candidates(image, "local")[..2];
            assert!(
                after
                    .iter()
                    .all(|node| *node == "d" || before.contains(node))
            );
            taken += usize::from(after.contains(&"d"));
        }
        assert!((1850..2150).contains(&taken), "{taken}");
    }

    #[test]
    fn each_image_has_one_owner_among_those_who_are_there() {
        let rosters = ["a", "c", "d"].map(|me| roster(me, "a b? c d<"));
        for image in images() {
            assert_eq!(rosters.iter().filter(|one| one.owns(image)).count(), 1);
            assert!(Roster::default().owns(image));
        }
    }

    #[test]
    fn a_store_has_parts_unless_two_nodes_mount_one_directory_or_none_has_told() {
        for (nodes, has_parts) in [("a b c!", true), ("a= b= c", false), ("a! b!", false)] {
            assert_eq!(
                roster("a", nodes).is_per_node_store("local"),
                has_parts,
                "{nodes}"
            );
        }
    }
}

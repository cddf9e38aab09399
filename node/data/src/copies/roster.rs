//! The cluster as uploads and workers see it: which nodes are up, which are draining, which have their own disks, and
//! therefore which node is responsible for an image.
//!
//! Each node periodically writes a heartbeat to the registry. Another node counts as down if it has
//! written none while this node wrote `HEARTBEATS_PER_TIMEOUT` of its own. No clocks are compared, and a partitioned
//! node never considers the others down.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Location;
use glimpse_registry::{Error, Registry, View, note::Note};
use glimpse_replication::planted::is_planted;
use serde::{Deserialize, Serialize};

use crate::{
    records::table::{DRAINING, HEARTBEATS},
    worker_state::MissedHeartbeats,
};

/// The number of heartbeats that a node writes per `workers.node_down_timeout`.
pub const HEARTBEATS_PER_TIMEOUT: u32 = 4;

/// The number of shares (hash buckets) into which image IDs are divided. One node is responsible for each share.
const SHARES: u8 = 64;

/// The status that a node periodically writes to the registry to show that it is up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// A timestamp that changes with every heartbeat.
    pub time: Timestamp,
    /// The IDs of the node's directories, by file store.
    pub disks: BTreeMap<String, BTreeSet<String>>,
    /// The stores in which the node recently had no space for a copy.
    pub full: BTreeSet<String>,
    /// The number of images in the node's spool, the directory that holds an image while its copies are replaced.
    pub spooled: usize,
    /// Whether the node has found a partly written (torn) end of its Raft log, and still has the file it saved it to.
    pub has_torn_write: bool,
    /// The node's `node.zone`.
    pub zone: String,
}

/// A cluster member and what it has reported about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Member {
    /// The node's Raft ID.
    pub raft_id: u64,
    /// The node's `node.name`.
    pub name: String,
    /// The node's `node.zone`. Empty if it names none.
    pub zone: String,
    /// Whether the node has written no heartbeat for `workers.node_down_timeout`.
    pub is_down: bool,
    /// Whether an operator has asked for the node's copies to be moved to other nodes.
    pub is_draining: bool,
    /// The IDs of the node's directories by file store, as far as it has reported them.
    pub disks: BTreeMap<String, BTreeSet<String>>,
    /// The stores in which the node has no space.
    pub full_stores: BTreeSet<String>,
    /// Whether the node has found a partly written (torn) end of its Raft log, and still has the file it saved it to.
    pub has_torn_write: bool,
}

/// All members of the cluster. Empty on a standalone node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster {
    /// The name of this node.
    pub me: Option<String>,
    /// The cluster's current members, including this node.
    pub members: Vec<Member>,
}

/// Returns the registry's record that holds a node's heartbeat.
pub fn heartbeat_note(raft_id: u64) -> Note<Heartbeat> {
    HEARTBEATS.note(raft_id)
}

/// Starts or cancels the draining of a node, which moves its copies to the other nodes.
pub async fn set_draining(
    registry: &Registry,
    raft_id: u64,
    should_drain: bool,
) -> Result<(), Error> {
    DRAINING.note(raft_id).set(registry, should_drain).await
}

/// Returns the names of the members that are being drained.
pub fn draining_nodes(view: &View) -> Result<Vec<String>, Error> {
    let cluster = view.cluster()?;
    let mut names = Vec::new();
    for node in cluster.live() {
        if DRAINING.note(node.raft_id).exists(view)? {
            names.push(node.name.clone());
        }
    }
    Ok(names)
}

/// Returns a node's last heartbeat, which is empty if the node has written none.
pub fn read_heartbeat(view: &View, raft_id: u64) -> Result<Heartbeat, Error> {
    Ok(heartbeat_note(raft_id).get(view)?.unwrap_or_default())
}

/// Returns the share (hash bucket) of an image, which determines the node that is responsible for the image.
pub fn share_of(image: ImageId) -> u8 {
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
        let cluster = view.cluster()?;
        let mut members = Vec::new();
        if me.is_none() {
            return Ok(Self { me: None, members });
        }

        for node in cluster.live() {
            let heartbeat = read_heartbeat(view, node.raft_id)?;
            let silence = missed.get(&node.raft_id);
            members.push(Member {
                raft_id: node.raft_id,
                name: node.name.clone(),
                zone: heartbeat.zone,
                is_down: silence.is_some_and(|missed_beats| {
                    missed_beats.last == heartbeat.time
                        && missed_beats.beats >= HEARTBEATS_PER_TIMEOUT
                }),
                is_draining: DRAINING.note(node.raft_id).exists(view)?,
                disks: heartbeat.disks,
                full_stores: heartbeat.full,
                has_torn_write: heartbeat.has_torn_write,
            });
        }
        Ok(Self {
            me: me.map(str::to_owned),
            members,
        })
    }

    /// Returns the member with this name, or `None` if it has left the cluster.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns true if `name` is this node's name.
    pub fn is_me(&self, name: Option<&str>) -> bool {
        name.is_some() && name == self.me.as_deref()
    }

    /// Returns true if the node is a member and is not down.
    pub fn is_up(&self, name: &str) -> bool {
        self.member(name).is_some_and(|member| !member.is_down)
    }

    /// Returns true if it is unknown which node has this copy of an image: its location names no current member as the
    /// holder, and it has not been found missing.
    pub fn is_unclaimed(&self, copy: &Location) -> bool {
        let holder = copy.holder().and_then(|holder| self.member(holder));
        holder.is_none() && !copy.is_exact() && copy.defect().is_none()
    }

    /// Returns true if the copy's location names a holder that is not a member, for example after a restore.
    pub fn has_holder_left(&self, copy: &Location) -> bool {
        copy.holder()
            .is_some_and(|name| self.member(name).is_none())
    }

    /// Returns true if this node is responsible for the image. It then does the work that any node could do, such as
    /// auditing a copy in a shared store.
    pub fn owns(&self, image: ImageId) -> bool {
        let present = self.members.iter().filter(|member| !member.is_down);
        let share = [share_of(image)];
        let owner = present.max_by_key(|member| rendezvous_score(&share, &member.name));
        owner.is_none_or(|owner| self.is_me(Some(&owner.name)))
    }

    /// Returns true if at least two nodes are known to mount the same directory of the store.
    pub fn is_shared(&self, store: &str) -> bool {
        let mut seen = BTreeSet::new();
        let disks = self
            .members
            .iter()
            .filter_map(|member| member.disks.get(store));
        !disks.flatten().all(|disk| seen.insert(disk)) && !is_planted("a shared disk counts twice")
    }

    /// Returns true if the node has reported a directory of the store that no other node has reported.
    pub fn has_own_directory(&self, node: &str, store: &str) -> bool {
        let mut own = BTreeSet::new();
        let mut others = BTreeSet::new();
        for member in &self.members {
            let ids = member.disks.get(store).into_iter().flatten();
            if member.name == node {
                own.extend(ids);
            } else {
                others.extend(ids);
            }
        }
        !own.is_subset(&others)
    }

    /// Returns true if each node has its own directories for the store, so that each can hold a copy of an image.
    pub fn is_per_node_store(&self, store: &str) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.disks.contains_key(store)) && !self.is_shared(store)
    }

    /// Returns the nodes that can hold a copy of the image in their own directories of the store, best first.
    pub fn candidates(&self, image: ImageId, store: &str) -> Vec<&str> {
        let is_eligible = |member: &&Member| {
            !member.is_down && !member.is_draining && member.disks.contains_key(store)
        };
        let eligible = self.members.iter().filter(is_eligible);
        let mut names = Vec::from_iter(eligible.map(|member| &*member.name));
        names.sort_by_cached_key(|name| Reverse(rendezvous_score(&image.0, name)));
        names
    }

    /// Reorders nodes so that each zone comes once before any zone comes again. Otherwise the order is kept. A node
    /// that names no zone is a zone of its own.
    pub fn spread_over_zones(&self, nodes: &mut [&str]) {
        let mut seen = BTreeMap::<&str, usize>::new();
        let earlier_in_zone =
            |node: &&str| match self.member(node).map(|member| member.zone.as_str()) {
                None | Some("") => 0,
                Some(zone) => *seen
                    .entry(zone)
                    .and_modify(|count| *count += 1)
                    .or_default(),
            };
        let mut ranked =
            Vec::from_iter(nodes.iter().map(earlier_in_zone).zip(nodes.iter().copied()));
        ranked.sort_by_key(|(earlier, _)| *earlier);
        for (slot, (_, node)) in nodes.iter_mut().zip(ranked) {
            *slot = node;
        }
    }

    /// Returns true if the node is a member and has reported its directories of the store.
    pub fn has_reported(&self, node: &str, store: &str) -> bool {
        let member = self.member(node);
        member.is_some_and(|member| member.disks.contains_key(store))
    }

    /// Returns true if the node has reported that it has no space in the store.
    pub fn is_full(&self, node: &str, store: &str) -> bool {
        let member = self.member(node);
        member.is_some_and(|member| member.full_stores.contains(store))
    }
}

/// Builds the roster that `me` sees, in which each node has its own disk by default. Suffixes: `?` absent, `<`
/// draining, `=` on the shared disk, `!` no disk reported, `#` full, a digit for the zone.
#[cfg(any(test, feature = "testing"))]
pub fn roster(me: &str, nodes: &str) -> Roster {
    let member = |word: &str| {
        let name = word.trim_end_matches(['?', '<', '=', '!', '#', '1', '2', '3']);
        let disk = if word.contains('=') { "shared" } else { name };
        let disks = ("local".to_owned(), [disk.to_owned()].into());
        Member {
            has_torn_write: false,
            raft_id: 0,
            name: name.to_owned(),
            zone: word.matches(char::is_numeric).collect(),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn images() -> impl Iterator<Item = ImageId> {
        (0..4000_u128).map(|number| ImageId(number.to_be_bytes()))
    }

    #[test]
    fn joining_node_moves_copies_only_to_itself() {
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
    fn ranking_spreads_nodes_over_zones() {
        for (nodes, expected) in [
            ("a b c d", "abcd"),
            ("a1 b1 c2 d2", "acbd"),
            ("a1 b1 c1 d", "adbc"),
            ("a1 b2 c2 d3", "abdc"),
        ] {
            let mut order = ["a", "b", "c", "d"];
            roster("a", nodes).spread_over_zones(&mut order);
            assert_eq!(order.concat(), expected, "{nodes}");
        }
    }

    #[test]
    fn each_image_has_one_live_owner() {
        let rosters = ["a", "c", "d"].map(|me| roster(me, "a b? c d<"));
        for image in images() {
            assert_eq!(rosters.iter().filter(|one| one.owns(image)).count(), 1);
            assert!(Roster::default().owns(image));
        }
    }

    #[test]
    fn per_node_store_requires_distinct_directories() {
        for (nodes, has_parts) in [("a b c!", true), ("a= b= c", false), ("a! b!", false)] {
            assert_eq!(
                roster("a", nodes).is_per_node_store("local"),
                has_parts,
                "{nodes}"
            );
        }
    }
}

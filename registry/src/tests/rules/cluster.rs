//! Tests cluster membership and the leases on singleton tasks.

use glimpse_base::Timestamp;

use crate::{
    cluster::{ClusterCommand, Duty, Node as Member},
    command::Command,
    outcome::{Outcome, Rejection},
    tests::fixture::{Node, SECOND, rejection},
};

fn member(raft_id: u64, name: &str) -> Member {
    Member {
        raft_id,
        name: name.to_owned(),
        address: "127.0.0.1:1".to_owned(),
        disk: format!("disk of {raft_id}"),
        version: "1".to_owned(),
        removed: false,
        features: 1,
    }
}

fn put_node_command(node: Member, replaces: bool) -> Command {
    Command::Cluster(ClusterCommand::PutNode { node, replaces })
}

#[test]
fn node_identities_are_unique() {
    let mut node = Node::new();
    assert_eq!(
        node.run(put_node_command(member(1, "a"), false)),
        Outcome::Done
    );
    assert_eq!(
        node.run(put_node_command(member(2, "b"), false)),
        Outcome::Done
    );
    let moved = Member {
        address: "127.0.0.1:2".to_owned(),
        ..member(1, "a")
    };
    assert_eq!(
        node.run(put_node_command(moved.clone(), false)),
        Outcome::Done
    );
    let lost_its_disk = Member {
        disk: "new".to_owned(),
        ..moved.clone()
    };
    let refused = rejection(node.run(put_node_command(lost_its_disk, true)));
    assert_eq!(refused, Rejection::NodeHasOtherDisk);
    let taken = rejection(node.run(put_node_command(member(3, "a"), false)));
    assert_eq!(taken, Rejection::NodeNameTaken);
    // With `replaces`, the new node takes over the name.
    assert_eq!(
        node.run(put_node_command(member(3, "a"), true)),
        Outcome::Done
    );
    let refused = rejection(node.run(put_node_command(moved, true)));
    assert_eq!(refused, Rejection::NodeRemoved);
    let remove = |raft_id| Command::Cluster(ClusterCommand::RemoveNode { raft_id });
    assert_eq!(node.run(remove(2)), Outcome::Done);
    assert_eq!(rejection(node.run(remove(2))), Rejection::NodeNotFound);
    let cluster = node.view().cluster().unwrap();
    let live: Vec<u64> = cluster.live().map(|node| node.raft_id).collect();
    assert_eq!((live, cluster.nodes.len()), (vec![3], 3));
}

#[test]
fn feature_level_excludes_older_nodes() {
    let mut node = Node::new();
    let with_features = |raft_id: u64, features| Member {
        features,
        ..member(raft_id, &raft_id.to_string())
    };
    let level = |node: &Node| node.view().cluster().unwrap().features;
    for (raft_id, features, expected) in [(1, 1, 1), (2, 2, 1), (3, 1, 1), (1, 2, 1)] {
        node.run(put_node_command(with_features(raft_id, features), false));
        assert_eq!(level(&node), expected);
    }
    // Remove the last node that held the feature level back.
    node.run(Command::Cluster(ClusterCommand::RemoveNode { raft_id: 3 }));
    assert_eq!(level(&node), 2);
    for raft_id in [1, 4] {
        let refused = rejection(node.run(put_node_command(with_features(raft_id, 1), false)));
        assert_eq!(refused, Rejection::NodeTooOld);
    }
}

#[test]
fn lease_takeover_requires_unchanged_expiry() {
    let mut node = Node::new();
    let take_from = |incarnation: u128, until: u64, stood_still: Option<u64>| {
        let duty = Duty {
            name: "reaper".to_owned(),
            node: 1,
            incarnation,
            lease_until: Timestamp(until),
        };
        let stood_still = stood_still.map(Timestamp);
        Command::Cluster(ClusterCommand::TakeDuty { duty, stood_still })
    };
    let take = |incarnation| take_from(incarnation, 9, None);
    assert_eq!(node.run(take_from(7, 1, None)), Outcome::Done);
    // A clock jump does not end a lease.
    node.clock += 1000 * SECOND;
    assert_eq!(rejection(node.run(take(8))), Rejection::DutyHeld);
    assert_eq!(node.run(take_from(7, 2, None)), Outcome::Done);
    let renewed_since = rejection(node.run(take_from(8, 3, Some(1))));
    assert_eq!(renewed_since, Rejection::DutyHeld);
    assert_eq!(node.run(take_from(8, 3, Some(2))), Outcome::Done);
    let leave = |incarnation| {
        Command::Cluster(ClusterCommand::LeaveDuty {
            name: "reaper".to_owned(),
            incarnation,
        })
    };
    // A former holder cannot release the lease.
    assert_eq!(node.run(leave(7)), Outcome::Done);
    assert_eq!(rejection(node.run(take(7))), Rejection::DutyHeld);
    assert_eq!(node.run(leave(8)), Outcome::Done);
    assert_eq!(node.run(take(7)), Outcome::Done);
}

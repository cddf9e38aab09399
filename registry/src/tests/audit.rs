//! Tests that the audit finds injected damage, and that its repairs produce the same tables as on a node that was never
//! damaged.

use glimpse_base::Timestamp;
use glimpse_model::{
    image::{Attributes, Image, Member},
    import::TaskId,
    status::Status,
};
use glimpse_replication::StateMachine as _;

use super::fixture::{Node, SECOND, assert_same_state, attributes, image_id, snapshot_bytes};
use crate::{
    audit::Remedy,
    cluster::{ClusterCommand, Duty},
    command::Command,
    encoding::{append_checksum, encode_table_value},
    postings::{Kind, Posting},
    state::State,
    tables::{self, Usage},
    task::{NewTask, Plan, Source, TaskCommand, TaskKind},
    testing::cluster_node,
    upkeep::UpkeepCommand,
};

type Damage = fn(&mut State);

fn owned_by(owner: &str) -> Attributes {
    Attributes {
        owner: Some(owner.to_owned()),
        ..attributes()
    }
}

fn delete(node: &mut Node, id: u128) {
    let id = image_id(id);
    let expected = None;
    node.run(Command::DeleteImage { id, expected });
}

/// Returns a node on which images 0 to 2 are active, 3 is saving and 4 is deleted. Image 0 has a member.
fn populated_node() -> Node {
    let mut node = Node::new();
    for (id, owner) in (0..).zip(["a", "b", "c"]) {
        node.create_active(id, owned_by(owner), 100);
    }
    node.create(3, owned_by("c"));
    node.begin(3, 3, 50);
    node.create_active(4, owned_by("a"), 7);
    delete(&mut node, 4);
    node.run(Command::AddMember {
        id: image_id(0),
        member: "m".to_owned(),
        quota: None,
    });
    node
}

fn rewrite_image(state: &mut State, row: u32, change: impl FnOnce(&mut Image)) {
    let before = tables::record(state, row).unwrap();
    let mut after = Image::clone(&before);
    change(&mut after);
    let record = Some(encode_table_value(&after).unwrap());
    state.put_row(tables::RECORDS, &tables::row_key(row), record);
    state
        .changes_mut()
        .update_indexes(Some(&before), Some(&after));
}

#[test]
fn audit_repairs_change_only_damaged_node() {
    let damages: [Damage; 8] = [
        |state| {
            let owner = Posting::owner(Some("c"));
            state
                .changes_mut()
                .set_row_in_index_bitmap(&owner, 2, false);
            state.put_row(
                tables::USAGE,
                &tables::owner_usage_table_key(Some("c")),
                None,
            );
        },
        |state| {
            state
                .changes_mut()
                .set_row_in_index_bitmap(&Posting::tag("t"), 1, true)
        },
        |state| {
            state
                .changes_mut()
                .set_row_in_index_bitmap(&Posting::from_kind(Kind::All), 4, true)
        },
        |state| {
            state
                .changes_mut()
                .put_numeric_attribute(Kind::SizeBits, 0, 3)
        },
        |state| {
            let pending = Posting::member("m", glimpse_model::image::MemberStatus::Pending);
            state
                .changes_mut()
                .set_row_in_index_bitmap(&pending, 0, false);
        },
        |state| {
            let usage = Usage {
                images: 1,
                ..Usage::default()
            };
            let key = tables::owner_usage_table_key(Some("nobody"));
            state.put_row(
                tables::USAGE,
                &key,
                Some(encode_table_value(&usage).unwrap()),
            );
        },
        |state| state.meta.counters.images += 1,
        |state| state.meta.counters.open_tasks += 1,
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        let [mut damaged, mut sound, mut untouched] =
            [populated_node(), populated_node(), populated_node()];
        damaged.store.checkpoint().unwrap();
        damaged.store.modify_state_directly(damage);
        damaged.store.checkpoint().unwrap();
        let flaws = damaged.audit_findings();
        assert!(!flaws.is_empty(), "{case}");
        for node in [&mut damaged, &mut sound, &mut untouched] {
            // A write arrives between the audit and the repair.
            node.create_active(5, owned_by("c"), 9);
        }
        for flaw in flaws {
            let Remedy::Command(repair) = flaw.remedy else {
                panic!("{case}: {flaw:?}");
            };
            damaged.run(Command::Upkeep(repair.clone()));
            sound.run(Command::Upkeep(repair));
            let sequences = Vec::new();
            untouched.run(Command::DataReaped { sequences });
        }
        for node in [&mut damaged, &mut sound, &mut untouched] {
            delete(node, 2);
        }
        assert_eq!(damaged.audit_findings(), [], "{case}");
        let expected = snapshot_bytes(&mut untouched.store);
        assert_same_state(&snapshot_bytes(&mut damaged.store), &expected);
        assert_same_state(&snapshot_bytes(&mut sound.store), &expected);
    }
}

fn id_entry(row: u32) -> Option<Vec<u8>> {
    Some(append_checksum(tables::row_key(row).to_vec()))
}

const TASK: TaskId = TaskId([1; 16]);

/// Returns a [`populated_node`] that belongs to a cluster of `nodes` nodes and has a task that copies image 0.
fn node_with_task(nodes: u64) -> Node {
    let mut node = populated_node();
    let task = NewTask {
        kind: TaskKind::ApiImageImport,
        owner: None,
        user: None,
        request: None,
        input: "{}".to_owned(),
        plan: Plan {
            source: Source::Store,
            stores: vec!["other".to_owned()],
            must_succeed: true,
            inject: false,
            keep: SECOND,
        },
    };
    let command = TaskCommand::Begin {
        image: image_id(0),
        task: Box::new(task),
        quota: None,
        steal_after: SECOND,
        most: 1,
    };
    node.run(Command::Task { id: TASK, command });
    for raft_id in 1..=nodes {
        node.run(Command::Cluster(ClusterCommand::PutNode {
            node: cluster_node(raft_id),
            replaces: false,
        }));
    }
    node
}

fn lose_task_keys(state: &mut State) {
    for key in tables::task_index_keys(&tables::find_task(state, TASK).unwrap().unwrap()) {
        state.put_row(tables::TASK_INDEX, &key, None);
    }
}

fn leave_member_of_deleted_image(state: &mut State) {
    let member = Member {
        image_id: image_id(4),
        ..tables::read_image_members(state, 0).unwrap().remove(0)
    };
    let posting = Posting::member("m", member.status);
    state
        .changes_mut()
        .set_row_in_index_bitmap(&posting, 4, true);
    let key = tables::member_key(4, "m");
    state.put_row(
        tables::MEMBERS,
        &key,
        Some(encode_table_value(&member).unwrap()),
    );
}

#[test]
fn index_repair_requires_node_without_peers() {
    fn key(sequence: u64) -> Vec<u8> {
        tables::pending_delete_key(image_id(4), sequence)
    }
    let damages: [Damage; 8] = [
        leave_member_of_deleted_image,
        |s| s.put_row(tables::IDS, &image_id(0).0, None),
        |s| s.put_row(tables::IDS, &image_id(3).0, None),
        |s| s.put_row(tables::IDS, &image_id(4).0, id_entry(4)),
        lose_task_keys,
        |s| {
            s.put_row(
                tables::TASK_INDEX,
                b"x",
                Some(encode_table_value(&9u64).unwrap()),
            )
        },
        |s| s.put_row(tables::DELETES_BY_IMAGE, &key(1), None),
        |s| s.put_row(tables::DELETES_BY_IMAGE, &key(9), Some(Vec::new())),
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        let [mut damaged, mut sound, mut member] =
            [node_with_task(1), node_with_task(1), node_with_task(3)];
        for node in [&mut damaged, &mut member] {
            node.store.checkpoint().unwrap();
            node.store.modify_state_directly(damage);
            node.store.checkpoint().unwrap();
        }
        let is_lost = |flaw: &crate::audit::Flaw| flaw.remedy == Remedy::OtherTables;
        assert_eq!(
            member.audit_findings().iter().any(is_lost),
            case > 0,
            "{case}"
        );
        let flaws = damaged.audit_findings();
        assert!(!flaws.is_empty(), "{case}");
        for flaw in flaws {
            let Remedy::Command(repair) = flaw.remedy else {
                panic!("{case}: {flaw:?}");
            };
            damaged.run(Command::Upkeep(repair.clone()));
            sound.run(Command::Upkeep(repair));
        }
        assert_eq!(
            (damaged.audit_findings(), sound.audit_findings()),
            (vec![], vec![]),
            "{case}"
        );
        assert_same_state(
            &snapshot_bytes(&mut damaged.store),
            &snapshot_bytes(&mut sound.store),
        );
    }
}

#[test]
fn resumed_audit_reports_same_findings() {
    let mut node = node_with_task(1);
    node.store.modify_state_directly(|state| {
        rewrite_image(state, 1, |image| {
            image.locations[0].store = "old".to_owned()
        });
        leave_member_of_deleted_image(state);
        state.put_row(tables::IDS, &image_id(4).0, id_entry(4));
        state
            .changes_mut()
            .set_row_in_index_bitmap(&Posting::tag("t"), 1, true);
        for owner in ["a", "c"] {
            state.put_row(
                tables::USAGE,
                &tables::owner_usage_table_key(Some(owner)),
                None,
            );
        }
    });
    let whole = node.audit_findings();
    let mut bookmarks = Vec::new();
    assert_eq!(whole.len(), 6, "{whole:?}");
    let mut first = node.audit();
    while first.advance(1).unwrap().is_none() {
        let id = 100 + bookmarks.len() as u128;
        node.create(id, owned_by("b"));
        delete(&mut node, id);
        let mut next = node.audit();
        next.resume_from(first.bookmark());
        assert_eq!(next.bookmark(), first.bookmark());
        assert_eq!(next.advance(usize::MAX).unwrap().as_ref(), Some(&whole));
        bookmarks.push(first.bookmark().to_string());
    }
    for bookmark in ["records after 00000002", "indexes", "usage from c"] {
        assert!(
            bookmarks.iter().any(|other| other == bookmark),
            "{bookmark}: {bookmarks:?}"
        );
    }
}

#[test]
fn audit_reports_unrepairable_table_damage() {
    let cases: [(Damage, &str); 12] = [
        (
            |s| s.put_row(tables::IDS, &image_id(1).0, id_entry(2)),
            "does not point to its record",
        ),
        (
            |s| s.put_row(tables::RECORDS, &tables::row_key(1), None),
            "its record is missing",
        ),
        (
            |s| s.put_row(tables::RECORDS, &tables::row_key(1), Some(vec![0; 9])),
            "is damaged",
        ),
        (
            |s| {
                s.put_row(tables::IDS, &image_id(0).0, None);
                s.put_row(tables::RECORDS, &tables::row_key(0), None);
            },
            "a member but no record",
        ),
        (
            |s| s.put_row(tables::UPLOADS, &image_id(3).0, None),
            "saving without an upload",
        ),
        (
            |s| s.put_row(tables::TOMBSTONES, &image_id(4).0, None),
            "a pending delete but neither",
        ),
        (
            |s| {
                s.put_row(tables::IDS, &image_id(1).0, None);
                s.put_row(tables::TOMBSTONES, &image_id(1).0, Some(vec![0; 8]));
            },
            "does not point to its record",
        ),
        (
            |s| rewrite_image(s, 1, |image| image.status = Status::Importing),
            "importing without a task",
        ),
        (
            |s| {
                let task = Some(glimpse_model::import::TaskId([1; 16]));
                rewrite_image(s, 1, |image| {
                    image.import.get_or_insert_default().task = task
                });
            },
            "which has ended or does not exist",
        ),
        (
            |s| rewrite_image(s, 1, |image| image.locations.clear()),
            "active without a location",
        ),
        (
            |s| {
                rewrite_image(s, 1, |image| {
                    image.locations.push(image.locations[0].clone())
                })
            },
            "duplicate location",
        ),
        (
            |s| rewrite_image(s, 1, |image| image.locations[0].store = "old".to_owned()),
            "not configured",
        ),
    ];
    assert_eq!(populated_node().audit_findings(), []);
    for (damage, words) in cases {
        let mut node = populated_node();
        node.store.modify_state_directly(damage);
        let flaws = node.audit_findings();
        let finding = flaws.iter().find(|flaw| flaw.wrong.contains(words));
        let finding = finding.unwrap_or_else(|| panic!("{words}: {flaws:?}"));
        assert!(!matches!(finding.remedy, Remedy::Command(_)), "{finding:?}");
    }
}

#[test]
fn usage_recount_skips_owner_above_image_limit() {
    let mut node = populated_node();
    let owner = Some("c".to_owned());
    let bytes = 5;
    node.run(Command::Upkeep(UpkeepCommand::Miscount {
        owner: owner.clone(),
        bytes,
    }));
    for (most, live) in [(1, 105), (2, 100)] {
        let owner = owner.clone();
        node.run(Command::Upkeep(UpkeepCommand::RecountUsage { owner, most }));
        assert_eq!(node.view().usage("c").unwrap(), (live, 50));
    }
}

#[test]
fn expired_lease_is_dropped_unless_renewed() {
    let mut node = Node::new();
    let mut take = |until| {
        let duty = Duty {
            name: "any".to_owned(),
            node: 1,
            incarnation: 1,
            lease_until: Timestamp(until),
        };
        let stood_still = None;
        node.run(Command::Cluster(ClusterCommand::TakeDuty {
            duty,
            stood_still,
        }));
        node.audit_findings().pop().map(|flaw| flaw.remedy)
    };
    assert_eq!(take(u64::MAX), None);
    for (remedy, left) in [(take(1), 1), (take(2), 0)] {
        let Some(Remedy::Command(command)) = remedy else {
            panic!("{remedy:?}");
        };
        node.run(Command::Upkeep(command));
        assert_eq!(node.view().cluster().unwrap().duties.len(), left);
    }
}

#[test]
fn purge_frees_only_old_unreferenced_ids() {
    let mut node = populated_node();
    delete(&mut node, 3);
    let purge = |node: &mut Node, before| {
        let ids = [0, 3, 4].map(image_id);
        let before = Timestamp(before);
        node.run(Command::Upkeep(UpkeepCommand::Purge {
            ids: ids.to_vec(),
            before,
        }));
        ids.map(|id| node.view().id_taken(id).unwrap())
    };
    let (then, later) = (node.clock, node.clock + SECOND);
    assert_eq!(purge(&mut node, later), [true; 3]);
    node.run(Command::DataReaped { sequences: vec![1] });
    assert_eq!(purge(&mut node, then), [true; 3]);
    assert_eq!(purge(&mut node, later), [true, true, false]);
    node.create(4, attributes());
    assert_eq!(node.audit_findings(), []);
}

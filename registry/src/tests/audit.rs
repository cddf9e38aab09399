//! The audit finds what is planted, and its repairs lead back to the tables of a node that was never damaged.

use glimpse_replication::StateMachine as _;

use super::fixture::{Node, SECOND, assert_same_state, attributes, image_id, state};
use crate::{
    audit::Remedy,
    cluster::{ClusterCommand, Duty},
    command::Command,
    encoding::encode,
    image::{Attributes, Image, Timestamp},
    postings::{Kind, Posting},
    state::State,
    status::Status,
    tables::{self, Usage},
    upkeep::UpkeepCommand,
};

type Damage = fn(&mut State);

fn of(owner: &str) -> Attributes {
    Attributes {
        owner: Some(owner.to_owned()),
        ..attributes()
    }
}

fn delete(node: &mut Node, id: u128) {
    let (id, expected) = (image_id(id), None);
    node.run(Command::DeleteImage { id, expected });
}

/// Rows 0 to 2 are active, 3 is saving, 4 is deleted; 0 has a member.
fn filled() -> Node {
    let mut node = Node::new();
    for (id, owner) in (0..).zip(["a", "b", "c"]) {
        node.create_active(id, of(owner), 100);
    }
    node.create(3, of("c"));
    node.begin(3, 3, 50);
    node.create_active(4, of("a"), 7);
    delete(&mut node, 4);
    node.run(Command::AddMember {
        id: image_id(0),
        member: "m".to_owned(),
        quota: None,
    });
    node
}

fn rewrite(state: &mut State, row: u32, change: impl FnOnce(&mut Image)) {
    let before = tables::record(state, row).unwrap();
    let mut after = Image::clone(&before);
    change(&mut after);
    let record = Some(encode(&after).unwrap());
    state.put(tables::RECORDS, &tables::row_key(row), record);
    state.changes_mut().index(Some(&before), Some(&after));
}

#[test]
fn repairs_mend_the_one_node_that_is_damaged_and_leave_the_others_as_they_are() {
    let damages: [Damage; 8] = [
        |state| {
            let owner = Posting::owner(Some("c"));
            state.changes_mut().post(&owner, 2, false);
            state.put(tables::USAGE, &tables::owner_key(Some("c")), None);
        },
        |state| state.changes_mut().post(&Posting::tag("t"), 1, true),
        |state| state.changes_mut().post(&Posting::of(Kind::All), 4, true),
        |state| state.changes_mut().put_number(Kind::SizeBits, 0, 3),
        |state| {
            let pending = Posting::member("m", crate::image::MemberStatus::Pending);
            state.changes_mut().post(&pending, 0, false);
        },
        |state| {
            let usage = Usage {
                images: 1,
                ..Usage::default()
            };
            let key = tables::owner_key(Some("nobody"));
            state.put(tables::USAGE, &key, Some(encode(&usage).unwrap()));
        },
        |state| state.meta_mut().counters.images += 1,
        |state| state.meta_mut().counters.open_tasks += 1,
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        let [mut damaged, mut sound, mut untouched] = [filled(), filled(), filled()];
        damaged.store.checkpoint().unwrap();
        damaged.store.damage(damage);
        damaged.store.checkpoint().unwrap();
        let flaws = damaged.flaws();
        assert!(!flaws.is_empty(), "{case}");
        for node in [&mut damaged, &mut sound, &mut untouched] {
            // Between the look and the repair.
            node.create_active(5, of("c"), 9);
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
        assert_eq!(damaged.flaws(), [], "{case}");
        let expected = state(&mut untouched.store);
        assert_same_state(&state(&mut damaged.store), &expected);
        assert_same_state(&state(&mut sound.store), &expected);
    }
}

#[test]
fn what_no_command_repairs_is_told() {
    let cases: [(Damage, &str); 12] = [
        (
            |s| s.put(tables::IDS, &image_id(1).0, None),
            "does not lead",
        ),
        (
            |s| s.put(tables::RECORDS, &tables::row_key(1), None),
            "4 entries instead of 3",
        ),
        (
            |s| s.put(tables::RECORDS, &tables::row_key(1), Some(vec![0; 9])),
            "is damaged",
        ),
        (
            |s| {
                s.put(tables::IDS, &image_id(0).0, None);
                s.put(tables::RECORDS, &tables::row_key(0), None);
            },
            "a member but no record",
        ),
        (
            |s| s.put(tables::UPLOADS, &image_id(3).0, None),
            "saving without an upload",
        ),
        (
            |s| s.put(tables::TOMBSTONES, &image_id(4).0, None),
            "a pending delete but neither",
        ),
        (
            |s| s.put(tables::TASK_INDEX, b"x", Some(Vec::new())),
            "1 entries instead of 0",
        ),
        (
            |s| rewrite(s, 1, |it| it.status = Status::Importing),
            "importing without a task",
        ),
        (
            |s| {
                let task = Some(crate::task::TaskId([1; 16]));
                rewrite(s, 1, |it| it.import.get_or_insert_default().task = task);
            },
            "which is not open",
        ),
        (
            |s| rewrite(s, 1, |it| it.locations.clear()),
            "active without a location",
        ),
        (
            |s| rewrite(s, 1, |it| it.locations.push(it.locations[0].clone())),
            "twice",
        ),
        (
            |s| rewrite(s, 1, |it| it.locations[0].store = "old".to_owned()),
            "not configured",
        ),
    ];
    assert_eq!(filled().flaws(), []);
    for (damage, words) in cases {
        let mut node = filled();
        node.store.damage(damage);
        let flaws = node.flaws();
        let told = flaws.iter().find(|flaw| flaw.wrong.contains(words));
        let told = told.unwrap_or_else(|| panic!("{words}: {flaws:?}"));
        assert!(!matches!(told.remedy, Remedy::Command(_)), "{told:?}");
    }
}

#[test]
fn an_owner_with_too_many_images_is_not_counted_while_writes_wait() {
    let (mut node, owner, bytes) = (filled(), Some("c".to_owned()), 5);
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
fn a_lease_that_is_over_is_dropped_unless_it_was_renewed_since() {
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
        node.flaws().pop().map(|flaw| flaw.remedy)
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
fn an_id_is_freed_only_when_it_is_old_enough_and_nothing_of_its_image_is_left() {
    let mut node = filled();
    delete(&mut node, 3);
    let purge = |node: &mut Node, before| {
        let (ids, before) = ([0, 3, 4].map(image_id), Timestamp(before));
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
    assert_eq!(node.flaws(), []);
}

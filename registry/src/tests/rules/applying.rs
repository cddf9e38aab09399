//! Tests that commands are applied once and in order, and that undecodable ones are not applied at all. Also tests
//! snapshots and views.

use glimpse_base::Timestamp;
use glimpse_model::{image::MemberStatus, query::Scope};
use glimpse_replication::{Committed, StateMachine as _};
use redb::backends::InMemoryBackend;

use super::{add_member, delete, update};
use crate::{
    command::Command,
    dedup::ENTRIES_PER_GROUP,
    outcome::{Outcome, Rejection},
    store::Remember,
    tests::fixture::{
        DEDUP_LIMITS, Node, assert_same_state, attributes, begin, dedup_limits, entry, finish,
        image, image_id, member, query, rejection, snapshot_bytes,
    },
};

#[test]
fn duplicate_command_is_applied_once() {
    let mut node = Node::new();
    let command = Command::CreateImage {
        id: image_id(1),
        attributes: attributes(),
    };
    let entries = [
        entry(1, 9, 5, command.clone()),
        entry(2, 9, 6, command.clone()),
    ];
    let outcomes = node.store.apply(&entries).unwrap();
    assert_eq!(outcomes[0], outcomes[1]);
    let before = node.view().image(image_id(1)).unwrap();
    let later = node.store.apply(&[entry(3, 9, 7, delete(1))]).unwrap();
    assert_eq!(later[0], outcomes[0]);
    assert_eq!(node.view().image(image_id(1)).unwrap(), before);
    assert_eq!(node.store.applied_index(), 3);
}

#[test]
fn duplicate_command_repeats_rejection() {
    let mut node = Node::new();
    let first = node.store.apply(&[entry(1, 9, 5, delete(1))]).unwrap();
    node.index = 1;
    node.create(1, attributes());
    let again = node.store.apply(&[entry(3, 9, 5, delete(1))]).unwrap();
    assert_eq!(first, again);
    assert!(node.view().image(image_id(1)).unwrap().is_some());
}

#[test]
fn deduplication_evicts_oldest_command_first() {
    let mut node = Node::from_backend(InMemoryBackend::new(), dedup_limits(2 * ENTRIES_PER_GROUP));
    // Fill four groups of the deduplication history: one that is evicted, two that are kept, and the newest.
    let last = 4 * ENTRIES_PER_GROUP - 1;
    for id in 1..=last {
        node.create(id.into(), attributes());
    }
    let again = |id: u64| Command::CreateImage {
        id: image_id(id.into()),
        attributes: attributes(),
    };
    // The history must also survive reloading the tables.
    for reopened in [false, true] {
        if reopened {
            let state = snapshot_bytes(&mut node.store);
            node.store.restore(node.index, &state).unwrap();
        }
        for id in [ENTRIES_PER_GROUP, last] {
            let repeated = node.entry(id, again(id));
            let outcome = node.store.apply(&[repeated]).unwrap().remove(0);
            assert_eq!(u64::from(image(outcome).row), id - 1);
        }
    }
    // A command that was evicted from the history is applied again, and is rejected because its image exists.
    let forgotten = node.entry(ENTRIES_PER_GROUP - 1, again(ENTRIES_PER_GROUP - 1));
    let outcome = node.store.apply(&[forgotten]).unwrap().remove(0);
    assert_eq!(rejection(outcome), Rejection::IdTaken);
}

#[test]
fn unknown_command_faults_without_changes() {
    let mut node = Node::new();
    let good = entry(1, 1, 1, delete(1));
    for bytes in [&[2_u8, 0][..], &[1, 0xff], &[1]] {
        let bad = Committed {
            index: 2,
            command: bytes::Bytes::copy_from_slice(bytes),
        };
        node.store.apply(&[good.clone(), bad]).unwrap_err();
        assert_eq!(node.store.applied_index(), 0);
    }
    let mut longer = good.command.to_vec();
    longer.push(0);
    let bad = Committed {
        index: 1,
        command: longer.into(),
    };
    node.store.apply(&[bad]).unwrap_err();
    assert_eq!(node.store.apply(&[good]).unwrap().len(), 1);
}

#[test]
fn reapplying_log_entry_fails() {
    let mut node = Node::new();
    let one = entry(1, 1, 1, delete(1));
    node.store.apply(std::slice::from_ref(&one)).unwrap();
    node.store.apply(&[one]).unwrap_err();
}

#[test]
fn empty_entry_only_advances_index() {
    let mut node = Node::new();
    let empty = Committed {
        index: 1,
        command: bytes::Bytes::new(),
    };
    assert_eq!(node.store.apply(&[empty]).unwrap(), [Outcome::Done]);
    assert_eq!(node.store.applied_index(), 1);
    assert_eq!(node.view().time(), Timestamp(0));
}

#[test]
fn snapshot_restores_everything_or_nothing() {
    let mut node = Node::new();
    node.create_active(1, attributes(), 10);
    node.run(add_member(1, "q"));
    node.create(2, attributes());
    node.begin(2, 2, 5);
    node.create_active(3, attributes(), 4);
    node.run(delete(3));
    let snapshot = snapshot_bytes(&mut node.store);

    let mut other = Node::new();
    let other_image = other.create(9, attributes());
    let mut flipped = snapshot.clone();
    flipped[100] ^= 1;
    let cut = snapshot[..snapshot.len() - 1].to_vec();
    for bad in [cut, flipped, b"glimpseS".to_vec(), Vec::new()] {
        other.store.restore(node.index, &bad).unwrap_err();
        assert_eq!(other.image(9), other_image);
    }
    other.store.restore(node.index - 1, &snapshot).unwrap_err();

    other.store.restore(node.index, &snapshot).unwrap();
    assert_eq!(other.store.applied_index(), node.index);
    assert_eq!(other.store.durable_index(), node.index);
    assert_same_state(&snapshot_bytes(&mut other.store), &snapshot);
    assert_eq!(other.view().image(image_id(9)).unwrap(), None);
    // Both nodes must stay identical after a further command.
    other.index = node.index;
    for node in [&mut node, &mut other] {
        image(node.run(finish(2, 2, 5, None)));
    }
    assert_same_state(
        &snapshot_bytes(&mut node.store),
        &snapshot_bytes(&mut other.store),
    );
}

#[test]
fn view_ignores_later_writes() {
    let mut node = Node::new();
    node.create(1, attributes());
    let view = node.view();
    node.run(delete(1));
    node.create(2, attributes());
    node.store.checkpoint().unwrap();
    assert!(view.image(image_id(1)).unwrap().is_some());
    assert_eq!(view.list(&query(Scope::Anonymous)).unwrap().len(), 0);
    let admin = Scope::Admin { project: None };
    assert_eq!(view.list(&query(admin)).unwrap().len(), 1);
    assert_eq!(view.applied_index(), 1);
}

#[test]
fn old_view_keeps_its_data_after_checkpoint() {
    let mut node = Node::new();
    let old = node.create(1, attributes());
    node.store.checkpoint().unwrap();
    let view = node.view();
    node.run(update(&node, 1, |a| a.min_ram = 7));
    node.store.checkpoint().unwrap();
    assert_eq!(node.image(1).attributes.min_ram, 7);
    assert_eq!(*view.image(image_id(1)).unwrap().unwrap(), old);
    assert_eq!(node.image(1).attributes.min_ram, 7);
}

#[test]
fn open_tables_exclude_a_second_writer() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tables.redb");
    let store = crate::store::Store::open(&path, 1 << 20, DEDUP_LIMITS).unwrap();
    assert!(matches!(
        redb::Database::open(&path),
        Err(redb::DatabaseError::DatabaseAlreadyOpen)
    ));
    drop(store);
    crate::store::Store::open(&path, 1 << 20, DEDUP_LIMITS).unwrap();
}

#[test]
fn unknown_table_format_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tables.redb");
    drop(crate::store::Store::open(&path, 1 << 20, DEDUP_LIMITS).unwrap());
    {
        let database = redb::Database::open(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction
            .open_table(crate::tables::META.redb_definition())
            .unwrap()
            .insert(crate::tables::FORMAT_KEY, 9_u32.to_be_bytes().as_slice())
            .unwrap();
        transaction.commit().unwrap();
    }
    let error = crate::store::Store::open(&path, 1 << 20, DEDUP_LIMITS)
        .err()
        .unwrap();
    assert!(matches!(
        error,
        crate::OpenError::Format { found: 9, known: 2 }
    ));
}

#[test]
fn duplicate_command_returns_current_record() {
    let mut node = Node::new();
    let create = Command::CreateImage {
        id: image_id(1),
        attributes: attributes(),
    };
    let share = add_member(1, "q");
    let begin = begin(1, 1, 5, None, Timestamp(u64::MAX));
    node.store
        .apply(&[
            entry(1, 101, 5, create.clone()),
            entry(2, 102, 5, share.clone()),
            entry(3, 103, 5, begin.clone()),
        ])
        .unwrap();
    node.index = 3;
    node.run(update(&node, 1, |a| a.min_ram = 7));
    node.run(Command::SetMemberStatus {
        id: image_id(1),
        member: "q".to_owned(),
        status: MemberStatus::Accepted,
    });
    let now = node.image(1);
    assert!(now.upload.is_some());
    let mut again = |id, command: &Command| {
        let entry = node.entry(id, command.clone());
        node.store.apply(&[entry]).unwrap().remove(0)
    };
    assert_eq!(image(again(101, &create)), now);
    assert_eq!(image(again(103, &begin)), now);
    let shared = member(again(102, &share));
    assert_eq!(shared.status, MemberStatus::Accepted);
    // After the image is deleted, a repeated command still reports success.
    again(200, &delete(1));
    assert_eq!(again(101, &create), Outcome::Done);
    assert_eq!(again(102, &share), Outcome::Done);
    assert_eq!(node.view().image_count(), 0);
}

#[test]
fn deduplication_history_size_is_bounded() {
    let mut node = Node::from_backend(
        InMemoryBackend::new(),
        Remember {
            entries: 1000,
            bytes: 2000,
        },
    );
    node.create(1, attributes());
    let before = snapshot_bytes(&mut node.store).len();
    let big = "x".repeat(100_000);
    for round in 0..100 {
        let value = Some(format!("{round}{big}"));
        image(node.run(update(&node, 1, |a| {
            a.properties.insert("big".to_owned(), value);
        })));
    }
    // The state may grow by the record's size, plus as much again for everything else.
    let after = snapshot_bytes(&mut node.store).len();
    assert!(after < before + 2 * big.len(), "{after} bytes");
    for name in 0..500 {
        let name = format!("{name}{}", "m".repeat(200));
        node.run(Command::AddMember {
            id: image_id(1),
            member: name.clone(),
            quota: None,
        });
        let id = image_id(1);
        node.run(Command::RemoveMember { id, member: name });
    }
    let bytes = snapshot_bytes(&mut node.store).len();
    // Allow for the history's byte limit plus the newest group, which does not count toward it.
    let most = 2000 + ENTRIES_PER_GROUP as usize * 300;
    assert!(bytes < after + most, "{bytes} bytes after {after}");
    // The newest command is still deduplicated.
    let last = Command::RemoveMember {
        id: image_id(1),
        member: "never".to_owned(),
    };
    let entry = node.entry(node.index, last);
    assert_eq!(node.store.apply(&[entry]).unwrap(), [Outcome::Done]);
}

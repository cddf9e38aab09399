//! Tests checkpoints on a disk that fills up while they are written.

use std::sync::atomic::Ordering;

use glimpse_replication::StateMachine as _;
use rand::RngExt as _;
use redb::{StorageBackend, backends::InMemoryBackend};

use super::fixture::{
    CACHE, Disk, Node, assert_same_state, attributes, bytes, dedup_limits, image_id, seeded_rng,
};
use crate::{command::Command, deferred_writes::DeferringBackend, store::Store};

fn open(disk: &Disk) -> Node {
    let mut store =
        Store::open_on_storage_backend(disk.clone(), CACHE, dedup_limits(40), false).unwrap();
    store.tolerate_full_disk();
    Node::from_store(store)
}

/// Creates large images until the node has `count`.
fn create_images(node: &mut Node, count: u64) {
    while node.index < count {
        let mut attributes = attributes();
        attributes.name = Some("n".repeat(30_000));
        let id = image_id(node.index.into());
        node.run(Command::CreateImage { id, attributes });
    }
}

fn assert_has_images(node: &Node, count: u64) {
    let mut expected = open(&Disk::new());
    create_images(&mut expected, count);
    assert_same_state(
        &bytes(&node.store.reader().view()),
        &bytes(&expected.store.reader().view()),
    );
}

/// Returns a node with 5 durable images, whose checkpoint of 30 images had space for only `writes` writes.
fn fill_disk_during_checkpoint(disk: &Disk, writes: usize) -> Node {
    let mut node = open(disk);
    create_images(&mut node, 5);
    node.store.checkpoint().unwrap();
    create_images(&mut node, 30);
    disk.fill_after(writes);
    node.store.checkpoint().unwrap();
    node
}

/// Calls `check` once for each write of a checkpoint, with a disk that became full at that write.
fn for_each_write(check: impl Fn(&Disk, Node)) {
    for writes in 0.. {
        let disk = Disk::new();
        let node = fill_disk_during_checkpoint(&disk, writes);
        if node.store.durable_index() == 30 {
            assert!(writes > 25, "{writes}");
            return;
        }
        check(&disk, node);
    }
}

#[test]
fn checkpoint_resumes_when_space_returns() {
    for_each_write(|disk, mut node| {
        create_images(&mut node, 31);
        assert_eq!(node.store.checkpoint().unwrap(), 5);
        assert_has_images(&node, 31);

        disk.fill_after(usize::MAX);
        assert_eq!(node.store.checkpoint().unwrap(), 31);
        drop(node);
        assert_has_images(&open(disk), 31);
    });
}

#[test]
fn unfinished_checkpoint_leaves_consistent_tables() {
    for_each_write(|disk, node| {
        disk.fill_after(usize::MAX);
        drop(node);
        let node = open(disk);
        assert!([5, 30].contains(&node.index), "{}", node.index);
        assert_has_images(&node, node.index);
    });
}

#[test]
fn failed_sync_of_resumed_checkpoint_is_fatal() {
    let disk = Disk::new();
    let mut node = fill_disk_during_checkpoint(&disk, 3);
    disk.fill_after(usize::MAX);
    disk.good.store(0, Ordering::Relaxed);
    assert!(node.store.checkpoint().is_err());
    assert!(node.store.checkpoint().is_err());
    assert_eq!(node.store.durable_index(), 5);
}

#[test]
fn snapshot_after_unfinished_checkpoint_is_durable_or_fails() {
    let mut leader = open(&Disk::new());
    create_images(&mut leader, 40);
    let snapshot = leader.store.snapshot().unwrap();
    let disk = Disk::new();
    let mut node = fill_disk_during_checkpoint(&disk, 3);
    assert!(node.store.restore(40, &*snapshot).is_err());

    disk.fill_after(usize::MAX);
    node.store.restore(40, &*snapshot).unwrap();
    drop(node);
    assert_has_images(&open(&disk), 40);
}

#[test]
fn full_disk_is_an_error_by_default() {
    let disk = Disk::new();
    let mut node = Node::from_backend(disk.clone(), dedup_limits(40));
    create_images(&mut node, 1);
    disk.fill_after(0);
    assert!(node.store.checkpoint().is_err());
}

fn read(file: &impl StorageBackend, start: u64, end: u64) -> Vec<u8> {
    let mut bytes = vec![0xff; usize::try_from(end - start).unwrap()];
    file.read(start, &mut bytes).unwrap();
    bytes
}

#[test]
fn reads_include_deferred_writes() {
    let mut rng = seeded_rng();
    let disk = Disk::new();
    let backend = DeferringBackend::new(disk.clone());
    let model = InMemoryBackend::new();
    for _ in 0..5000 {
        let length = model.len().unwrap();
        let start = rng.random_range(0..=length);
        let end = rng.random_range(start..=length);
        assert_eq!(backend.len().unwrap(), length);
        assert_eq!(read(&backend, start, end), read(&model, start, end));
        match rng.random_range(0..8) {
            0 => {
                disk.fill_after(rng.random_range(0..20));
                if backend.retry_deferred_writes().unwrap() {
                    assert_eq!(read(&disk, 0, length), read(&model, 0, length));
                }
            }
            1 => {
                let length = rng.random_range(0..100);
                backend.defer_if_full(|| backend.set_len(length)).unwrap();
                model.set_len(length).unwrap();
            }
            _ => {
                let data: Vec<u8> = (start..end).map(|_| rng.random()).collect();
                backend
                    .defer_if_full(|| backend.write(start, &data))
                    .unwrap();
                model.write(start, &data).unwrap();
            }
        }
    }
}

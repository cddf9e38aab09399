//! Tests checkpoints on disks whose syncs are slow or fail.

use std::sync::atomic::Ordering;

use glimpse_replication::StateMachine as _;

use super::fixture::{CACHE, Disk, SECOND, attributes, dedup_limits, entry, image_id};
use crate::{command::Command, store::Store};

fn open(disk: &Disk) -> Store {
    Store::open_on_storage_backend(disk.clone(), CACHE, dedup_limits(40), false).unwrap()
}

fn make_image(store: &mut Store, index: u64) {
    let id = image_id(index.into());
    let attributes = attributes();
    let command = Command::CreateImage { id, attributes };
    let time = index * SECOND;
    store.apply(&[entry(index, index, time, command)]).unwrap();
}

fn has_image(store: &Store, index: u64) -> bool {
    let image = store.reader().view().image(image_id(index.into()));
    image.unwrap().is_some()
}

#[test]
fn durable_index_advances_only_after_checkpoint_sync() {
    let disk = Disk::new();
    let mut store = open(&disk);
    make_image(&mut store, 1);
    let gate = disk.block_syncs();
    store.begin_checkpoint().unwrap();
    make_image(&mut store, 2);
    assert!(has_image(&store, 1) && has_image(&store, 2));
    store.begin_checkpoint().unwrap();
    assert_eq!(store.durable_index(), 0);
    drop(gate);
    assert_eq!(store.checkpoint().unwrap(), 2);
}

#[test]
fn failed_sync_stops_further_checkpoints() {
    let mut failed = 0;
    for good in 0.. {
        let disk = Disk::new();
        let mut store = open(&disk);
        make_image(&mut store, 1);
        disk.good.store(good, Ordering::Relaxed);
        if store.checkpoint().is_ok() {
            break;
        }
        failed += 1;
        assert_eq!(store.durable_index(), 0);
        assert!(store.begin_checkpoint().is_err());
        assert!(store.checkpoint().is_err());
        assert_eq!(store.durable_index(), 0);
        assert!(has_image(&store, 1));
    }
    assert!(failed > 1, "a durable commit syncs twice");
}

#[test]
fn memory_threshold_triggers_checkpoint() {
    let disk = Disk::new();
    let mut store = open(&disk);
    let gate = disk.block_syncs();
    let mut index = 0;
    let mut grow = |store: &mut Store, bytes| {
        while store.reader().view().state().unwritten_bytes().1 < bytes {
            index += 1;
            make_image(store, index);
        }
        store.settle().unwrap();
        index
    };
    let first = grow(&mut store, CACHE / 8 * 3);
    assert_eq!(store.durable_index(), 0);
    grow(&mut store, CACHE / 8 * 3);
    drop(gate);
    let last = grow(&mut store, CACHE / 8 * 5);
    assert!(store.durable_index() >= first);
    assert_eq!(store.checkpoint().unwrap(), last);
    assert!((1..=last).all(|index| has_image(&store, index)));
}

//! Tests that rescuing damaged tables keeps the intact records and builds consistent indexes for them.

use std::{fs, path::Path};

use glimpse_replication::StateMachine as _;

use super::fixture::{Node, assert_same_state, attributes, image_id, snapshot_bytes};
use crate::{
    command::Command,
    recount,
    rescue::{RescueLosses, copy_intact_rows, release_lost_image_ids},
    store::{Remember, Store},
};

const IMAGES: u128 = 200;
const PAGE_BYTES: usize = 4096;

fn open(path: &Path) -> Store {
    Store::open(path, 8 << 20, Remember::STANDARD).unwrap()
}

/// Builds tables with images, members, an upload and a pending delete. Returns their snapshot and their file's
/// contents.
fn populated_tables() -> (Vec<u8>, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tables");
    let mut node = Node::from_store(open(&path));
    for id in 0..=IMAGES {
        node.create_active(id, attributes(), 100);
        node.run(Command::AddMember {
            id: image_id(id),
            member: "member".to_owned(),
            quota: None,
        });
    }
    let id = image_id(IMAGES);
    let expected = None;
    node.run(Command::DeleteImage { id, expected });
    node.create(1000, attributes());
    node.begin(1000, 1000, 50);
    node.store.checkpoint().unwrap();
    let snapshot = snapshot_bytes(&mut node.store);
    drop(node);
    (snapshot, fs::read(path).unwrap())
}

fn rescue_from_bytes(file: &[u8]) -> Option<(Node, RescueLosses)> {
    let folder = tempfile::tempdir().unwrap();
    let damaged = folder.path().join("damaged");
    fs::write(&damaged, file).unwrap();
    let mut store = open(&folder.path().join("new"));
    let left_out = copy_intact_rows(&damaged, &mut store).ok()?;
    release_lost_image_ids(&mut store, &left_out);
    Some((Node::from_store(store), left_out))
}

#[test]
fn rescue_copies_intact_tables_unchanged() {
    let (snapshot, file) = populated_tables();
    let (mut node, left_out) = rescue_from_bytes(&file).unwrap();
    assert!(
        left_out.images.is_empty() && left_out.tables.is_empty(),
        "{left_out:?}"
    );
    assert_same_state(&snapshot_bytes(&mut node.store), &snapshot);
}

#[test]
fn rescue_recovers_records_with_corrupt_keys() {
    let (_, file) = populated_tables();
    let last_rows = [198_u32, 199].map(u32::to_be_bytes).concat();
    let tombstone = image_id(IMAGES).0;
    let mut hits = 0;
    // Corrupt one key at a time: make two row numbers equal, or give the tombstone the id of a live image.
    for (key, wrong) in [(&last_rows[..], 198), (&tombstone[..], 199)] {
        let mut damaged = file.clone();
        for at in (0..file.len()).filter(|at| file[*at..].starts_with(key)) {
            damaged[at + key.len() - 1] = wrong;
            hits += 1;
        }
        let (node, left_out) = rescue_from_bytes(&damaged).unwrap();
        assert_eq!(left_out.images, []);
        for id in [198, 199] {
            assert_eq!(node.image(id).id, image_id(id));
            assert_eq!(
                recount::read_image_deletion_time(node.view().state(), image_id(id)).unwrap(),
                None
            );
        }
    }
    assert!(hits >= 2, "{hits}");
}

#[test]
fn rescue_reports_every_lost_record() {
    let (_, file) = populated_tables();
    let is_used = |at: &usize| file[*at..*at + PAGE_BYTES].iter().any(|byte| *byte != 0);
    let mut partial = 0;
    for at in (0..file.len()).step_by(PAGE_BYTES).filter(is_used) {
        let mut damaged = file.clone();
        damaged[at..at + PAGE_BYTES].fill(0xa5);
        let Some((node, left_out)) = rescue_from_bytes(&damaged) else {
            continue;
        };
        let view = node.view();
        let is_lost = |id: &_| view.image(*id).unwrap().is_none();
        let lost = Vec::from_iter((0..IMAGES).map(image_id).filter(is_lost));
        let is_reported = |id| left_out.images.contains(id);
        assert!(lost.iter().all(is_reported), "byte {at}: {left_out:?}");
        if (1..IMAGES as usize).contains(&lost.len()) && !is_lost(&image_id(1000)) {
            assert_eq!(node.audit_findings(), [], "byte {at}");
            partial += 1;
        }
    }
    assert!(partial > 1, "{partial}");
}

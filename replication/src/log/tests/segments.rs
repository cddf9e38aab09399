//! Tests of when segments are created and removed.

use super::{append, entry, hard_state, open, open_at};
use crate::{log::scan::list_log_segment_numbers, testing::SimDisk};

#[test]
fn obsolete_segments_are_removed_oldest_first() {
    let disk = SimDisk::default();
    let mut log = open(&disk).unwrap();
    for index in 2..=40 {
        append(&mut log, [entry(index, 1, 300)]);
    }
    log.set_hard_state(hard_state(1, 1, 40));
    log.compact(40).unwrap();
    let before = list_log_segment_numbers(&disk).unwrap();
    assert!(before.len() > 3 && before[0] == 1, "{before:?}");
    for gone in 1..before.len() {
        log.prepare_next_segment().unwrap();
        assert_eq!(list_log_segment_numbers(&disk).unwrap(), before[gone..]);
    }
    log.prepare_next_segment().unwrap();
    assert_eq!(list_log_segment_numbers(&disk).unwrap().len(), 1);
    drop(log);
    assert!(open_at(&disk, 40).is_ok());
}

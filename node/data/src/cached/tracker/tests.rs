//! Tests of the per-image cache state, its limits and its file.

use super::*;

fn id(number: u8) -> ImageId {
    ImageId([number; 16])
}

fn open_tracker(dir: &Path) -> CachedImageTracker {
    let config = CacheConfig {
        max_image_stats: 16,
        queue: 2,
        ..CacheConfig::default()
    };
    CachedImageTracker::open(dir, &config)
}

#[test]
fn stats_limit_keeps_most_recent_images() {
    let dir = tempfile::tempdir().unwrap();
    let cached = open_tracker(dir.path());
    for number in 0..200 {
        cached.note_read(id(number), None, true, Timestamp(number.into()));
        let accounts = cached.accounts();
        assert!(accounts.len() <= 16);
        assert_eq!(accounts[0].0, id(number));
    }
    assert!(cached.accounts().len() >= 14);
}

#[test]
fn equal_timestamps_do_not_drop_all_stats() {
    let dir = tempfile::tempdir().unwrap();
    let cached = open_tracker(dir.path());
    for number in 0..200 {
        cached.note_read(id(number), None, false, Timestamp(7));
    }
    assert!(cached.accounts().len() >= 14);
}

#[test]
fn further_reads_need_no_exclusive_lock() {
    let dir = tempfile::tempdir().unwrap();
    let cached = open_tracker(dir.path());
    let manifest = Some(ManifestName([3; 32]));
    cached.note_read(id(1), manifest, true, Timestamp(5));

    let shared = cached.state.read();
    cached.note_read(id(1), manifest, false, Timestamp(6));
    cached.note_read(id(1), manifest, true, Timestamp(7));
    drop(shared);
    let stats = cached.stats_of(id(1)).unwrap();
    assert_eq!((stats.hits, stats.modified, stats.accessed), (2, 6, 7));
}

#[test]
fn oldest_unsaved_read_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let cached = open_tracker(dir.path());
    for time in [7, 8] {
        cached.note_read(id(1), None, true, Timestamp(time));
    }
    assert_eq!(cached.unsaved_since(), Some(Timestamp(7)));
    cached.save().unwrap();
    assert_eq!(cached.unsaved_since(), None);
}

#[test]
fn state_is_saved_only_after_changes() {
    let dir = tempfile::tempdir().unwrap();
    let cached = open_tracker(dir.path());
    cached.save().unwrap();
    let file = dir.path().join(STATE_FILE);
    assert!(!file.exists());
    let manifest = ManifestName([3; 32]);
    cached.note_read(id(1), Some(manifest), false, Timestamp(5));
    cached.note_read(id(1), None, true, Timestamp(6));
    assert!(cached.enqueue(id(2)) && cached.enqueue(id(3)) && cached.enqueue(id(2)));
    assert!(!cached.enqueue(id(4)));
    cached.save().unwrap();
    fs::remove_file(&file).unwrap();
    cached.save().unwrap();
    assert!(!file.exists());
    cached.requeue(id(2));
    cached.save().unwrap();
    let cached = open_tracker(dir.path());
    let account = AccessStats {
        hits: 1,
        accessed: 6,
        modified: 5,
        manifest: Some(manifest.0),
        near: None,
    };
    assert_eq!(cached.accounts(), [(id(1), account)]);
    assert_eq!(cached.queue(), [id(3), id(2)]);
    fs::write(&file, "{").unwrap();
    assert!(open_tracker(dir.path()).queue().is_empty());
}

#[test]
fn prefetch_failure_is_kept_until_requeued() {
    let dir = tempfile::tempdir().unwrap();
    let cached = open_tracker(dir.path());
    for number in 0..100 {
        cached.note_failed(id(number), "because".into(), Timestamp(1));
    }
    assert_eq!(cached.failures().len(), MAX_FAILURES);
    assert!(cached.enqueue(id(99)));
    assert_eq!(cached.failures().len(), MAX_FAILURES - 1);
    cached.note_fetched(id(99), ManifestName([0; 32]), None, Timestamp(2));
    assert_eq!((cached.next(), cached.knows(id(99))), (None, true));
}

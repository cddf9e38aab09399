//! Tests of files that are served in place.

use rustix::fs::{Advice, fadvise};

use super::*;

#[tokio::test]
async fn pages_of_the_file_are_dropped_once_the_cache_has_both_of_their_chunks() {
    let dir = dir_on_disk();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let chunks = [full_chunk(1), full_chunk(2)];
    let path = dir.path().join("image");
    fs::write(&path, [&chunks[0].1[..], &chunks[1].1].concat()).unwrap();
    let stored = fs::File::open(&path).unwrap();
    stored.sync_all().unwrap();
    fadvise(&stored, 0, None, Advice::DontNeed).unwrap();

    let file = Arc::new(cache.open_local_image_file(&path, 2 * MIB as u64).unwrap());
    let verify = |index: u32| file.verify(index, chunks[index as usize].0).is_some();
    assert!(verify(0) && verify(1));

    cache.move_local_file_chunk(&file, 0, chunks[0].0);
    assert!(file.is_resident(0) && file.is_resident(1));
    let earlier_slice = cache.get_local_file_chunk(&file, 1).unwrap();

    cache.move_local_file_chunk(&file, 1, chunks[1].0);
    let copy = cache.copy_from_local_file(&file, &earlier_slice[100..5000]);
    assert!(copy.unwrap() == chunks[1].1[100..5000]);
    assert!(!file.is_resident(0) && !file.is_resident(1));

    for (index, (name, data)) in (0..).zip(&chunks) {
        assert!(cache.get(*name).unwrap() == data);
        assert!(cache.get_local_file_chunk(&file, index).is_none());
        assert!(verify(index), "the file can serve the chunk again");
    }
}

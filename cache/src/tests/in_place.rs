//! Tests of files that are served in place.

use std::{fs::File, io::IoSliceMut};

use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, preadv2},
};

use super::*;

#[tokio::test]
async fn pages_of_the_file_are_dropped_once_the_cache_has_both_of_their_chunks() {
    let dir = dir_on_disk();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let chunks = [full_chunk(1), full_chunk(2)];
    let path = dir.path().join("image");
    fs::write(&path, [&chunks[0].1[..], &chunks[1].1].concat()).unwrap();
    let stored = File::open(&path).unwrap();
    stored.sync_all().unwrap();
    fadvise(&stored, 0, None, Advice::DontNeed).unwrap();

    let file = Arc::new(cache.open_local_image_file(&path, 2 * MIB as u64).unwrap());
    let verify = |index: u32| file.verify(index, chunks[index as usize].0).is_some();
    let is_in_memory = || {
        let mut byte = [0];
        let buffers = &mut [IoSliceMut::new(&mut byte)];
        preadv2(&stored, buffers, 0, ReadWriteFlags::NOWAIT) != Err(Errno::AGAIN)
    };
    assert!(verify(0) && verify(1));

    cache.store_local_file_chunk(&file, 0, chunks[0].0);
    assert!(is_in_memory());
    assert!(cache.get_local_file_chunk(&file, 1).is_some());

    cache.store_local_file_chunk(&file, 1, chunks[1].0);
    assert!(!is_in_memory());
    for (index, (name, data)) in (0..).zip(&chunks) {
        assert!(cache.get(*name).unwrap() == data);
        assert!(cache.get_local_file_chunk(&file, index).is_none());
        assert!(verify(index), "the file can serve the chunk again");
    }
}

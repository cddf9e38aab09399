//! Tests of the pool in isolation, including a large index and a full disk.

use std::{fs, os::fd::AsRawFd as _, time::Duration};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

use super::{index::IndexEntry, map::Residency, *};
use crate::chunk::CHUNK_SIZE;

fn slot_contents(number: u32) -> SlotContents {
    let name = ChunkName::of([number.to_le_bytes()]);
    SlotContents {
        name,
        len: 1 + number % 1000,
    }
}

fn index_entry(number: u32) -> IndexEntry {
    let held = slot_contents(number);
    IndexEntry {
        contents: held,
        priority: 0,
    }
}

fn disk(pool: &Pool) -> &Disk {
    pool.disk.as_ref().unwrap()
}

fn open_pool(dir: &std::path::Path, size: u64) -> Pool {
    let checks = VerifyIntervals::new(Duration::from_secs(600), Duration::ZERO);
    Pool::open(Settings {
        dir: dir.to_owned(),
        size,
        keep_free: 0,
        sendfile: true,
        intervals: checks,
    })
    .unwrap()
}

/// Replaces a file with a link to a memfd that has its content. Sealing that simulates a disk that has become full.
fn move_to_memfd(path: &std::path::Path) -> fs::File {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let mut memfd = fs::File::from(memfd_create("index", flags).unwrap());
    io::copy(&mut fs::File::open(path).unwrap(), &mut memfd).unwrap();
    fs::remove_file(path).unwrap();
    let link = format!("/proc/{}/fd/{}", std::process::id(), memfd.as_raw_fd());
    std::os::unix::fs::symlink(link, path).unwrap();
    memfd
}

#[test]
fn index_catches_up_after_failed_writes() {
    let contents = |number: u32| [5, 70].contains(&number).then(|| slot_contents(number));
    for is_damaged in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("index.redb");
        let (index, _) = Index::open(&path, 1000).unwrap();
        index.mark_dirty(5);
        index.write(contents).unwrap();
        drop(index);

        let sealed = move_to_memfd(&path);
        let (index, _) = Index::open(&path, 1000).unwrap();
        fcntl_add_seals(&sealed, SealFlags::WRITE).unwrap();
        index.mark_dirty(70);
        index.write(contents).unwrap_err();
        index.write(contents).unwrap_err();

        // A seal cannot be removed, so a copy stands for the file once the disk has room again.
        let mut bytes = fs::read(&path).unwrap();
        if is_damaged {
            bytes.fill(7);
        }
        fs::remove_file(&path).unwrap();
        fs::write(&path, bytes).unwrap();
        index.write(contents).unwrap();
        drop(index);

        let (_, found) = Index::open(&path, 1000).unwrap();
        assert_eq!(found[5], Some(index_entry(5)));
        assert_eq!(found[70], Some(index_entry(70)));
    }
}

#[test]
fn large_index_loads_completely() {
    const ENTRIES: u32 = 100_000;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index.redb");
    let (index, found) = Index::open(&path, ENTRIES).unwrap();
    assert!(found.is_empty());
    for number in 0..ENTRIES {
        index.mark_dirty(number);
    }
    index
        .write(|number| (number % 7 != 0).then(|| slot_contents(number)))
        .unwrap();
    // A copy of the open file is what `kill -9` would leave.
    let copy = dir.path().join("copy.redb");
    fs::copy(&path, &copy).unwrap();
    let begun = Instant::now();
    let (_, found) = Index::open(&copy, ENTRIES).unwrap();
    println!(
        "read in {:?}, {} bytes",
        begun.elapsed(),
        fs::metadata(&copy).unwrap().len()
    );
    for number in 0..ENTRIES {
        let expected = (number % 7 != 0).then(|| index_entry(number));
        assert_eq!(found[number as usize], expected);
    }
}

#[test]
fn index_write_replaces_earlier_entry() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index.redb");
    let (index, _) = Index::open(&path, 1000).unwrap();
    index.mark_dirty(5);
    index.mark_dirty(70);
    index.write(|number| Some(slot_contents(number))).unwrap();
    index.mark_dirty(70);
    index.write(|_| None).unwrap();
    drop(index);
    let (index, found) = Index::open(&path, 1000).unwrap();
    assert_eq!(found[5], Some(index_entry(5)));
    assert!(found[64..].iter().all(Option::is_none));
    drop(index);
    // With a smaller pool, entries beyond its size are not loaded.
    let (_, found) = Index::open(&path, 5).unwrap();
    assert_eq!(
        found,
        (0..5)
            .map(|number| Some(index_entry(number)))
            .collect::<Vec<_>>()
    );
}

#[test]
fn chunks_restored_from_index_are_verified_and_evictable() {
    let dir = tempfile::tempdir().unwrap();
    let chunk = |number: u8| {
        let data = Bytes::from(vec![number; 10]);
        (ChunkName::of([&data]), data)
    };
    let store = |pool: &Pool, number: u8| {
        let (name, data) = chunk(number);
        assert!(pool.store(name, &[data]).unwrap().is_some());
    };
    let pool = open_pool(dir.path(), 4 << 20);
    (0..4).for_each(|number| store(&pool, number));
    pool.checkpoint().unwrap();
    drop(pool);

    // A rewritten row keeps the restored chunks that have not been read yet.
    let pool = open_pool(dir.path(), 4 << 20);
    disk(&pool).index.mark_dirty(0);
    pool.checkpoint().unwrap();
    drop(pool);

    let pool = open_pool(dir.path(), 4 << 20);
    assert_eq!(pool.usage(), (4, 4));
    let slot = pool.slot_table.find(chunk(2).0).unwrap();
    assert!(Arc::ptr_eq(
        &slot,
        &pool.slot_table.find(chunk(2).0).unwrap()
    ));
    assert!(
        pool.slot_table.verified_bytes(&slot).is_none(),
        "served unverified"
    );
    let bytes = pool.verify(&slot).unwrap();
    drop(slot);
    // This evicts a chunk to make room, and then finds that the new chunk is already cached.
    store(&pool, 3);
    assert_eq!((pool.usage(), pool.slot_table.evictions()), ((3, 4), 1));
    pool.remove(&pool.slot_table.find(chunk(3).0).unwrap());
    assert_eq!(pool.usage(), (2, 4));
    (10..13).for_each(|number| store(&pool, number));
    assert_eq!((pool.usage(), pool.slot_table.evictions()), ((4, 4), 2));
    assert!(
        [0, 3, 10]
            .iter()
            .all(|n| pool.slot_table.find(chunk(*n).0).is_none())
    );
    assert_eq!(bytes, chunk(2).1);
    assert!(pool.slot_table.find(chunk(2).0).is_some());
}

#[test]
fn full_disk_only_stops_pool_growth() {
    let dir = tempfile::tempdir().unwrap();
    // The pool has two segments, and the second cannot be created.
    let slots = layout::SEGMENT_SLOTS + 1;
    let size = u64::from(slots) * u64::from(crate::CHUNK_SIZE);
    let pool = open_pool(dir.path(), size);
    fs::create_dir(disk(&pool).layout.segment_path(1)).unwrap();
    let chunk = |number: u32| {
        let data = Bytes::copy_from_slice(&number.to_le_bytes());
        (ChunkName::of([&data]), data)
    };
    for number in 0..slots + 10 {
        let (name, data) = chunk(number);
        assert!(pool.store(name, &[data]).unwrap().is_some());
    }
    assert_eq!(pool.usage(), (layout::SEGMENT_SLOTS.into(), slots.into()));
    assert_eq!(pool.slot_table.evictions(), 11);
}

#[test]
fn oversized_write_does_not_leak_slot() {
    let dir = tempfile::tempdir().unwrap();
    let pool = open_pool(dir.path(), 4 << 20);
    let long = Bytes::from(vec![1; (1 << 20) + 1]);
    assert!(
        pool.store(ChunkName::of([&long]), std::slice::from_ref(&long))
            .is_err()
    );
    for number in 0..4_u8 {
        let data = Bytes::from(vec![number; 10]);
        let slot = pool
            .store(ChunkName::of([&data]), std::slice::from_ref(&data))
            .unwrap()
            .unwrap();
        assert!(pool.slot_table.verified_bytes(&slot).unwrap() == data);
    }
    assert_eq!((pool.usage(), pool.slot_table.evictions()), ((4, 4), 0));
}

#[test]
fn dropped_chunks_do_not_grow_eviction_queue() {
    let dir = tempfile::tempdir().unwrap();
    let pool = open_pool(dir.path(), 4 << 20);
    for number in 0..100_u32 {
        let data = Bytes::copy_from_slice(&number.to_le_bytes());
        let name = ChunkName::of([&data]);
        let slot = pool.store(name, &[data]).unwrap().unwrap();
        pool.remove(&slot);
        assert!(pool.slot_table.queue_len() <= 9);
    }
    assert_eq!((pool.usage(), pool.slot_table.evictions()), ((0, 4), 0));
}

#[test]
fn slot_is_freed_after_last_reader() {
    let dir = tempfile::tempdir().unwrap();
    let pool = open_pool(dir.path(), 4 << 20);
    let store = |number: u8| {
        let data = Bytes::from(vec![number; 10]);
        pool.store(ChunkName::of([&data]), &[data]).unwrap()
    };
    let slot = store(1).unwrap();
    let reader = pool.slot_table.verified_bytes(&slot).unwrap().slice(2..5);
    pool.remove(&slot);
    pool.remove(&slot);
    drop(slot);
    let others: Vec<_> = (2..5).filter_map(store).collect();
    assert_eq!(others.len(), 3);
    // The reader still holds the fourth slot.
    assert!(store(9).is_none());
    assert_eq!(reader, [1; 3][..]);
    drop(reader);
    assert!(store(9).is_some());
    assert_eq!((pool.usage(), pool.slot_table.evictions()), ((4, 4), 0));
}

#[test]
fn paged_out_chunk_is_verified_again() {
    let dir = crate::tests::dir_on_disk();
    let pool = open_pool(dir.path(), 4 << 20);
    let data = Bytes::from(vec![7; 1 << 20]);
    let name = ChunkName::of([&data]);
    let slot = pool
        .store(name, std::slice::from_ref(&data))
        .unwrap()
        .unwrap();
    assert!(pool.slot_table.verified_bytes(&slot).unwrap() == data);
    let out = || {
        let deadline = Instant::now() + Duration::from_secs(30);
        while pool.slot_table.verified_bytes(&slot).is_some() {
            assert!(Instant::now() < deadline, "the pages never left memory");
            slot.page_out();
        }
    };
    out();
    assert!(pool.verify(&slot).unwrap() == data);
    assert!(pool.slot_table.verified_bytes(&slot).unwrap() == data);
    out();
    // This write brings only the one page back into memory.
    let segment = fs::OpenOptions::new()
        .write(true)
        .open(disk(&pool).layout.segment_path(0));
    let at = u64::from(slot.number()) << 20;
    std::os::unix::fs::FileExt::write_all_at(&segment.unwrap(), &[8], at).unwrap();
    assert!(pool.slot_table.verified_bytes(&slot).is_none());
    assert!(pool.verify(&slot).is_none());
    assert!(
        pool.slot_table.verified_bytes(&slot).is_none(),
        "served although it is damaged"
    );
}

#[test]
fn audit_finds_corrupt_page_without_changing_residency() {
    let dir = crate::tests::dir_on_disk();
    let pool = open_pool(dir.path(), 4 << 20);
    let data = Bytes::from(vec![7; 1 << 20]);
    let slot = pool.store(ChunkName::of([&data]), &[data]).unwrap();
    let slot = slot.unwrap();
    let out = || {
        let deadline = Instant::now() + Duration::from_secs(30);
        while slot.residency() != Residency::None {
            assert!(Instant::now() < deadline, "the pages never left memory");
            slot.page_out();
        }
    };
    assert_eq!(pool.audit(&slot, Reach::Memory), Some(true));
    assert!(slot.residency() == Residency::All);
    out();
    assert_eq!(pool.audit(&slot, Reach::Memory), None);
    assert_eq!(pool.audit(&slot, Reach::Disk), Some(true));
    assert_eq!(pool.audit(&slot, Reach::Memory), None, "it stays cold");
    assert!(slot.residency() == Residency::None);
    let segment = fs::OpenOptions::new()
        .write(true)
        .open(disk(&pool).layout.segment_path(0));
    let segment = segment.unwrap();
    let write = |byte: u8| {
        let at = (u64::from(slot.number()) << 20) + 5000;
        std::os::unix::fs::FileExt::write_all_at(&segment, &[byte], at).unwrap();
        assert!(slot.residency() == Residency::Part);
    };
    write(7);
    assert_eq!(pool.audit(&slot, Reach::Memory), Some(true));
    assert!(slot.residency() != Residency::All, "it came into memory");
    assert!(
        pool.slot_table.verified_bytes(&slot).is_none(),
        "served unverified"
    );
    out();
    write(8);
    assert_eq!(pool.audit(&slot, Reach::Memory), Some(false));
    assert_eq!(pool.usage().0, 0);
}

#[test]
fn only_permanent_errors_quarantine_segments() {
    let dir = tempfile::tempdir().unwrap();
    let layout = || Layout::open(dir.path().to_owned(), 4 << 20, 0, true).unwrap();
    let errno = |errno: rustix::io::Errno| Err(errno.into());
    let first = layout();
    let segment = first.segment_path(0);
    let aside = dir.path().join("lost-00000000");
    fs::write(&segment, "kept").unwrap();
    let refused = open_segments(&first, |number, new, slots| {
        if new {
            open_numbered_segment(&first, number, new, slots)
        } else {
            errno(rustix::io::Errno::MFILE)
        }
    });
    assert!(refused.is_err() && !aside.exists());
    // A replacement segment cannot be created either.
    let refused = open_segments(&first, |_, new, _| {
        errno(if new {
            rustix::io::Errno::MFILE
        } else {
            rustix::io::Errno::IO
        })
    });
    assert!(refused.is_err() && !aside.exists());
    assert_eq!(fs::read(&segment).unwrap(), b"kept");
    let opened = open_segments(&first, |number, new, slots| {
        if new {
            open_numbered_segment(&first, number, new, slots)
        } else {
            errno(rustix::io::Errno::IO)
        }
    });
    assert!(matches!(
        opened.unwrap().as_slice(),
        [OpenedSegment {
            was_recreated: true,
            ..
        }]
    ));
    assert_eq!(fs::read(&aside).unwrap(), b"kept");
    drop(first);
    drop(layout());
    assert!(segment.exists() && !aside.exists());
}

#[test]
fn chunks_after_partial_segment_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let slots = layout::SEGMENT_SLOTS + 1;
    let open = |keep_free| {
        Pool::open(Settings {
            dir: dir.path().to_owned(),
            size: u64::from(slots) << 20,
            keep_free,
            sendfile: true,
            intervals: VerifyIntervals::new(Duration::from_secs(600), Duration::ZERO),
        })
        .unwrap()
    };
    let empty = open(0);
    for number in 0..2 {
        let segment = fs::File::create(disk(&empty).layout.segment_path(number)).unwrap();
        segment.set_len(1 << 20).unwrap();
    }
    drop(empty);
    // There is no room to extend the first segment.
    let pool = open(u64::MAX);
    let names = [1_u8, 2].map(|number| {
        let data = Bytes::from(vec![number; 10]);
        let name = ChunkName::of([&data]);
        assert!(pool.store(name, &[data]).unwrap().is_some());
        name
    });
    assert_eq!((pool.usage().0, pool.slot_table.evictions()), (2, 0));
    pool.checkpoint().unwrap();
    drop(pool);
    let pool = open(u64::MAX);
    assert!(
        names
            .iter()
            .all(|name| pool.slot_table.find(*name).is_some())
    );
}

#[test]
fn excess_segments_after_gap_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let size = u64::from(layout::SEGMENT_SLOTS + 1) << 20;
    let pool = open_pool(dir.path(), size);
    let segment = disk(&pool).layout.segment_path(1);
    drop(pool);
    for (first, is_left) in [(false, false), (true, true)] {
        if first {
            fs::write(segment.with_file_name("00000000"), "").unwrap();
        }
        fs::File::create(&segment)
            .unwrap()
            .set_len(2 << 20)
            .unwrap();
        let pool = open_pool(dir.path(), size);
        assert_eq!(pool.is_too_large(), is_left);
        pool.shrink();
        assert!(!pool.is_too_large());
        let found = fs::metadata(&segment).map(|found| found.len());
        assert_eq!(found.ok(), is_left.then_some(1 << 20));
    }
}

#[test]
fn pool_shrinks_despite_unwritable_index() {
    let dir = tempfile::tempdir().unwrap();
    let pool = open_pool(dir.path(), 8 << 20);
    let names = [1_u8, 2, 3, 4, 5, 6, 7, 8].map(|number| {
        let data = Bytes::from(vec![number; 10]);
        let name = ChunkName::of([&data]);
        assert!(pool.store(name, &[data]).unwrap().is_some());
        name
    });
    // Leave chunks only in the upper half.
    let (lower, upper) = names.split_at(4);
    assert!(lower.iter().all(|name| pool.forget(*name).is_some()));
    pool.checkpoint().unwrap();
    drop(pool);
    let sealed = move_to_memfd(&dir.path().join("index.redb"));
    let pool = open_pool(dir.path(), 4 << 20);
    fcntl_add_seals(&sealed, SealFlags::WRITE).unwrap();
    disk(&pool).index.mark_dirty(0);
    assert!(pool.checkpoint().is_err());
    pool.shrink();
    let segment = fs::metadata(disk(&pool).layout.segment_path(0)).unwrap();
    assert_eq!(segment.len(), 4 << 20);
    assert!(pool.slot_table.filter_uncached(upper).is_empty());
}

/// Makes the kernel hold part of a chunk until the pipe is dropped, as it would for a stalled client.
fn hold_in_pipe(mappings: &Mappings, chunk: &Bytes) -> io::PipeReader {
    let (file, mut offset) = mappings.file_of(chunk).expect("target/ is on a disk");
    let (receiver, sender) = io::pipe().unwrap();
    let flags = rustix::pipe::SpliceFlags::empty();
    let sent = rustix::pipe::splice(&*file, Some(&mut offset), &sender, None, 9000, flags);
    assert!(sent.unwrap() > 0);
    receiver
}

#[test]
fn slot_is_not_reused_during_sendfile() {
    let dir = crate::tests::dir_on_disk();
    let pool = open_pool(dir.path(), 4 << 20);
    let data = |byte: u8| Bytes::from(vec![byte; 100_000]);
    let store = |byte: u8| {
        let data = data(byte);
        let stored = pool.store(ChunkName::of([&data]), &[data]).unwrap();
        stored.map(|slot| pool.slot_table.verified_bytes(&slot).unwrap())
    };
    let mut sent: Vec<_> = (0..4)
        .map(|byte| hold_in_pipe(pool.mappings(), &store(byte).unwrap()))
        .collect();
    // No slot has a reader, but the kernel is sending from all of them.
    assert!(store(4).is_none());
    assert_eq!((pool.usage(), pool.busy_slot_skips()), ((0, 4), 4));
    assert!(store(5).is_none());
    // Finish the send from one slot.
    let mut received = Vec::new();
    io::Read::read_to_end(&mut sent.swap_remove(2), &mut received).unwrap();
    assert!(!received.is_empty() && received.iter().all(|byte| *byte == 2));
    assert!(store(6).unwrap() == data(6));
    assert_eq!(pool.usage(), (1, 4));
    for receiver in &mut sent {
        let mut received = Vec::new();
        io::Read::read_to_end(receiver, &mut received).unwrap();
        assert!(!received.is_empty() && received.iter().all(|byte| [0, 1, 3].contains(byte)));
    }
    drop(sent);
    for byte in 7..20 {
        assert!(store(byte).unwrap() == data(byte));
    }
    assert_eq!(pool.usage(), (4, 4));
}

#[test]
#[ignore = "needs root: cargo xtask test --stage root"]
fn memory_tier_opened_as_root_is_locked_against_swapping() {
    // Without root, tests that run at the same time could use up the process's RLIMIT_MEMLOCK.
    let memory = Memory::open(
        CHUNK_SIZE.into(),
        VerifyIntervals::new(Duration::MAX, Duration::MAX),
    );
    let data = Bytes::from_static(b"stays");
    let (_, bytes) = memory.store(ChunkName::of([&data]), &[data]).unwrap();
    let all = fs::read_to_string("/proc/self/smaps").unwrap();
    let (_, own) = all
        .split_once(&format!("\n{:x}-", bytes.as_ptr().addr()))
        .unwrap();
    let flags = own
        .lines()
        .find(|line| line.starts_with("VmFlags:"))
        .unwrap();
    assert!(flags.contains(" lo "), "{flags}");
}

#[test]
fn slots_in_large_folios_can_be_reused() {
    let dir = crate::tests::dir_on_disk();
    let pool = open_pool(dir.path(), 8 << 20);
    let store = |byte: u8| {
        let data = Bytes::from(vec![byte; 100]);
        pool.store(ChunkName::of([&data]), &[data])
            .unwrap()
            .is_some()
    };
    assert!(store(0));
    fs::write(disk(&pool).layout.segment_path(0), vec![1; 8 << 20]).unwrap();
    assert!((1..20).all(store));
    assert_eq!((pool.usage(), pool.busy_slot_skips()), ((8, 8), 0));
}

#[test]
fn disabled_sendfile_exposes_no_files() {
    let dir = crate::tests::dir_on_disk();
    let layout = Layout::open(dir.path().to_owned(), 4 << 20, 0, false).unwrap();
    let handles = open_numbered_segment(&layout, 0, true, 4).unwrap();
    let mappings = &layout.segment_context().mappings;
    assert!(mappings.file_of(handles[0].bytes(10)).is_none());
    assert!(mappings.file_to_read(handles[0].bytes(10)).is_some());
    assert!(handles[0].drop_pages_before_overwrite().unwrap());
}

#[test]
fn sendfile_requires_open_segment_on_disk() {
    let dir = crate::tests::dir_on_disk();
    let layout = Layout::open(dir.path().to_owned(), 4 << 20, 0, true).unwrap();
    let handles = open_numbered_segment(&layout, 0, true, 4).unwrap();
    assert!(!layout.segment_context().mappings.is_empty());
    drop(handles);
    assert!(layout.segment_context().mappings.is_empty());
    assert_eq!(
        fs::read_dir(dir.path().join("segments")).unwrap().count(),
        1
    );
    // Pages cannot be dropped on tmpfs, so with `sendfile` no slot could ever be reused.
    let memory = std::path::Path::new("/dev/shm");
    let kind = rustix::fs::statfs(memory).unwrap().f_type;
    assert_eq!(kind, 0x0102_1994, "/dev/shm is no tmpfs");
    let dir = tempfile::tempdir_in(memory).unwrap();
    let layout = Layout::open(dir.path().to_owned(), 4 << 20, 0, true).unwrap();
    assert!(!layout.segment_context().sendfile);
}

#[test]
fn slot_verifies_by_checksum_or_digest() {
    let dir = tempfile::tempdir().unwrap();
    let pool = open_pool(dir.path(), 128 << 20);
    let data = Bytes::from(vec![7; 1000]);
    let stored = pool.store(ChunkName::of([&data]), std::slice::from_ref(&data));
    let slot = stored.unwrap().unwrap();
    let sum = slot.checksum();
    assert_eq!(sum, checksum::compute_checksum(&[&data]));
    // Simulate a checksum that was taken while another process wrote to the slot.
    slot.set_checksum(sum ^ 1);
    assert_eq!(pool.verify(&slot).unwrap(), data);
    assert_eq!(slot.checksum(), sum);
    slot.corrupt();
    assert!(pool.verify(&slot).is_none());
}

#[test]
fn corrupt_slots_are_quarantined_up_to_limit() {
    let dir = tempfile::tempdir().unwrap();
    let pool = open_pool(dir.path(), 128 << 20);
    let spoiled = |byte: u8| {
        let data = Bytes::from(vec![byte; 1000]);
        let stored = pool.store(ChunkName::of([&data]), &[data]);
        let slot = stored.unwrap().unwrap();
        slot.corrupt();
        assert!(pool.verify(&slot).is_none());
        slot.number()
    };
    let mut seen: Vec<u32> = (1..4).map(spoiled).collect();
    seen.dedup();
    assert_eq!((seen.len(), pool.slot_table.quarantined_count()), (3, 2));
    // All other slots are usable, and the oldest quarantined slot is free again.
    let mut kept = Vec::new();
    for number in 0..126_u32 {
        let data = Bytes::from(number.to_le_bytes().repeat(99));
        kept.push(
            pool.store(ChunkName::of([&data]), &[data])
                .unwrap()
                .unwrap(),
        );
    }
    assert!(kept.iter().any(|slot| slot.number() == seen[0]));
}

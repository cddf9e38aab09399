//! Interleavings in which a tier's chunks are concurrently read, evicted, dropped, audited and corrupted.

use shuttle::thread;

use super::*;
use crate::pool::{Memory, VerifyIntervals};

const SLOTS: u8 = 2;

fn memory() -> Arc<Memory> {
    let checks = VerifyIntervals::new(TIMEOUT, TIMEOUT);
    Arc::new(Memory::open(u64::from(SLOTS) * MIB as u64, checks))
}

/// Reads a chunk as a reader would, storing it on a miss. Returns `None` if no slot is available.
fn read(memory: &Memory, number: u8) -> Option<Bytes> {
    let (name, data) = short_chunk(number);
    let held = memory.slot_table.find(name).and_then(|slot| {
        let bytes = memory.slot_table.verified_bytes(&slot);
        bytes.or_else(|| memory.verify(&slot))
    });
    held.or_else(|| Some(memory.store(name, &[data])?.1))
}

/// Asserts that no slot was leaked: each is occupied or free, and exactly the configured number can be held at once.
fn assert_no_slot_leaked(memory: &Memory) {
    let names = memory.slot_table.names();
    for number in (50..50 + SLOTS).skip(names.len()) {
        assert!(read(memory, number).is_some());
    }
    assert!(
        memory.slot_table.filter_uncached(&names).is_empty(),
        "a slot was not free"
    );
    let held: Vec<_> = (100..=100 + SLOTS).map(|n| read(memory, n)).collect();
    let had = held.iter().flatten().count();
    assert_eq!(had, usize::from(SLOTS), "slots that can be used");
    for (number, bytes) in (100..).zip(held.into_iter().flatten()) {
        assert!(bytes == short_chunk(number).1);
    }
}

#[test]
fn slot_is_not_reused_while_read() {
    explore_schedules(|| {
        let memory = memory();
        let threads = (0..3).map(|_| {
            let memory = Arc::clone(&memory);
            thread::spawn(move || {
                let mut reading = None;
                for _ in 0..3 {
                    let number = random_below(3);
                    match random_below(4) {
                        0 => drop(memory.forget(short_chunk(number).0)),
                        1 => {
                            let slot = memory.slot_table.slot(number.into());
                            let good = slot.and_then(|slot| memory.audit(&slot));
                            assert_ne!(good, Some(false));
                        }
                        _ => reading = read(&memory, number).map(|bytes| (number, bytes)),
                    }
                    thread::yield_now();
                    if let Some((number, bytes)) = &reading {
                        assert!(*bytes == short_chunk(*number).1, "another chunk's bytes");
                    }
                }
            })
        });
        let threads: Vec<_> = threads.collect();
        threads
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
        assert_no_slot_leaked(&memory);
    });
}

#[test]
fn corrupt_slot_is_freed_exactly_once() {
    explore_schedules(|| {
        let memory = memory();
        drop(read(&memory, 0));
        let slot = memory.slot_table.find(short_chunk(0).0).unwrap();
        slot.corrupt();
        drop(slot);
        let finders = (0..3).map(|finder| {
            let memory = Arc::clone(&memory);
            thread::spawn(move || {
                let Some(slot) = memory.slot_table.find(short_chunk(0).0) else {
                    return;
                };
                match finder {
                    0 => drop(memory.audit(&slot)),
                    _ => drop(memory.verify(&slot)),
                }
                drop(slot);
                let bytes = read(&memory, 0);
                assert!(
                    bytes.is_none_or(|bytes| bytes == short_chunk(0).1),
                    "damaged"
                );
            })
        });
        let finders: Vec<_> = finders.collect();
        finders
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
        assert_no_slot_leaked(&memory);
    });
}

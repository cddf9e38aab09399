//! Times the compression functions, because the CPU's features do not tell which is the fastest.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use crate::{InstructionSet, OnePass};

/// Number of bytes that each hash processes per sample. A sample is much shorter than a scheduler's time slice.
const SAMPLE_BYTES: usize = 32 << 10;

/// Number of samples of each hash. Interruptions and cold caches only add time, so the shortest sample counts.
const SAMPLES: usize = 12;

/// Returns the instruction set that hashes fastest on this CPU, or `None` if it supports none.
pub(crate) fn find_fastest_instructions() -> Option<InstructionSet> {
    let data = black_box(vec![0x5a_u8; SAMPLE_BYTES]);
    let mut candidates: Vec<_> = InstructionSet::ALL
        .into_iter()
        .filter_map(OnePass::from_instructions)
        .map(|hasher| (hasher, Duration::MAX))
        .collect();

    // The candidates take turns, so that other work on the machine disturbs all of them alike.
    for _ in 0..SAMPLES {
        for (hasher, best) in &mut candidates {
            record_best_time(best, || black_box(hasher).update(&data));
        }
    }
    let (fastest, _) = candidates.into_iter().min_by_key(|(_, best)| *best)?;
    Some(fastest.instructions)
}

/// Runs `work`, and lowers `best` to its duration if that is shorter.
fn record_best_time(best: &mut Duration, work: impl FnOnce()) {
    let started = Instant::now();
    work();
    *best = started.elapsed().min(*best);
}

//! Times the compression functions, because the CPU's features do not tell which is the fastest.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use ring::digest::{Context, SHA512};

use crate::{InstructionSet, OnePass};

/// Number of bytes that each hash processes per sample. A sample is much shorter than a scheduler's time slice.
pub const SAMPLE_BYTES: usize = 32 << 10;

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

/// The time that each implementation takes for [`SAMPLE_BYTES`].
#[derive(Debug, Clone, Copy)]
pub struct Timings {
    /// The time of both hashes in one pass.
    pub one_pass: Duration,
    /// The time of md-5's MD5.
    pub md5: Duration,
    /// The time of ring's SHA-512.
    pub sha512: Duration,
}

impl Timings {
    /// Times the implementations in turn, which blocks for a few milliseconds. Returns `None` if the CPU cannot run
    /// [`OnePass`].
    pub fn measure() -> Option<Self> {
        let mut both = OnePass::new()?;
        let data = black_box(vec![0x5a_u8; SAMPLE_BYTES]);
        let mut md5 = [0; 4];
        let mut sha512 = Context::new(&SHA512);
        let mut best = Self {
            one_pass: Duration::MAX,
            md5: Duration::MAX,
            sha512: Duration::MAX,
        };
        for _ in 0..SAMPLES {
            record_best_time(&mut best.one_pass, || black_box(&mut both).update(&data));
            record_best_time(&mut best.md5, || {
                md5::block_api::compress(black_box(&mut md5), data.as_chunks().0)
            });
            record_best_time(&mut best.sha512, || black_box(&mut sha512).update(&data));
        }
        Some(best)
    }

    /// Returns false if two threads with the libraries would finish an upload over 10 % sooner on `cores` cores. A
    /// smaller gain may be noise, and is not worth their additional CPU time.
    #[deprecated = "uploads use `OnePass` whenever the CPU supports it"]
    pub fn prefers_one_pass(&self, cores: usize) -> bool {
        let [one_pass, md5, sha512] =
            [self.one_pass, self.md5, self.sha512].map(|time| time.as_secs_f64());
        // Receiving, storing and the chunk digests together take about as much CPU time as MD5.
        let elapsed = |slowest_thread: f64, all_threads: f64| {
            slowest_thread.max((all_threads + md5) / cores.max(1) as f64)
        };
        elapsed(one_pass, one_pass) <= 1.1 * elapsed(md5.max(sha512), md5 + sha512)
    }
}

/// Runs `work`, and lowers `best` to its duration if that is shorter.
fn record_best_time(best: &mut Duration, work: impl FnOnce()) {
    let started = Instant::now();
    work();
    *best = started.elapsed().min(*best);
}

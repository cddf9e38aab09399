//! Times the combined MD5 and SHA-512 routine and the libraries, and predicts which finishes an upload sooner.
//!
//! The CPU's features do not decide this. On some CPUs, vector instructions take twice as long as scalar ones, and two
//! threads with the libraries are faster. Those threads use more CPU time in total, so they need idle cores.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use ring::digest::{Context, SHA512};

use crate::OnePass;

/// Number of bytes that each hash processes per sample. A sample is much shorter than a scheduler's time slice.
pub const SAMPLE_BYTES: usize = 32 << 10;

/// Number of samples of each hash. Interruptions and cold caches only add time, so the shortest sample counts.
const SAMPLES: usize = 12;

/// Maximum number of further measurements before two threads are chosen.
const MAX_RETRIES: usize = 5;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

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

    /// Like [`Self::measure`], but measures again for up to about 0.1 s while two threads seem faster on `cores` cores.
    /// Work on the core's other hardware thread can briefly halve the rate of [`OnePass`], but hardly slows MD5.
    #[doc(hidden)]
    pub fn measure_with_retries(cores: usize) -> Option<Self> {
        Self::measure()?.retry_unless_one_pass_wins(cores, || {
            std::thread::sleep(RETRY_INTERVAL);
            Self::measure()
        })
    }

    /// Keeps the shortest time of each implementation, until [`OnePass`] is preferred or no retries are left.
    pub(crate) fn retry_unless_one_pass_wins(
        mut self,
        cores: usize,
        mut measure: impl FnMut() -> Option<Self>,
    ) -> Option<Self> {
        for _ in 0..MAX_RETRIES {
            if self.prefers_one_pass(cores) {
                break;
            }
            let again = measure()?;
            self.one_pass = self.one_pass.min(again.one_pass);
            self.md5 = self.md5.min(again.md5);
            self.sha512 = self.sha512.min(again.sha512);
        }
        Some(self)
    }

    /// Returns false if two threads with the libraries would finish an upload over 10 % sooner on `cores` cores. A
    /// smaller gain may be noise, and is not worth their additional CPU time.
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

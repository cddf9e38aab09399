//! A synthetic boot trace: 100 MB from 179 chunks of a 2 GiB image, in back-to-back reads of 4 to 256 KiB.
//!
//! The kernel and the initial file system are read sequentially. The other reads come in random order from a few dozen
//! regions of 1 to 7 MiB. No byte is read twice, because a guest has a page cache. For a smaller image, the amounts are
//! scaled down.

use std::{collections::BTreeSet, time::Instant};

use anyhow::Result;
use glimpse_base::random::Random;

use super::{MIB, client::EdgeImage};

pub(super) const FULL_SIZE: u64 = 2048 * MIB;
const BYTES: u64 = 100_000_000;
/// Maximum number of chunks that the trace touches.
const MAX_CHUNKS: u64 = 180;
const KERNEL_CHUNKS: u64 = 40;
const PAGE: u64 = 4 << 10;
const MAX_READ_BYTES: u64 = 256 << 10;

/// The reads of a boot, as offset and length.
pub(super) struct BootTrace(Vec<(u64, u64)>);

impl BootTrace {
    /// Generates the trace for an image of `size` bytes. The result depends only on `size`.
    pub(super) fn from_size(size: u64) -> Self {
        let mut numbers = Random::new(1);
        let part = |full| full * size / FULL_SIZE;
        let first = size / MIB / 16;
        let kernel = first..first + part(KERNEL_CHUNKS);
        let mut others = BTreeSet::from([0]);
        let most = part(MAX_CHUNKS) - part(KERNEL_CHUNKS);
        while (others.len() as u64) < most {
            let place = kernel.end + numbers.below(size / MIB - kernel.end - 7);
            others.extend(place..place + (1 + numbers.below(7)).min(most - others.len() as u64));
        }
        let mut scattered = Vec::new();
        for chunk in others {
            let mut at = chunk * MIB + PAGE;
            let end = (chunk + 1) * MIB;
            while at < end {
                let length = (PAGE << numbers.below(7)).min(end - at);
                scattered.push((numbers.next_u64(), at, length));
                at += length;
            }
        }
        scattered.sort_unstable();
        let in_a_row = (kernel.start * MIB..kernel.end * MIB).step_by(MAX_READ_BYTES as usize);
        let mut reads = vec![(0, PAGE)];
        reads.extend(in_a_row.map(|at| (at, MAX_READ_BYTES)));
        reads.extend(scattered.into_iter().map(|(_, at, length)| (at, length)));
        let mut bytes = 0;
        reads.retain(|(_, length)| {
            bytes += length;
            bytes - length < part(BYTES)
        });
        Self(reads)
    }

    pub(super) fn chunks(&self) -> usize {
        BTreeSet::from_iter(self.0.iter().map(|(at, _)| at / MIB)).len()
    }

    fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, length)| length).sum()
    }

    /// Performs the reads with `read` and returns the seconds taken. The data is verified afterwards, outside the
    /// measured time.
    pub(super) fn replay(
        &self,
        image: &EdgeImage,
        mut read: impl FnMut(u64, &mut [u8]) -> Result<()>,
    ) -> Result<f64> {
        // Fill the buffer with non-zero bytes so that its pages are already allocated, and align it for direct I/O.
        let mut memory = vec![1; (self.bytes() + PAGE) as usize];
        let skipped = memory.as_ptr().align_offset(PAGE as usize);
        let mut pass = |each: &mut dyn FnMut(u64, &mut [u8]) -> Result<()>| {
            let mut from = skipped;
            self.0.iter().try_for_each(|&(offset, length)| {
                let room = &mut memory[from..from + length as usize];
                from += room.len();
                each(offset, room)
            })
        };
        let begun = Instant::now();
        pass(&mut read)?;
        let seconds = begun.elapsed().as_secs_f64();
        pass(&mut |offset, bytes| image.check(offset, bytes))?;
        Ok(seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synthetic_boot_trace_has_expected_read_sizes() {
        let trace = BootTrace::from_size(FULL_SIZE);
        assert_eq!(trace.chunks(), 179);
        assert!((BYTES..BYTES + MAX_READ_BYTES).contains(&trace.bytes()));
        let mut reads = trace.0;
        assert!(
            reads
                .iter()
                .all(|read| (PAGE..=MAX_READ_BYTES).contains(&read.1))
        );
        reads.sort_unstable();
        reads.push((FULL_SIZE, 0));
        assert!(reads.windows(2).all(|two| two[0].0 + two[0].1 <= two[1].0));
    }
}

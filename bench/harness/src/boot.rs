//! The sequence of reads that a guest makes from its image while it boots, either synthetic or loaded from a trace.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use glimpse_base::random::Random;

use super::arrivals::random_fraction;

/// Offset and length of a read.
pub(crate) type Read = (u64, u64);

const MIB: u64 = 1 << 20;

/// Number of scattered small reads in the built-in boot sequence.
const SCATTERED_READS: u32 = 150;

/// Number of regions in which the scattered reads cluster, since programs are stored close together on disk.
const READ_REGIONS: u64 = 12;

/// Returns reads that resemble the boot of a small Linux guest: the partition table and boot loader, then the kernel
/// and initial file system sequentially, then many small reads in a few regions. The result depends only on `size`.
pub(crate) fn synthetic_reads(size: u64) -> Vec<Read> {
    let mut reads = vec![(0, MIB)];
    let kernel = size / 16 / MIB * MIB;
    reads.extend((0..size.div_ceil(16 * MIB).min(48)).map(|step| (kernel + step * MIB, MIB)));
    let mut numbers = Random::new(1);
    for _ in 0..SCATTERED_READS {
        // A power of two from 4 to 256 KiB, each equally likely.
        let length = 4096 << (random_fraction(&mut numbers) * 7.0) as u32;
        let place = size / READ_REGIONS * numbers.below(READ_REGIONS);
        reads.push((
            place + numbers.below(size / READ_REGIONS / 8) / 4096 * 4096,
            length,
        ));
    }
    clip_reads(reads, size)
}

/// Loads recorded reads from a file with an offset and a length in bytes on each line. `#` starts a comment.
pub(crate) fn load_reads(file: &Path, size: u64) -> Result<Vec<Read>> {
    let text = glimpse_base::text::read_at_most(file, 1 << 30);
    let text = text.with_context(|| format!("reading {}", file.display()))?;
    let reads = parse(&text).with_context(|| file.display().to_string())?;
    let reads = clip_reads(reads, size);
    ensure!(
        !reads.is_empty(),
        "{}: no read within {size} bytes",
        file.display()
    );
    Ok(reads)
}

fn parse(text: &str) -> Result<Vec<Read>> {
    let mut reads = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let mut words = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace();
        let Some(offset) = words.next() else { continue };
        let read = offset
            .parse()
            .ok()
            .zip(words.next().and_then(|word| word.parse().ok()));
        let read = if words.next().is_none() { read } else { None };
        let wrong = || format!("line {} is not an offset and a length", number + 1);
        reads.push(read.with_context(wrong)?);
    }
    Ok(reads)
}

/// Clips the reads to an image of `size` bytes and drops those that become empty.
fn clip_reads(reads: Vec<Read>, size: u64) -> Vec<Read> {
    let cut = |(offset, length): Read| (offset, length.min(size.saturating_sub(offset)));
    reads
        .into_iter()
        .map(cut)
        .filter(|read| read.1 > 0)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_reads_stay_within_image() {
        for size in [1, 5000, MIB, 64 * MIB, 20 << 30] {
            let reads = synthetic_reads(size);
            assert_eq!(reads[0].0, 0);
            assert!(reads.iter().all(|(offset, length)| offset + length <= size));
        }
        let sum: u64 = synthetic_reads(1 << 30).iter().map(|read| read.1).sum();
        assert!((40 * MIB..80 * MIB).contains(&sum), "{sum}");
    }

    #[test]
    fn recorded_boot_reads_are_parsed() {
        let reads = parse("# a guest\n0 512\n4096  8192 # loader\n").unwrap();
        assert_eq!(clip_reads(reads, 5000), [(0, 512), (4096, 904)]);
        assert!(parse("0").is_err() && parse("0 1 2").is_err() && parse("x 1").is_err());
    }
}

//! Computes MD5 and SHA-512 of the same bytes in one pass on one core.
//!
//! These hashes are most of the cost of an upload. [`OnePass`] requires x86-64 with AVX2. The hash libraries process
//! the final blocks, and the tests compare all results with them.
//!
//! This is a separate crate so that its `unsafe` code is isolated and so that debug builds can optimize it.
#![cfg(target_arch = "x86_64")]
#![expect(
    unsafe_code,
    reason = "one call of code that needs detected CPU features, and empty assembly statements"
)]

mod avx2_rounds;
mod avx512_rounds;
mod compress;
mod md5_steps;
mod scalar_rounds;
mod schedule;
mod timing;

use std::sync::LazyLock;

use bytemuck::cast;

use compress::BLOCK;

/// The number of blocks that are tested for zeros together: 256 KiB.
const RUN_BLOCKS: usize = 2048;

/// The instruction sets that have a compression function.
#[derive(Debug, Clone, Copy)]
enum InstructionSet {
    Avx512,
    Avx2,
    Bmi2,
}

impl InstructionSet {
    const ALL: [Self; 3] = [Self::Avx512, Self::Avx2, Self::Bmi2];
}

/// An incremental hasher that computes both MD5 and SHA-512.
pub struct OnePass {
    instructions: InstructionSet,
    md5: [u32; 4],
    sha512: [u64; 8],
    /// Buffered bytes that do not yet fill a block.
    buffered: Vec<u8>,
    /// Total number of bytes received.
    length: u64,
}

impl OnePass {
    /// Creates a hasher, or returns `None` if the CPU lacks the required instructions. The first call blocks for a few
    /// milliseconds, to find the fastest ones.
    pub fn new() -> Option<Self> {
        static FASTEST: LazyLock<Option<InstructionSet>> =
            LazyLock::new(timing::find_fastest_instructions);
        Self::from_instructions((*FASTEST)?)
    }

    fn from_instructions(instructions: InstructionSet) -> Option<Self> {
        let has_avx2 = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi1");
        let is_supported = match instructions {
            InstructionSet::Avx512 => {
                has_avx2
                    && is_x86_feature_detected!("avx512f")
                    && is_x86_feature_detected!("avx512vl")
            }
            InstructionSet::Avx2 => has_avx2,
            InstructionSet::Bmi2 => has_avx2 && is_x86_feature_detected!("bmi2"),
        };
        is_supported.then(|| Self {
            instructions,
            md5: [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476],
            sha512: [
                0x6a09_e667_f3bc_c908,
                0xbb67_ae85_84ca_a73b,
                0x3c6e_f372_fe94_f82b,
                0xa54f_f53a_5f1d_36f1,
                0x510e_527f_ade6_82d1,
                0x9b05_688c_2b3e_6c1f,
                0x1f83_d9ab_fb41_bd6b,
                0x5be0_cd19_137e_2179,
            ],
            buffered: Vec::with_capacity(BLOCK),
            length: 0,
        })
    }

    /// Adds `data` to both hashes.
    pub fn update(&mut self, mut data: &[u8]) {
        self.length = self.length.wrapping_add(data.len() as u64);
        if !self.buffered.is_empty() {
            let missing = (BLOCK - self.buffered.len()).min(data.len());
            let (more, after) = data.split_at(missing);
            self.buffered.extend_from_slice(more);
            data = after;
            if self.buffered.len() < BLOCK {
                return;
            }
            let rest = std::mem::take(&mut self.buffered);
            self.hash_blocks(rest.as_chunks().0);
            self.buffered = rest;
            self.buffered.clear();
        }
        let (blocks, rest) = data.as_chunks();
        self.hash_blocks(blocks);
        self.buffered.extend_from_slice(rest);
    }

    /// Returns the MD5 and SHA-512 digests.
    pub fn finish(mut self) -> ([u8; 16], [u8; 64]) {
        let padded = |block: usize, bits: &[u8]| {
            let mut last = self.buffered.clone();
            last.push(0x80);
            let padded_len = (last.len() + bits.len()).next_multiple_of(block);
            last.resize(padded_len - bits.len(), 0);
            last.extend_from_slice(bits);
            last
        };
        let last = padded(64, &self.length.wrapping_mul(8).to_le_bytes());
        md5::block_api::compress(&mut self.md5, last.as_chunks().0);
        let last = padded(128, &(u128::from(self.length) * 8).to_be_bytes());
        sha2::block_api::compress512(&mut self.sha512, last.as_chunks().0);
        let md5 = cast(self.md5.map(u32::to_le));
        (md5, cast(self.sha512.map(u64::to_be)))
    }

    fn hash_blocks(&mut self, blocks: &[[u8; BLOCK]]) {
        for run in blocks.chunks(RUN_BLOCKS) {
            static PAGE: [u8; 4096] = [0; 4096];
            let is_zero = run
                .as_flattened()
                .chunks(PAGE.len())
                .all(|part| PAGE.starts_with(part));
            let compress = match (self.instructions, is_zero) {
                (InstructionSet::Avx512, false) => compress::with_avx512::<false>,
                (InstructionSet::Avx512, true) => compress::with_avx512::<true>,
                (InstructionSet::Avx2, false) => compress::with_avx2::<false>,
                (InstructionSet::Avx2, true) => compress::with_avx2::<true>,
                (InstructionSet::Bmi2, false) => compress::with_bmi2::<false>,
                (InstructionSet::Bmi2, true) => compress::with_bmi2::<true>,
            };
            // SAFETY: Only `from_instructions` creates `Self`, and it checks that the CPU has all required features.
            unsafe { compress(&mut self.md5, &mut self.sha512, run) }
        }
    }
}

#[cfg(test)]
mod tests;

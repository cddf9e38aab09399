//! The combined MD5 and SHA-512 compression function for AVX-512, which interleaves the two over whole blocks.
//!
//! Each MD5 step depends on the previous one, and SHA-512 rounds are nearly as serial, so either alone leaves most of a
//! core idle. Here the MD5 steps run on the scalar units while the SHA-512 rounds run on the vector units, and both
//! together take about as long as either alone. The code must use no 512-bit register, because on Skylake a single one
//! lowers the clock rate.

use std::hint::black_box;

use crate::{
    md5_steps,
    sha512_rounds::{self, LANES, ROUNDS, Sha512},
};

/// Bytes processed at a time: one SHA-512 block, which is two MD5 blocks.
pub(crate) const BLOCK: usize = 128;

/// Returns true if the CPU supports the required instructions.
pub(crate) fn is_cpu_supported() -> bool {
    is_x86_feature_detected!("avx512f")
        && is_x86_feature_detected!("avx512vl")
        && is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("bmi1")
}

/// Updates both hash states with whole blocks.
#[target_feature(enable = "avx512f,avx512vl,avx2,bmi1")]
pub(crate) fn compress_md5_and_sha512(
    md5_state: &mut [u32; 4],
    sha512_state: &mut [u64; 8],
    blocks: &[[u8; BLOCK]],
) {
    let mut md5 = *md5_state;
    let mut sha512 = Sha512::new(*sha512_state);
    let mut schedule = sha512_rounds::Schedule::new();

    for group in blocks.chunks(LANES) {
        let sums = schedule.expand_sha512_blocks(group);
        for (lane, block) in group.iter().enumerate() {
            let sha512_before = sha512;
            // Each half is one MD5 block of 64 steps, and 40 SHA-512 rounds.
            let halves = block.as_chunks().0.iter();
            for (half, sums) in halves.zip(sums[lane..].as_chunks::<{ ROUNDS / 2 * LANES }>().0) {
                // `black_box` keeps the words in memory. A step can read a word from there at no extra cost, whereas
                // extracting it from a vector costs more than the step itself.
                let words = md5_steps::add_md5_round_constants(half);
                let (words, sums) = black_box((&words, sums));
                let md5_before = md5;

                macro_rules! rounds {
                    ($($tens:literal)*) => {$( rounds!($tens: 0 1 2 3 4 5 6 7 8 9); )*};
                    ($tens:literal: $($ones:literal)*) => {$(
                        let round = $tens + $ones;
                        for step in round * 8 / 5..(round + 1) * 8 / 5 {
                            md5 = md5_steps::run_md5_step(md5, words, step);
                        }
                        sha512.run_round(sums[round * LANES]);
                    )*};
                }
                rounds!(0 10 20 30);

                for (word, before) in md5.iter_mut().zip(md5_before) {
                    *word = md5_steps::optimization_barrier(word.wrapping_add(before));
                }
            }
            sha512.add_previous_state(sha512_before);
        }
    }

    (*md5_state, *sha512_state) = (md5, sha512.state());
}

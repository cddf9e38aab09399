//! The combined MD5 and SHA-512 compression function for CPUs that have AVX2 but not AVX-512.
//!
//! MD5 runs on the scalar units and SHA-512 on the vector units. AVX2 cannot rotate, so SHA-512 takes twice as many
//! instructions as with AVX-512. To keep all units busy, the schedules of the next blocks are computed between the
//! rounds of the current ones.

mod rounds;
mod schedule;

use std::hint::black_box;

use self::{rounds::Sha512Rounds, schedule::MessageSchedule};
use crate::{
    compress::BLOCK,
    md5_steps,
    sha512_rounds::{LANES, ROUNDS},
};

/// Returns true if the CPU supports the required instructions.
pub(crate) fn is_cpu_supported() -> bool {
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi1")
}

/// Updates both hash states with whole blocks.
#[target_feature(enable = "avx2,bmi1")]
pub(crate) fn compress_md5_and_sha512(
    md5_state: &mut [u32; 4],
    sha512_state: &mut [u64; 8],
    blocks: &[[u8; BLOCK]],
) {
    if blocks.is_empty() {
        return;
    }

    let mut md5 = *md5_state;
    let mut sha512 = Sha512Rounds::new(*sha512_state);
    let mut current = &mut MessageSchedule::new();
    let mut next = &mut MessageSchedule::new();
    next.load_initial_words(blocks);
    for round in 16..ROUNDS {
        next.expand(round);
    }

    let mut groups = blocks.chunks(LANES).peekable();
    while let Some(group) = groups.next() {
        std::mem::swap(&mut current, &mut next);
        next.load_initial_words(groups.peek().unwrap_or(&group));
        for (lane, block) in (0..LANES).zip(group) {
            let sha512_before = sha512;
            // Each half is one MD5 block of 64 steps, 40 SHA-512 rounds, and 8 rows of the next schedules.
            for (half, bytes) in block.as_chunks().0.iter().enumerate() {
                // `black_box` keeps the words in memory, where a step reads them at no extra cost.
                let words = md5_steps::add_md5_round_constants(bytes);
                let words = black_box(&words);
                let md5_before = md5;

                macro_rules! rounds {
                    ($($tens:literal)*) => {$( rounds!($tens: 0 1 2 3 4 5 6 7 8 9); )*};
                    ($tens:literal: $($ones:literal)*) => {$(
                        let round: usize = $tens + $ones;
                        for step in round * 8 / 5..(round + 1) * 8 / 5 {
                            md5 = md5_steps::run_md5_step(md5, words, step);
                        }
                        let in_block = half * ROUNDS / 2 + round;
                        sha512.run_round(in_block, current.word_plus_round_constant(in_block, lane));
                        if round % 5 == 2 {
                            next.expand(16 + lane * 16 + half * 8 + round / 5);
                        }
                    )*};
                }
                rounds!(0 10 20 30);

                for (word, before) in md5.iter_mut().zip(md5_before) {
                    *word = md5_steps::optimization_barrier(word.wrapping_add(before));
                }
            }
            sha512.finish_block(sha512_before);
        }
    }

    *md5_state = md5;
    *sha512_state = sha512.state();
}

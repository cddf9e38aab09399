//! The combined MD5 and SHA-512 compression function, which interleaves the two over whole blocks.
//!
//! Each MD5 step depends on the previous one, and SHA-512 rounds are nearly as serial, so either alone leaves most of a
//! core idle. Interleaved, both together take about as long as either alone. The schedules of the next blocks are
//! computed between the rounds of the current ones. The code must use no 512-bit register, because on Skylake a single
//! one lowers the clock rate.

use std::hint::black_box;

use crate::{
    avx2_rounds, avx512_rounds, md5_steps, scalar_rounds,
    schedule::{LANES, ROUNDS},
};

/// Bytes processed at a time: one SHA-512 block, which is two MD5 blocks.
pub(crate) const BLOCK: usize = 128;

/// Repeats `$body` with `$round` from 0 to 39. The compiler would not unroll a loop of this size.
macro_rules! for_40_rounds {
    ($round:ident, $body:block) => { for_40_rounds!($round, $body, tens 0 10 20 30) };
    ($round:ident, $body:block, tens $($tens:literal)*) => {
        $( for_40_rounds!($round, $body, $tens plus 0 1 2 3 4 5 6 7 8 9); )*
    };
    ($round:ident, $body:block, $tens:literal plus $($ones:literal)*) => {$(
        let $round: usize = $tens + $ones;
        $body
    )*};
}

/// Defines the function for one instruction set. A generic function could not enable different CPU features.
macro_rules! compression_function {
    ($name:ident, $rounds:ident, $features:literal) => {
        /// Updates both hash states with whole blocks. With `ZEROS`, all blocks must be zeros, and share one schedule.
        #[target_feature(enable = $features)]
        pub(crate) fn $name<const ZEROS: bool>(
            md5_state: &mut [u32; 4],
            sha512_state: &mut [u64; 8],
            blocks: &[[u8; BLOCK]],
        ) {
            if blocks.is_empty() {
                return;
            }

            let mut md5 = *md5_state;
            let mut sha512 = $rounds::Sha512Rounds::new(*sha512_state);
            let mut current = &mut $rounds::Schedule::new();
            let mut next = &mut $rounds::Schedule::new();
            current.load_initial_words(blocks);
            for round in 16..ROUNDS {
                current.expand(round);
            }

            let mut groups = blocks.chunks(LANES).peekable();
            while let Some(group) = groups.next() {
                if !ZEROS {
                    next.load_initial_words(groups.peek().unwrap_or(&group));
                }
                for (lane, block) in (0..LANES).zip(group) {
                    let sha512_before = sha512;
                    // Each half is one MD5 block of 64 steps, 40 SHA-512 rounds, and 8 rows of the next schedules.
                    for (half, bytes) in (0..2).zip(block.as_chunks().0) {
                        let words = if ZEROS {
                            &md5_steps::CONSTANTS_BY_WORD
                        } else {
                            &md5_steps::add_md5_round_constants(bytes)
                        };
                        // This keeps the words on the stack, where reading them costs no instruction and no register.
                        black_box(words);
                        let md5_before = md5;
                        // Both are in range already. Without this, the compiler tracks their multiples in registers
                        // that the scalar rounds need, which costs those rounds a seventh of their rate.
                        let (half, lane) = (half % 2, lane % LANES);

                        for_40_rounds!(round, {
                            for step in round * 8 / 5..(round + 1) * 8 / 5 {
                                md5 = md5_steps::run_md5_step(md5, words, step);
                            }
                            let in_block = half * ROUNDS / 2 + round;
                            sha512.run_round(
                                in_block,
                                current.word_plus_round_constant(in_block, lane),
                            );
                            if !ZEROS && round % 5 == 2 {
                                next.expand(16 + lane * 16 + half * 8 + round / 5);
                            }
                        });

                        for (word, before) in md5.iter_mut().zip(md5_before) {
                            *word = md5_steps::optimization_barrier(word.wrapping_add(before));
                        }
                    }
                    sha512.finish_block(sha512_before);
                }
                if !ZEROS {
                    std::mem::swap(&mut current, &mut next);
                }
            }

            *md5_state = md5;
            sha512.store(sha512_state);
        }
    };
}

compression_function!(with_avx512, avx512_rounds, "avx512f,avx512vl,avx2,bmi1");
compression_function!(with_avx2, avx2_rounds, "avx2,bmi1");
compression_function!(with_bmi2, scalar_rounds, "avx2,bmi1,bmi2");

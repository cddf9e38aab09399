//! The rounds of SHA-512 (FIPS 180-4) with AVX2, which cannot rotate and so takes twice as many instructions as AVX-512.
//!
//! The low lane of a vector computes the state word `e`, and the high lane computes `a`:
//!
//! ```text
//! e[t+1] = Σ1(e[t]) + Ch(e[t], e[t-1], e[t-2])  + e[t-3] + a[t-3] + W[t] + K[t]
//! a[t+1] = Σ0(a[t]) + Maj(a[t], a[t-1], a[t-2]) - a[t-3] + e[t+1]
//! ```
//!
//! The high lane runs two rounds behind the low one. The word that each needs from the other is then ready a round
//! early, so no round waits for a shuffle.

use std::{
    arch::x86_64::{
        __m128i, _mm_add_epi64, _mm_and_si128, _mm_blend_epi32, _mm_cvtsi64_si128, _mm_or_si128,
        _mm_shuffle_epi32, _mm_sllv_epi64, _mm_srlv_epi64, _mm_sub_epi64, _mm_xor_si128,
    },
    hint::black_box,
};

use bytemuck::cast;

use crate::{avx512_rounds::optimization_barrier, schedule::MessageSchedule};

/// A round adds 1 by itself.
pub(crate) type Schedule = MessageSchedule<1>;

/// The bits by which Σ1 and Σ0 rotate to the right.
const ROTATIONS: [[u64; 2]; 3] = [[14, 28], [18, 34], [41, 39]];

/// The blend that takes the low lane of its first operand and the high lane of its second.
const LOW_THEN_HIGH: i32 = 0b1100;

/// The shuffle that swaps the two lanes.
const SWAP_LANES: i32 = 0b0100_1110;

/// The hash state.
#[derive(Clone, Copy)]
pub(crate) struct Sha512Rounds {
    /// The results of the last four rounds, newest first. Between blocks they are `(e, c)`, `(f, d)`, `(g, a)` and
    /// `(h, b)`.
    pairs: [__m128i; 4],
    /// Constants that are hidden from the compiler, which would replace them with extra shuffles.
    low_lane: __m128i,
    right_shifts: [__m128i; 3],
    left_shifts: [__m128i; 3],
}

impl Sha512Rounds {
    pub(crate) fn new([a, b, c, d, e, f, g, h]: [u64; 8]) -> Self {
        Self {
            pairs: cast([e, c, f, d, g, a, h, b]),
            low_lane: black_box(cast([u64::MAX, 0])),
            right_shifts: black_box(cast(ROTATIONS)),
            left_shifts: black_box(cast(ROTATIONS.map(|pair| pair.map(|bits| 64 - bits)))),
        }
    }

    pub(crate) fn store(self, state: &mut [u64; 8]) {
        let [e, c, f, d, g, a, h, b]: [u64; 8] = cast(self.pairs);
        *state = [a, b, c, d, e, f, g, h];
    }

    /// Performs one round of a block. `sum` is the round's schedule word plus its constant, minus 1.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn run_round(&mut self, round: usize, sum: u64) {
        let [first, second, third, fourth] = self.pairs;
        // The rotations come first, because they are the longest dependency chain. They must have no barrier: between
        // barriers, the compiler picks the floating-point form of the XOR, which adds two cycles to a round on Zen 3.
        let rotate = |index: usize| {
            _mm_or_si128(
                _mm_srlv_epi64(first, self.right_shifts[index]),
                _mm_sllv_epi64(first, self.left_shifts[index]),
            )
        };
        let sigmas = _mm_xor_si128(
            optimization_barrier(_mm_xor_si128(rotate(0), rotate(1))),
            rotate(2),
        );
        // Subtracting the complement of the low lane adds that lane plus 1.
        let older = _mm_sub_epi64(
            _mm_cvtsi64_si128(sum.cast_signed()),
            _mm_xor_si128(fourth, self.low_lane),
        );
        let older = optimization_barrier(_mm_add_epi64(
            older,
            _mm_shuffle_epi32::<SWAP_LANES>(second),
        ));
        // Ch(x, y, z) is `(x & (y ^ z)) ^ z`, and Maj(x, y, z) is `(x & (y ^ z)) ^ (y & z)`.
        let choices = _mm_xor_si128(
            _mm_and_si128(first, _mm_xor_si128(second, third)),
            _mm_and_si128(third, _mm_or_si128(second, self.low_lane)),
        );
        let rest = optimization_barrier(_mm_add_epi64(older, choices));
        let mut result = _mm_add_epi64(rest, sigmas);
        if round < 2 {
            // The high lane has not started yet. Its results are the initial `b` and `a`.
            result = _mm_blend_epi32::<LOW_THEN_HIGH>(result, fourth);
        }
        self.pairs = [optimization_barrier(result), first, second, third];
    }

    /// Ends a block: runs the last two rounds of the high lane, and adds the state from before the block.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn finish_block(&mut self, before: Self) {
        let [ec, fd, g, h] = self.pairs;
        self.run_round(80, 0);
        self.run_round(81, 0);
        let [a, b, ..] = self.pairs;
        self.pairs = [
            ec,
            fd,
            _mm_blend_epi32::<LOW_THEN_HIGH>(g, a),
            _mm_blend_epi32::<LOW_THEN_HIGH>(h, b),
        ];
        for (pair, before) in self.pairs.iter_mut().zip(before.pairs) {
            *pair = _mm_add_epi64(*pair, before);
        }
    }
}

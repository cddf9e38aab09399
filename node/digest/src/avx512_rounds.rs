//! The rounds of SHA-512 (FIPS 180-4) with AVX-512.
//!
//! A round applies nearly the same operations to the state words `a` to `d` as to `e` to `h`, so the two halves share
//! vectors, and a round takes half as many instructions as in scalar code.

use std::{
    arch::asm,
    arch::x86_64::{
        __m128i, __mmask8, _mm_add_epi64, _mm_alignr_epi8, _mm_maskz_add_epi64, _mm_rorv_epi64,
        _mm_set_epi64x, _mm_set1_epi64x, _mm_ternarylogic_epi64,
    },
    hint::black_box,
};

use bytemuck::cast;

use crate::schedule::MessageSchedule;

pub(crate) type Schedule = MessageSchedule<0>;

/// `vpternlog` truth tables for `x ^ y ^ z`, `if x { y } else { z }` and `x ^ (y & z)`.
const PARITY: i32 = 0x96;
const CHOICE: i32 = 0xca;
const XOR_AND: i32 = 0x78;

/// The hash state.
#[derive(Clone, Copy)]
pub(crate) struct Sha512Rounds {
    /// The pairs `(e, a)`, `(f, b)`, `(g, c)` and `(h, d)`, each with the low lane first.
    pairs: [__m128i; 4],
    /// Masks that select one lane. They are hidden from the compiler, which would replace them with extra shuffles.
    low_lane: __mmask8,
    high_lane: __m128i,
}

impl Sha512Rounds {
    pub(crate) fn new([a, b, c, d, e, f, g, h]: [u64; 8]) -> Self {
        Self {
            pairs: [[e, a], [f, b], [g, c], [h, d]].map(|pair| black_box(cast(pair))),
            low_lane: black_box(1),
            high_lane: black_box(cast([0, u64::MAX])),
        }
    }

    /// Writes the words to `state`. If this were inlined, the compiler would move them through a 512-bit register.
    #[inline(never)]
    pub(crate) fn store(self, state: &mut [u64; 8]) {
        let [e, a, f, b, g, c, h, d]: [u64; 8] = cast(self.pairs);
        *state = [a, b, c, d, e, f, g, h];
    }

    /// Performs one round. `sum` is the round's schedule word plus its constant.
    #[inline]
    #[target_feature(enable = "avx512f,avx512vl,avx2")]
    pub(crate) fn run_round(&mut self, _round: usize, sum: u64) {
        let [ea, fb, gc, hd] = self.pairs;
        let sigmas = _mm_ternarylogic_epi64::<PARITY>(
            _mm_rorv_epi64(ea, _mm_set_epi64x(28, 14)),
            _mm_rorv_epi64(ea, _mm_set_epi64x(34, 18)),
            _mm_rorv_epi64(ea, _mm_set_epi64x(39, 41)),
        );
        // Maj(a, b, c) equals Ch(a ^ c, b, c), so one choice serves both lanes.
        let selector = _mm_ternarylogic_epi64::<XOR_AND>(ea, gc, self.high_lane);
        let choices = _mm_ternarylogic_epi64::<CHOICE>(selector, fb, gc);
        let h_and_sum = _mm_maskz_add_epi64(self.low_lane, hd, _mm_set1_epi64x(sum.cast_signed()));
        // With `t` as the standard's (T1, T2), the next `(e, a)` is (T1 + d, T2 + T1).
        let t = _mm_add_epi64(
            optimization_barrier(_mm_add_epi64(optimization_barrier(h_and_sum), choices)),
            sigmas,
        );
        self.pairs = [
            optimization_barrier(_mm_add_epi64(t, _mm_alignr_epi8::<8>(t, hd))),
            ea,
            fb,
            gc,
        ];
    }

    /// Ends a block by adding the state from before it.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn finish_block(&mut self, before: Self) {
        for (pair, before) in self.pairs.iter_mut().zip(before.pairs) {
            *pair = _mm_add_epi64(*pair, before);
        }
    }
}

/// Returns `value`, and makes the compiler compute it at this point of the program. The compiler would otherwise undo
/// the interleaving of the two hashes, and reorder additions into longer dependency chains.
#[inline(always)]
pub(crate) fn optimization_barrier(mut value: __m128i) -> __m128i {
    // SAFETY: The assembly is only a comment, so it executes nothing.
    unsafe {
        asm!("/* {0} */", inout(xmm_reg) value, options(nomem, nostack, preserves_flags));
    }
    value
}

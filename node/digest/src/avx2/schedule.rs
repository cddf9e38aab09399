//! The message schedule of SHA-512 (FIPS 180-4) with AVX2, computed for several blocks at once and one round at a time.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi64, _mm256_or_si256, _mm256_set1_epi64x, _mm256_sllv_epi64,
    _mm256_srli_epi64, _mm256_srlv_epi64, _mm256_xor_si256,
};

use bytemuck::{cast, cast_slice};

use crate::{
    compress::BLOCK,
    sha512_rounds::{CONSTANTS, LANES, ROUNDS, load_sha512_word_pair},
};

/// Each round's constant minus 1, in every lane.
static LANE_CONSTANTS: [[u64; LANES]; ROUNDS] = {
    let mut rows = [[0; LANES]; ROUNDS];
    let mut round = 0;
    while round < ROUNDS {
        rows[round] = [CONSTANTS[round / 4][round % 4] - 1; LANES];
        round += 1;
    }
    rows
};

/// The schedules of up to [`LANES`] blocks, with one block in each lane.
pub(super) struct MessageSchedule {
    words: [__m256i; ROUNDS],
    sums: [__m256i; ROUNDS],
}

impl MessageSchedule {
    pub(super) fn new() -> Self {
        let zeros = [cast([0_u64; LANES]); ROUNDS];
        Self {
            words: zeros,
            sums: zeros,
        }
    }

    /// Returns a block's schedule word plus the round's constant, minus 1.
    #[inline(always)]
    pub(super) fn word_plus_round_constant(&self, round: usize, lane: usize) -> u64 {
        cast_slice(&self.sums)[round * LANES + lane]
    }

    /// Sets the words of the first 16 rounds from the first blocks. `blocks` must not be empty.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn load_initial_words(&mut self, blocks: &[[u8; BLOCK]]) {
        for pair in 0..8 {
            let [even, odd] = load_sha512_word_pair(blocks, pair);
            self.set_words(2 * pair, even);
            self.set_words(2 * pair + 1, odd);
        }
    }

    /// Computes the words of `round` from those of the 16 rounds before it.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn expand(&mut self, round: usize) {
        let far = self.words[round - 15];
        let sigma0 = _mm256_xor_si256(
            _mm256_xor_si256(rotate_right(far, 1), rotate_right(far, 8)),
            _mm256_srli_epi64::<7>(far),
        );
        let near = self.words[round - 2];
        let sigma1 = _mm256_xor_si256(
            _mm256_xor_si256(rotate_right(near, 19), rotate_right(near, 61)),
            _mm256_srli_epi64::<6>(near),
        );
        let older = _mm256_add_epi64(self.words[round - 16], self.words[round - 7]);
        self.set_words(
            round,
            _mm256_add_epi64(_mm256_add_epi64(older, sigma0), sigma1),
        );
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn set_words(&mut self, round: usize, words: __m256i) {
        self.words[round] = words;
        self.sums[round] = _mm256_add_epi64(words, cast(LANE_CONSTANTS[round]));
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn rotate_right(words: __m256i, bits: i64) -> __m256i {
    _mm256_or_si256(
        _mm256_srlv_epi64(words, _mm256_set1_epi64x(bits)),
        _mm256_sllv_epi64(words, _mm256_set1_epi64x(64 - bits)),
    )
}

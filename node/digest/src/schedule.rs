//! The message schedule of SHA-512 (FIPS 180-4). It does not depend on the state, so it is computed for several blocks
//! at once, one round at a time. With AVX-512, the compiler turns the pairs of shifts into rotations.

use std::arch::x86_64::{
    __m128i, __m256i, _mm256_add_epi64, _mm256_or_si256, _mm256_set_m128i, _mm256_set1_epi64x,
    _mm256_shuffle_epi8, _mm256_sllv_epi64, _mm256_srli_epi64, _mm256_srlv_epi64,
    _mm256_unpackhi_epi64, _mm256_unpacklo_epi64, _mm256_xor_si256,
};

use bytemuck::cast;

use crate::compress::BLOCK;

/// Number of rounds per block.
pub(crate) const ROUNDS: usize = 80;

/// Number of blocks whose schedules are computed together.
pub(crate) const LANES: usize = 4;

/// Returns each round's constant minus `less`, in every lane.
const fn lane_constants(less: u64) -> [[u64; LANES]; ROUNDS] {
    let mut rows = [[0; LANES]; ROUNDS];
    let mut round = 0;
    while round < ROUNDS {
        rows[round] = [CONSTANTS[round / 4][round % 4] - less; LANES];
        round += 1;
    }
    rows
}

/// The schedules of up to [`LANES`] blocks, with one block in each lane.
pub(crate) struct MessageSchedule<const LESS: u64> {
    words: [__m256i; ROUNDS],
    sums: [[u64; LANES]; ROUNDS],
}

impl<const LESS: u64> MessageSchedule<LESS> {
    pub(crate) fn new() -> Self {
        Self {
            words: [cast([0_u64; LANES]); ROUNDS],
            sums: [[0; LANES]; ROUNDS],
        }
    }

    /// Returns a block's schedule word plus the round's constant, minus `LESS`.
    #[inline(always)]
    pub(crate) fn word_plus_round_constant(&self, round: usize, lane: usize) -> u64 {
        self.sums[round][lane]
    }

    /// Sets the words of the first 16 rounds from the first blocks. `blocks` must not be empty.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn load_initial_words(&mut self, blocks: &[[u8; BLOCK]]) {
        for pair in 0..8 {
            let [even, odd] = load_sha512_word_pair(blocks, pair);
            self.set_words(2 * pair, even);
            self.set_words(2 * pair + 1, odd);
        }
    }

    /// Computes the words of `round` from those of the 16 rounds before it.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(crate) fn expand(&mut self, round: usize) {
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
        let constants = cast(const { &lane_constants(LESS) }[round]);
        self.sums[round] = cast(_mm256_add_epi64(words, constants));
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

/// Returns the words `2 * pair` and `2 * pair + 1` of the first blocks, with one block in each lane. `blocks` must not
/// be empty.
#[inline]
#[target_feature(enable = "avx2")]
fn load_sha512_word_pair(blocks: &[[u8; 128]], pair: usize) -> [__m256i; 2] {
    // Shuffle mask that reverses the bytes of each 64-bit word.
    let swap = cast(0x0706_0504_0302_0100_0f0e_0d0c_0b0a_0908_u128.to_be_bytes());
    let swap = _mm256_set_m128i(swap, swap);
    let load = |lane: usize| -> __m128i {
        let block = blocks.get(lane).unwrap_or(&blocks[0]);
        cast(block.as_chunks::<16>().0[pair])
    };
    let even = _mm256_shuffle_epi8(_mm256_set_m128i(load(2), load(0)), swap);
    let odd = _mm256_shuffle_epi8(_mm256_set_m128i(load(3), load(1)), swap);
    [
        _mm256_unpacklo_epi64(even, odd),
        _mm256_unpackhi_epi64(even, odd),
    ]
}

#[rustfmt::skip]
const CONSTANTS: [[u64; 4]; 20] = [
    [0x428a_2f98_d728_ae22, 0x7137_4491_23ef_65cd, 0xb5c0_fbcf_ec4d_3b2f, 0xe9b5_dba5_8189_dbbc],
    [0x3956_c25b_f348_b538, 0x59f1_11f1_b605_d019, 0x923f_82a4_af19_4f9b, 0xab1c_5ed5_da6d_8118],
    [0xd807_aa98_a303_0242, 0x1283_5b01_4570_6fbe, 0x2431_85be_4ee4_b28c, 0x550c_7dc3_d5ff_b4e2],
    [0x72be_5d74_f27b_896f, 0x80de_b1fe_3b16_96b1, 0x9bdc_06a7_25c7_1235, 0xc19b_f174_cf69_2694],
    [0xe49b_69c1_9ef1_4ad2, 0xefbe_4786_384f_25e3, 0x0fc1_9dc6_8b8c_d5b5, 0x240c_a1cc_77ac_9c65],
    [0x2de9_2c6f_592b_0275, 0x4a74_84aa_6ea6_e483, 0x5cb0_a9dc_bd41_fbd4, 0x76f9_88da_8311_53b5],
    [0x983e_5152_ee66_dfab, 0xa831_c66d_2db4_3210, 0xb003_27c8_98fb_213f, 0xbf59_7fc7_beef_0ee4],
    [0xc6e0_0bf3_3da8_8fc2, 0xd5a7_9147_930a_a725, 0x06ca_6351_e003_826f, 0x1429_2967_0a0e_6e70],
    [0x27b7_0a85_46d2_2ffc, 0x2e1b_2138_5c26_c926, 0x4d2c_6dfc_5ac4_2aed, 0x5338_0d13_9d95_b3df],
    [0x650a_7354_8baf_63de, 0x766a_0abb_3c77_b2a8, 0x81c2_c92e_47ed_aee6, 0x9272_2c85_1482_353b],
    [0xa2bf_e8a1_4cf1_0364, 0xa81a_664b_bc42_3001, 0xc24b_8b70_d0f8_9791, 0xc76c_51a3_0654_be30],
    [0xd192_e819_d6ef_5218, 0xd699_0624_5565_a910, 0xf40e_3585_5771_202a, 0x106a_a070_32bb_d1b8],
    [0x19a4_c116_b8d2_d0c8, 0x1e37_6c08_5141_ab53, 0x2748_774c_df8e_eb99, 0x34b0_bcb5_e19b_48a8],
    [0x391c_0cb3_c5c9_5a63, 0x4ed8_aa4a_e341_8acb, 0x5b9c_ca4f_7763_e373, 0x682e_6ff3_d6b2_b8a3],
    [0x748f_82ee_5def_b2fc, 0x78a5_636f_4317_2f60, 0x84c8_7814_a1f0_ab72, 0x8cc7_0208_1a64_39ec],
    [0x90be_fffa_2363_1e28, 0xa450_6ceb_de82_bde9, 0xbef9_a3f7_b2c6_7915, 0xc671_78f2_e372_532b],
    [0xca27_3ece_ea26_619c, 0xd186_b8c7_21c0_c207, 0xeada_7dd6_cde0_eb1e, 0xf57d_4f7f_ee6e_d178],
    [0x06f0_67aa_7217_6fba, 0x0a63_7dc5_a2c8_98a6, 0x113f_9804_bef9_0dae, 0x1b71_0b35_131c_471b],
    [0x28db_77f5_2304_7d84, 0x32ca_ab7b_40c7_2493, 0x3c9e_be0a_15c9_bebc, 0x431d_67c4_9c10_0d4c],
    [0x4cc5_d4be_cb3e_42b6, 0x597f_299c_fc65_7e2a, 0x5fcb_6fab_3ad6_faec, 0x6c44_198c_4a47_5817],
];

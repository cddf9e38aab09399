//! The rounds and the message schedule of SHA-512 (FIPS 180-4) on the vector units.
//!
//! A round applies nearly the same operations to the state words `a` to `d` as to `e` to `h`, so the two halves share
//! vectors, and a round takes half as many instructions as in scalar code. The schedule does not depend on the state,
//! so it is computed for several blocks at once.

use std::{
    arch::asm,
    arch::x86_64::{
        __m128i, __m256i, __mmask8, _mm_add_epi64, _mm_alignr_epi8, _mm_maskz_add_epi64,
        _mm_rorv_epi64, _mm_set_epi64x, _mm_set1_epi64x, _mm_ternarylogic_epi64, _mm256_add_epi64,
        _mm256_ror_epi64, _mm256_set_m128i, _mm256_set1_epi64x, _mm256_shuffle_epi8,
        _mm256_srli_epi64, _mm256_ternarylogic_epi64, _mm256_unpackhi_epi64, _mm256_unpacklo_epi64,
    },
    hint::black_box,
};

use bytemuck::{cast, cast_slice};

/// Number of rounds per block.
pub(crate) const ROUNDS: usize = 80;

/// Number of blocks whose schedules are computed together.
pub(crate) const LANES: usize = 4;

/// `vpternlog` truth tables for `x ^ y ^ z`, `if x { y } else { z }` and `x ^ (y & z)`.
const PARITY: i32 = 0x96;
const CHOICE: i32 = 0xca;
const XOR_AND: i32 = 0x78;

/// The hash state.
#[derive(Clone, Copy)]
pub(crate) struct Sha512 {
    /// The pairs `(e, a)`, `(f, b)`, `(g, c)` and `(h, d)`, each with the low lane first.
    pairs: [__m128i; 4],
    /// Masks that select one lane. They are hidden from the compiler, which would replace them with extra shuffles.
    low_lane: __mmask8,
    high_lane: __m128i,
}

impl Sha512 {
    pub(crate) fn new([a, b, c, d, e, f, g, h]: [u64; 8]) -> Self {
        Self {
            pairs: [[e, a], [f, b], [g, c], [h, d]].map(|pair| black_box(cast(pair))),
            low_lane: black_box(1),
            high_lane: black_box(cast([0, u64::MAX])),
        }
    }

    pub(crate) fn state(self) -> [u64; 8] {
        // Without `black_box`, the compiler shuffles these words in a 512-bit register, and then keeps the state in
        // such registers throughout.
        let [[e, a], [f, b], [g, c], [h, d]] = self
            .pairs
            .map(|pair| cast::<_, [u64; 2]>(pair).map(black_box));
        [a, b, c, d, e, f, g, h]
    }

    /// Performs one round. `sum` is the round's schedule word plus its constant.
    #[inline]
    #[target_feature(enable = "avx512f,avx512vl,avx2")]
    pub(crate) fn run_round(&mut self, sum: u64) {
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
    pub(crate) fn add_previous_state(&mut self, before: Self) {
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

/// The message schedules of up to [`LANES`] blocks, with one block in each lane.
pub(crate) struct Schedule {
    words: [__m256i; ROUNDS],
    /// The extra row lets the caller split the sums into two halves from any lane on.
    sums: [__m256i; ROUNDS + 1],
}

impl Schedule {
    pub(crate) fn new() -> Self {
        let zero = cast([0_u64; LANES]);
        Self {
            words: [zero; ROUNDS],
            sums: [zero; ROUNDS + 1],
        }
    }

    /// Returns each schedule word plus its round's constant, at index `round * LANES + block`. `blocks` must not be
    /// empty.
    #[inline]
    #[target_feature(enable = "avx512f,avx512vl,avx2")]
    pub(crate) fn expand_sha512_blocks(&mut self, blocks: &[[u8; 128]]) -> &[u64] {
        for pair in 0..8 {
            let [even, odd] = load_sha512_word_pair(blocks, pair);
            self.set_round_words(2 * pair, even);
            self.set_round_words(2 * pair + 1, odd);
        }
        // Schedule word `t` depends on word `t - 2`, so the two most recent words are kept in registers.
        let mut last = [self.words[14], self.words[15]];
        for pair in 8..ROUNDS / 2 {
            for (round, near) in (2 * pair..).zip(&mut last) {
                let far = self.words[round - 15];
                let sigma0 = _mm256_ternarylogic_epi64::<PARITY>(
                    _mm256_ror_epi64::<1>(far),
                    _mm256_ror_epi64::<8>(far),
                    _mm256_srli_epi64::<7>(far),
                );
                let sigma1 = _mm256_ternarylogic_epi64::<PARITY>(
                    _mm256_ror_epi64::<19>(*near),
                    _mm256_ror_epi64::<61>(*near),
                    _mm256_srli_epi64::<6>(*near),
                );
                let older = _mm256_add_epi64(self.words[round - 16], self.words[round - 7]);
                *near = _mm256_add_epi64(_mm256_add_epi64(older, sigma0), sigma1);
                self.set_round_words(round, *near);
            }
        }
        cast_slice(&self.sums)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn set_round_words(&mut self, round: usize, words: __m256i) {
        let constant = CONSTANTS.as_flattened()[round].cast_signed();
        self.words[round] = words;
        self.sums[round] = _mm256_add_epi64(words, _mm256_set1_epi64x(constant));
    }
}

/// Returns the words `2 * pair` and `2 * pair + 1` of the first blocks, with one block in each lane. `blocks` must not
/// be empty.
#[inline]
#[target_feature(enable = "avx2")]
pub(crate) fn load_sha512_word_pair(blocks: &[[u8; 128]], pair: usize) -> [__m256i; 2] {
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
pub(crate) const CONSTANTS: [[u64; 4]; 20] = [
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

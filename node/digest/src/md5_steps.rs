//! The steps of MD5 (RFC 1321). They run on the scalar units.

use std::arch::{
    asm,
    x86_64::{__m256i, _mm256_add_epi32},
};

use bytemuck::cast;

/// For each round, the sums of a block's words and that round's constants.
pub(crate) type Words = [[u32; 16]; 4];

/// The bits by which a step rotates, by round and by step modulo 4.
const ROTATIONS: [[u32; 4]; 4] = [
    [7, 12, 17, 22],
    [5, 9, 14, 20],
    [4, 11, 16, 23],
    [6, 10, 15, 21],
];

/// Performs step `at` of a block's 64. Only `b` comes from the previous step, so it is used as late as possible.
#[inline(always)]
pub(crate) fn run_md5_step([a, b, c, d]: [u32; 4], words: &Words, at: usize) -> [u32; 4] {
    let a = optimization_barrier(a.wrapping_add(words[at / 16][md5_word_index(at)]));
    let sum = match at / 16 {
        0 => a.wrapping_add(d ^ (b & optimization_barrier(c ^ d))),
        // The two terms of `(c & !d) | (b & d)` have no bit in common, so they can be added separately.
        1 => optimization_barrier(a.wrapping_add(c & !d)).wrapping_add(b & d),
        2 => a.wrapping_add(b ^ optimization_barrier(c ^ d)),
        // Adding `c ^ (b | !d)` equals subtracting its complement and 1. The constant includes the 1.
        _ => a.wrapping_sub(c ^ (!b & d)),
    };
    let rotated = sum.rotate_left(ROTATIONS[at / 16][at % 4]);
    [d, optimization_barrier(rotated.wrapping_add(b)), b, c]
}

/// Returns `value`, and makes the compiler compute it at this point of the program. The compiler would otherwise undo
/// the interleaving of the two hashes, and reorder additions into longer dependency chains.
#[inline(always)]
pub(crate) fn optimization_barrier(mut value: u32) -> u32 {
    // SAFETY: The assembly is only a comment, so it executes nothing.
    unsafe {
        asm!("/* {0:e} */", inout(reg) value, options(nomem, nostack, preserves_flags));
    }
    value
}

/// Returns the words that the steps of `block` add.
#[inline]
#[target_feature(enable = "avx2")]
pub(crate) fn add_md5_round_constants(block: &[u8; 64]) -> Words {
    let [low, high]: [__m256i; 2] = cast(*block);
    macro_rules! words {
        ($($round:literal)*) => {[$({
            let [a, b]: [__m256i; 2] = cast(CONSTANTS_BY_WORD[$round]);
            cast([_mm256_add_epi32(a, low), _mm256_add_epi32(b, high)])
        }),*]};
    }
    words!(0 1 2 3)
}

/// Returns the index of the block word that step `at` uses.
const fn md5_word_index(at: usize) -> usize {
    let word = match at / 16 {
        0 => at,
        1 => 5 * at + 1,
        2 => 3 * at + 5,
        _ => 7 * at,
    };
    word % 16
}

/// The constants, indexed by round and by the block word that each is added to. Those of the last round
/// are reduced by 1.
pub(crate) const CONSTANTS_BY_WORD: [[u32; 16]; 4] = {
    let mut ordered = [[0; 16]; 4];
    let mut at = 0;
    while at < 64 {
        ordered[at / 16][md5_word_index(at)] = CONSTANTS[at] - (at >= 48) as u32;
        at += 1;
    }
    ordered
};

#[rustfmt::skip]
const CONSTANTS: [u32; 64] = [
    0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee, 0xf57c_0faf, 0x4787_c62a, 0xa830_4613, 0xfd46_9501,
    0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be, 0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821,
    0xf61e_2562, 0xc040_b340, 0x265e_5a51, 0xe9b6_c7aa, 0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
    0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed, 0xa9e3_e905, 0xfcef_a3f8, 0x676f_02d9, 0x8d2a_4c8a,
    0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c, 0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70,
    0x289b_7ec6, 0xeaa1_27fa, 0xd4ef_3085, 0x0488_1d05, 0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039, 0x655b_59c3, 0x8f0c_cc92, 0xffef_f47d, 0x8584_5dd1,
    0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1, 0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
];

//! Compares the results with the library implementations. On a CPU without the required instructions there is nothing
//! to compare.

use md5::Md5;
use proptest::{collection::vec, prelude::*};
use sha2::{Digest, Sha512};

use super::{InstructionSet, OnePass};

/// Returns the hashes from each instruction set that the CPU supports.
fn hash_in_one_pass(pieces: &[&[u8]]) -> Vec<([u8; 16], [u8; 64])> {
    InstructionSet::ALL
        .into_iter()
        .filter_map(OnePass::from_instructions)
        .map(|mut both| {
            for piece in pieces {
                both.update(piece);
            }
            both.finish()
        })
        .collect()
}

fn hash_with_libraries(data: &[u8]) -> ([u8; 16], [u8; 64]) {
    (Md5::digest(data).into(), Sha512::digest(data).into())
}

#[test]
fn hashes_match_libraries_at_every_length() {
    let data: Vec<u8> = (0..1000u32).map(|i| ((i * i) >> 3) as u8).collect();
    for length in 0..data.len() {
        let data = &data[..length];
        for hashes in hash_in_one_pass(&[data]) {
            assert_eq!(hashes, hash_with_libraries(data), "{length} bytes");
        }
    }
}

#[test]
fn hashes_match_libraries_over_many_blocks() {
    let mut state = 1u64;
    let data: Vec<u8> = std::iter::repeat_with(|| {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (state >> 56) as u8
    })
    .take(5_000_003)
    .collect();
    for hashes in hash_in_one_pass(&[&data]) {
        assert_eq!(hashes, hash_with_libraries(&data));
    }
}

#[test]
fn hashes_match_libraries_around_zeros() {
    for nonzero in [0, 4096, (256 << 10) - 1, 256 << 10, 700_000, 900_000] {
        let mut data = vec![0; 900_001];
        data[nonzero] = 1;
        for cut in [0, 1, 384, 640] {
            for hashes in hash_in_one_pass(&[&data[..cut], &data[cut..]]) {
                assert_eq!(hashes, hash_with_libraries(&data), "{nonzero}, {cut}");
            }
        }
    }
}

#[test]
fn combined_hasher_is_available_with_avx2() {
    let has_avx2 = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi1");
    assert_eq!(OnePass::new().is_some(), has_avx2);
}

proptest! {
    #[test]
    fn input_splits_do_not_change_hashes(
        data in vec(any::<u8>(), 0..5000),
        cuts in vec(any::<prop::sample::Index>(), 0..8),
    ) {
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(data.len() + 1)).collect();
        cuts.extend([0, data.len()]);
        cuts.sort_unstable();
        let pieces: Vec<&[u8]> = cuts.windows(2).map(|pair| &data[pair[0]..pair[1]]).collect();
        for hashes in hash_in_one_pass(&pieces) {
            prop_assert_eq!(hashes, hash_with_libraries(&data));
        }
    }
}

//! Tests the hashing threads against the hash libraries.

use std::time::Duration;

use sha2::Digest;

use super::*;

fn reference_digest(algorithm: Algorithm, data: &[u8]) -> (String, String) {
    let mut hash = algorithm.start();
    hash.update(data);
    (
        hex::encode(md5::Md5::digest(data)),
        hex::encode(hash.finalize()),
    )
}

#[tokio::test]
async fn digests_match_reference_libraries() {
    let data = Bytes::from((0..300_000u32).map(|i| (i >> 2) as u8).collect::<Vec<_>>());
    for algorithm in Algorithm::ALL {
        let hashers = Hashers::start(Some(algorithm), Some(Algorithm::Sha384)).unwrap();
        for piece in [data.slice(..70_001), data.slice(70_001..)] {
            hashers.update(&piece).await.unwrap();
        }
        let finish = tokio::time::timeout(Duration::from_secs(60), hashers.finish());
        let digests = finish.await.unwrap().unwrap();
        assert_eq!(digests.signed, sha2::Sha384::digest(&data).as_slice());
        let (md5, hash) = reference_digest(algorithm, &data);
        assert_eq!((digests.md5, digests.hash), (md5, hash), "{algorithm:?}");
    }
}

#[test]
fn one_pass_matches_two_thread_hashing() {
    let data = Bytes::from((0..300_000u32).map(|i| (i >> 2) as u8).collect::<Vec<_>>());
    for length in [0, 1, 128, 513, 4096, data.len()] {
        let data = data.slice(..length);
        let pieces = || data.chunks(7001).map(Bytes::copy_from_slice);
        let expected = (
            md5::Md5::digest(&data).to_vec(),
            sha2::Sha512::digest(&data).to_vec(),
        );
        let hashes = pair::compute_md5_and_hash(Algorithm::Sha512, &mut pieces());
        assert_eq!(hashes.as_ref(), Some(&expected), "{length} bytes");
        let hashes = pair::hash_on_two_threads(Algorithm::Sha512, &mut pieces());
        assert_eq!(hashes, Some(expected), "{length} bytes");
    }
}

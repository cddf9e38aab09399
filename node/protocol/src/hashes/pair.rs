//! Computes MD5 and the configured hash of the same data: in one pass if that hash is SHA-512 and the CPU allows it, and
//! otherwise on two threads.

use bytes::Bytes;

use super::{Algorithm, HashThread, QUEUE_CAPACITY, make_hashing_closure};

/// The MD5 digest and the digest of the configured algorithm.
pub(super) type Pair = (Vec<u8>, Vec<u8>);

/// Hashes all pieces. It blocks, and returns `None` if a second thread cannot start or has died.
pub(super) fn compute_md5_and_hash(
    algorithm: Algorithm,
    pieces: &mut dyn Iterator<Item = Bytes>,
) -> Option<Pair> {
    if algorithm == Algorithm::Md5 {
        let md5 = make_hashing_closure(algorithm)(pieces);
        return Some((md5.clone(), md5));
    }
    #[cfg(target_arch = "x86_64")]
    if algorithm == Algorithm::Sha512
        && let Some(both) = glimpse_digest::OnePass::new()
    {
        return Some(hash_in_one_pass(both, pieces));
    }
    hash_on_two_threads(algorithm, pieces)
}

/// Computes `algorithm` on this thread, and MD5 on a new one.
pub(super) fn hash_on_two_threads(
    algorithm: Algorithm,
    pieces: &mut dyn Iterator<Item = Bytes>,
) -> Option<Pair> {
    let md5 = HashThread::start(
        "upload-md5",
        QUEUE_CAPACITY,
        make_hashing_closure(Algorithm::Md5),
    );
    let md5 = md5.inspect_err(|cause| tracing::error!(%cause, "cannot start a thread for MD5"));
    let HashThread {
        pieces: sender,
        result,
    } = md5.ok()?;
    // If the MD5 thread dies, the input ends early and the missing result reports it.
    let hash = make_hashing_closure(algorithm)(
        &mut pieces.take_while(|piece| sender.blocking_send(piece.clone()).is_ok()),
    );
    drop(sender);
    Some((result.blocking_recv().ok()?, hash))
}

/// Computes MD5 and SHA-512 on this thread.
#[cfg(target_arch = "x86_64")]
fn hash_in_one_pass(
    mut both: glimpse_digest::OnePass,
    pieces: &mut dyn Iterator<Item = Bytes>,
) -> Pair {
    for piece in pieces {
        both.update(&piece);
    }
    let (md5, sha512) = both.finish();
    (md5.to_vec(), sha512.to_vec())
}

//! Computes MD5 and the configured hash of the same data, in one pass or on two threads.
//!
//! For SHA-512, a timing of up to about 0.1 s chooses between the two. It runs once per process, on the hash thread
//! that first needs the result, so it delays neither the startup nor the async runtime.

use bytes::Bytes;

use super::{Algorithm, HashThread, QUEUE_CAPACITY, make_hashing_closure};

/// The MD5 digest and the digest of the configured algorithm.
pub(super) type Pair = (Vec<u8>, Vec<u8>);

/// Hashes all pieces in the fastest way. It blocks, and returns `None` if a second thread cannot start or has died.
pub(super) fn compute_md5_and_hash(
    algorithm: Algorithm,
    pieces: &mut dyn Iterator<Item = Bytes>,
) -> Option<Pair> {
    if algorithm == Algorithm::Md5 {
        let md5 = make_hashing_closure(algorithm)(pieces);
        return Some((md5.clone(), md5));
    }
    #[cfg(target_arch = "x86_64")]
    if algorithm == Algorithm::Sha512 && *PREFERS_ONE_PASS {
        return hash_in_one_pass(pieces);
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

/// Computes MD5 and SHA-512 on this thread. Returns `None` if the CPU lacks the required instructions.
#[cfg(target_arch = "x86_64")]
pub(super) fn hash_in_one_pass(pieces: &mut dyn Iterator<Item = Bytes>) -> Option<Pair> {
    let mut both = glimpse_digest::OnePass::new()?;
    for piece in pieces {
        both.update(&piece);
    }
    let (md5, sha512) = both.finish();
    Some((md5.to_vec(), sha512.to_vec()))
}

/// Whether [`hash_in_one_pass`] is available and is the better choice on this machine.
#[cfg(target_arch = "x86_64")]
static PREFERS_ONE_PASS: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let timings = glimpse_digest::Timings::measure_with_retries(cores);
    let is_one_pass = timings.is_some_and(|timings| timings.prefers_one_pass(cores));
    let rate = |time: std::time::Duration| {
        (glimpse_digest::SAMPLE_BYTES as f64 / time.as_secs_f64() / 1e6) as u64
    };
    let method = if is_one_pass {
        "one pass"
    } else {
        "two threads"
    };
    tracing::info!(
        method,
        cores,
        one_pass_mb_per_second = timings.map(|timings| rate(timings.one_pass)),
        md5_mb_per_second = timings.map(|timings| rate(timings.md5)),
        sha512_mb_per_second = timings.map(|timings| rate(timings.sha512)),
        "chose how to compute MD5 and SHA-512"
    );
    is_one_pass
});

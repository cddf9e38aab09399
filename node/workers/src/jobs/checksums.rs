//! Verifies an import's data against the digests in its request. That happens before any plugin changes the data, and
//! before any store gets it.

use std::sync::{Arc, OnceLock};

use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use glimpse_data::{
    manifests::recorded_length, pipeline::TransferError, stores::locations::Locations,
};
use glimpse_model::{image::Image, import::Staged};
use glimpse_protocol::{
    checksum::{Checksum, TASK_CHECKSUMS, VERIFIED_CHECKSUM},
    hashes::{Algorithm, Hashers},
};
use glimpse_registry::task::{ImageChange, Step, Task};
use glimpse_store::Store;
use serde_json::Value;

use super::{
    ImportJob, JobFailure,
    decompress::{self, Body},
    job_failure,
};

/// Returns the digests that the task's request expects. That of `method.checksum` comes first, and is the only one in a
/// stored task of release 0.1.2.
pub(super) fn requested_checksums(task: &Task) -> Vec<Checksum> {
    let input: Value = serde_json::from_str(&task.made.input).unwrap_or_default();
    let mut values = vec![&input["import_req"]["method"]["checksum"]];
    values.extend(input[TASK_CHECKSUMS].as_array().into_iter().flatten());
    let texts = values.into_iter().filter_map(Value::as_str);
    texts.filter_map(Checksum::parse_any).collect()
}

/// Makes `change` record the first of `checksums` as verified.
pub(super) fn mark_as_verified(checksums: &[Checksum], change: &mut ImageChange) {
    if let Some(first) = checksums.first() {
        let properties = &mut change.properties;
        properties.insert(VERIFIED_CHECKSUM.to_owned(), first.digest.clone());
    }
}

/// Fails unless `expected` is the digest of the data, with or without its content coding.
pub(super) fn compare(
    expected: &Checksum,
    decoded: &str,
    encoded: Option<&str>,
) -> Result<(), TransferError> {
    let Checksum { algorithm, digest } = expected;
    if digest.eq_ignore_ascii_case(decoded)
        || encoded.is_some_and(|encoded| digest.eq_ignore_ascii_case(encoded))
    {
        return Ok(());
    }
    let note = encoded.map(|encoded| format!(" ({encoded} with its Content-Encoding)"));
    Err(TransferError::Fault(format!(
        "the data does not match the expected hash {digest}: its {} is {decoded}{}",
        algorithm.as_str(),
        note.unwrap_or_default()
    )))
}

/// The digests of one body, which are known once it has ended.
pub(super) struct BodyDigests(Vec<(Algorithm, OnceLock<String>)>);

impl BodyDigests {
    /// Prepares one digest for each algorithm that `checksums` use.
    pub(super) fn new<'a>(checksums: impl IntoIterator<Item = &'a Checksum>) -> Self {
        let mut digests: Vec<(Algorithm, OnceLock<String>)> = Vec::new();
        for checksum in checksums {
            if !digests
                .iter()
                .any(|(known, _)| *known == checksum.algorithm)
            {
                digests.push((checksum.algorithm, OnceLock::new()));
            }
        }
        Self(digests)
    }

    /// Passes `body` on unchanged, and computes the digests on the way.
    pub(super) fn compute<'a>(&'a self, mut body: Body<'a>) -> Result<Body<'a>, JobFailure> {
        for (algorithm, digest) in &self.0 {
            let hashers = Hashers::start(Some(*algorithm), None).map_err(job_failure)?;
            body = hash_body(body, hashers, digest);
        }
        Ok(body)
    }

    /// Returns a digest in hexadecimal, if it was computed.
    pub(super) fn get(&self, algorithm: Algorithm) -> Option<&str> {
        let (_, digest) = self.0.iter().find(|(known, _)| *known == algorithm)?;
        digest.get().map(String::as_str)
    }

    fn verify(&self, checksums: &[Checksum]) -> Result<(), JobFailure> {
        for checksum in checksums {
            let found = self.get(checksum.algorithm).unwrap_or_default();
            compare(checksum, found, None)?;
        }
        Ok(())
    }
}

/// Passes a body on unchanged, and sets `digest` when it ends.
fn hash_body<'a>(body: Body<'a>, hashers: Hashers, digest: &'a OnceLock<String>) -> Body<'a> {
    stream::try_unfold((body, hashers), move |(mut body, hashers)| async move {
        let Some(piece) = body.next().await.transpose()? else {
            let digests = hashers.finish().await.map_err(job_failure)?;
            digest.get_or_init(|| digests.hash);
            return Ok(None);
        };
        hashers.update(&piece).await.map_err(job_failure)?;
        Ok::<_, JobFailure>(Some((piece, (body, hashers))))
    })
    .boxed()
}

/// Reads a body to its end, and returns the digests that `checksums` need.
async fn read_digests(
    body: Body<'static>,
    checksums: &[Checksum],
) -> Result<BodyDigests, JobFailure> {
    let digests = BodyDigests::new(checksums);
    let mut body = digests.compute(body)?;
    while let Some(piece) = body.next().await {
        piece?;
    }
    drop(body);
    Ok(digests)
}

impl ImportJob {
    /// Verifies the data that a client has staged, and records that in the image.
    pub(super) async fn verify_staged_data(
        &self,
        task: Task,
        staged: &Staged,
    ) -> Result<Task, JobFailure> {
        let checksums = requested_checksums(&task);
        // In a resumed task, a plugin may have replaced the data that was verified.
        if checksums.is_empty() || task.run.plugins > 0 {
            return Ok(task);
        }

        let mut pieces = decompress::stream_file(self.staged_path(staged));
        let body: Body<'static> = stream::poll_fn(move |context| pieces.poll_recv(context)).boxed();
        let digests = self
            .unless_cancelled(read_digests(body, &checksums))
            .await??;
        digests.verify(&checksums)?;

        let mut change = ImageChange::default();
        mark_as_verified(&checksums, &mut change);
        let step = Step::Staged {
            staged: None,
            plugins: 0,
            change,
            quota: None,
        };
        self.record_step(step).await
    }

    /// Verifies an image that is to be copied. Its data is read only for an algorithm that its record lacks.
    pub(super) async fn verify_stored_data(
        &self,
        task: &Task,
        image: &Image,
    ) -> Result<(), JobFailure> {
        let mut unrecorded = Vec::new();
        for checksum in requested_checksums(task) {
            match recorded_digest(image, checksum.algorithm) {
                Some(found) => compare(&checksum, found, None)?,
                None => unrecorded.push(checksum),
            }
        }
        if unrecorded.is_empty() {
            return Ok(());
        }

        let size = recorded_length(image).unwrap_or(0);
        let mut copies = Vec::new();
        for copy in Locations::of(image, &self.services.stores, &[]).iter() {
            copies.push(read_object(Arc::clone(&copy.store), copy.url.clone(), size));
        }

        let mut failure = job_failure("no store configured on this node has the data");
        for body in copies {
            match self
                .unless_cancelled(read_digests(body, &unrecorded))
                .await?
            {
                Ok(digests) => return digests.verify(&unrecorded),
                Err(cause) => failure = cause,
            }
        }
        Err(failure)
    }
}

fn recorded_digest(image: &Image, algorithm: Algorithm) -> Option<&str> {
    if algorithm == Algorithm::Md5 {
        image.checksum.as_deref()
    } else if image.os_hash_algo.as_deref() == Some(algorithm.as_str()) {
        image.os_hash_value.as_deref()
    } else {
        None
    }
}

/// Streams an object of `size` bytes. The store is not asked before the first piece is needed.
fn read_object(store: Arc<dyn Store>, url: String, size: u64) -> Body<'static> {
    if size == 0 {
        return stream::empty().boxed();
    }
    let read = async move { store.get(&url, 0..size).await };
    read.try_flatten_stream()
        .map(|piece| piece.map_err(|error| JobFailure::from(TransferError::from(error))))
        .boxed()
}

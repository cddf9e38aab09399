//! Shared code for transfers of image data. Data is hashed as it is transferred, and an interrupted transfer is retried
//! with backoff until it has made no progress for a given time.

use std::{iter::Peekable, path::Path, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_protocol::{
    expected::ExpectedHashes,
    hashes::{Algorithm, ImageHashers},
};
use http::{Method, StatusCode, header};
use reqwest::{RequestBuilder, Response};
use serde_json::Value;
use tokio::{
    fs::File,
    io::AsyncReadExt as _,
    time::{Instant, timeout},
};

use crate::{
    api::Client,
    explain::{format_error_response, format_request_error},
    transport::read_response,
};

/// A response whose body delivers no data for this long is aborted.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a transfer waits for a server that neither accepts data nor responds. It is long because the transfer may
/// be waiting for its turn, which a retry would lose.
pub(crate) const BUSY_SERVER_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns how long to wait for a server that may first read or write a whole image of `size` bytes. It does so to finish a
/// resumable upload, to copy the chunks of a delta, and to check a copy.
pub fn busy_server_timeout(size: u64) -> Duration {
    BUSY_SERVER_TIMEOUT + glimpse_base::concurrency::min_rate::time_allowed_for(size)
}

/// Number of bytes that are read, hashed and sent at a time.
const PIECE_BYTES: usize = 1 << 20;

/// The delays between the attempts of a transfer.
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(250))
    .with_max_delay(Duration::from_secs(30))
    .without_max_times();

/// The reason why a transfer did not complete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// A transient failure. The transfer may be retried with another request.
    #[error("{0}")]
    Cut(String),
    /// A permanent failure. Retrying will not help.
    #[error("{0}")]
    Refused(String),
}

impl TransferError {
    /// Returns an error that a retry cannot cure.
    pub fn refused(cause: impl ToString) -> Self {
        Self::Refused(cause.to_string())
    }

    /// Returns the error message.
    pub fn cause(self) -> String {
        match self {
            Self::Cut(cause) | Self::Refused(cause) => cause,
        }
    }

    /// Creates a retryable error for a request that got no response.
    pub fn interrupted(error: reqwest::Error) -> Self {
        Self::Cut(format_request_error(error))
    }

    /// Creates the error for an unsuccessful response, reading the message from its body.
    pub async fn from_response(response: Response) -> Self {
        let status = response.status();
        match read_response(response).await {
            Ok(response) => Self::classify(status, response.describe_error()),
            Err(_) => Self::from_status(status, b""),
        }
    }

    /// Creates the error for an error status and the body of its response.
    pub fn from_status(status: StatusCode, body: &[u8]) -> Self {
        Self::classify(status, format_error_response(status, body))
    }

    /// Classifies an error status. 408, 429 and 5xx are retryable, because a server that timed out, is busy or is
    /// starting may recover shortly.
    pub(crate) fn classify(status: StatusCode, cause: String) -> Self {
        match status {
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Self::Cut(cause),
            _ if status.is_server_error() => Self::Cut(cause),
            _ => Self::Refused(cause),
        }
    }
}

/// The retry state of one transfer.
pub struct Attempts {
    timeout: Duration,
    /// Time of the first failure since the last progress. The retry timeout counts from here, not from the start of the
    /// request, because a request may run for hours before it fails.
    failing_since: Option<Instant>,
    delays: Peekable<ExponentialBackoff>,
    furthest: u64,
}

impl Attempts {
    /// Creates a retry state that gives up after failing without progress for the given time.
    pub fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            failing_since: None,
            delays: RETRY_BACKOFF.build().peekable(),
            furthest: 0,
        }
    }

    /// Records progress, which resets the timeout and the backoff.
    pub fn record_progress(&mut self) {
        self.failing_since = None;
        self.delays = RETRY_BACKOFF.build().peekable();
    }

    /// Records that the transfer has reached byte offset `at`. Only a new highest offset counts as progress. Otherwise
    /// a transfer that always fails at its end and restarts would be retried forever.
    pub fn record_offset(&mut self, at: u64) {
        if at > self.furthest {
            self.furthest = at;
            self.record_progress();
        }
    }

    /// Waits before the next attempt. Returns the error instead if it is permanent or the time for retries has run out.
    pub async fn wait_for_retry(&mut self, error: TransferError) -> Result<(), TransferError> {
        let elapsed = self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        let is_transient = matches!(error, TransferError::Cut(_));
        let may_retry = |delay: &Duration| is_transient && elapsed + *delay < self.timeout;
        let delay = self.delays.next_if(may_retry).ok_or(error)?;
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

/// Requests image data, and returns the response with its body unread. `range` is the value of a `Range` header.
pub async fn open_download(
    client: &Client,
    path: &str,
    range: Option<&str>,
) -> Result<Response, TransferError> {
    let with = |request: RequestBuilder| match range {
        // Without the low priority, an edge would take a short range for a boot, and learn a boot set from it.
        Some(range) => request
            .header(header::RANGE, range)
            .header("priority", "u=5"),
        None => request,
    };
    let opened = timeout(BUSY_SERVER_TIMEOUT, client.open(Method::GET, path, with)).await;
    let opened = opened.map_err(|_| stall_error(BUSY_SERVER_TIMEOUT))?;
    opened.map_err(TransferError::Cut)
}

/// Streams a response body without its first `skip` bytes. The stream fails if the body stalls.
pub fn stream_response_body(
    response: Response,
    skip: u64,
) -> stream::BoxStream<'static, Result<Bytes, TransferError>> {
    stream::try_unfold((response, skip), read_next_response_piece)
        .try_filter(|piece| std::future::ready(!piece.is_empty()))
        .boxed()
}

/// Reads the next piece of a response body, discarding the `skip` bytes that precede the requested range.
async fn read_next_response_piece(
    (mut response, skip): (Response, u64),
) -> Result<Option<(Bytes, (Response, u64))>, TransferError> {
    let piece = timeout(STALL_TIMEOUT, response.chunk()).await;
    let piece = piece.map_err(|_| stall_error(STALL_TIMEOUT))?;
    Ok(piece.map_err(TransferError::interrupted)?.map(|piece| {
        let skipped = skip.min(piece.len() as u64);
        (piece.slice(skipped as usize..), (response, skip - skipped))
    }))
}

fn stall_error(waited: Duration) -> TransferError {
    TransferError::Cut(format!("no data received for {} s", waited.as_secs()))
}

/// Reads the next block of the file. An empty block means end of file.
pub async fn read_piece(from: &mut File) -> std::io::Result<Bytes> {
    let mut buffer = BytesMut::with_capacity(PIECE_BYTES);
    from.read_buf(&mut buffer).await?;
    Ok(buffer.freeze())
}

/// The running hashes of image data, which must be fed in order from the first byte to the last.
pub struct Hashes {
    algorithm: Algorithm,
    /// `None` once the data has ended.
    pair: Option<ImageHashers>,
    /// MD5 and the other hash in hex, once the data has ended.
    digests: (String, String),
    /// Number of bytes hashed so far.
    pub offset: u64,
}

impl Hashes {
    /// Starts hashing with the image's `os_hash_algo`, or with SHA-512 if that is missing or unknown.
    pub fn start(image: &Value) -> Result<Self, TransferError> {
        let named = image["os_hash_algo"].as_str().and_then(Algorithm::parse);
        let algorithm = named.unwrap_or(Algorithm::Sha512);
        let pair = ImageHashers::start(algorithm).map_err(TransferError::refused)?;
        Ok(Self {
            algorithm,
            pair: Some(pair),
            digests: Default::default(),
            offset: 0,
        })
    }

    /// Starts hashing with the rest of `file`. `path` names the file in errors.
    pub async fn from_file(
        image: &Value,
        file: &mut File,
        path: &Path,
    ) -> Result<Self, TransferError> {
        let mut hashes = Self::start(image)?;
        let failed = |cause| TransferError::Refused(format!("{}: {cause}", path.display()));
        loop {
            let piece = read_piece(file).await.map_err(failed)?;
            if piece.is_empty() {
                return Ok(hashes);
            }
            hashes.update(&piece).await?;
        }
    }

    /// Hashes the next piece of data.
    pub async fn update(&mut self, piece: &Bytes) -> Result<(), TransferError> {
        let pair = self.pair.as_ref();
        let pair = pair.ok_or_else(|| TransferError::refused("the data has already ended"))?;
        pair.update(piece).await.map_err(TransferError::refused)?;
        self.offset += piece.len() as u64;
        Ok(())
    }

    /// Ends the data, and returns its hashes for a server to verify. It can be called again.
    pub async fn finish(&mut self) -> Result<ExpectedHashes, TransferError> {
        if let Some(pair) = self.pair.take() {
            let (md5, hash) = pair.finish().await.map_err(TransferError::refused)?;
            self.digests = (hex::encode(md5), hex::encode(hash));
        }
        let (md5, hash) = &self.digests;
        let hashes = ExpectedHashes::of([
            ("md5", md5.as_str()),
            (self.algorithm.as_str(), hash.as_str()),
        ]);
        hashes.ok_or_else(|| TransferError::refused("the hashes are invalid"))
    }

    /// Verifies the data against the hash in the image record, and fails on a mismatch. Returns false if the record has
    /// no hash to compare with.
    pub async fn verify(mut self, image: &Value) -> Result<bool, TransferError> {
        self.finish().await?;
        let (md5, hash) = self.digests;
        let text = |key: &str| image[key].as_str().filter(|text| !text.is_empty());
        let same_kind = text("os_hash_algo") == Some(self.algorithm.as_str());
        let (name, actual, expected) = match (text("os_hash_value"), text("checksum")) {
            (Some(expected), _) if same_kind => (self.algorithm.as_str(), hash, expected),
            (_, Some(expected)) => ("md5", md5, expected),
            (_, None) => return Ok(false),
        };
        if actual.eq_ignore_ascii_case(expected) {
            Ok(true)
        } else {
            Err(TransferError::Refused(format!(
                "hash mismatch: the {name} of the data is {actual}, but the image record has {expected}"
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_keystone::cloud::Cloud;
    use tokio::{io::AsyncWriteExt as _, net::TcpListener, time};

    use super::*;
    use crate::{Login, resumable::ResumableUpload};

    /// Runs `request` against a server that responds with 204 after `delay`, and returns whether it succeeded.
    async fn survives_wait(delay: Duration, request: impl AsyncFnOnce(Client) -> bool) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let cloud = Cloud::default();
        let client = Client::new(&cloud, Login::Ready(None), Some(url));
        let client = client.await.unwrap();

        let server = async {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(connection.read_u8().await.unwrap());
            }
            // The clock is paused only for this wait, because it would also skip ahead during network I/O.
            time::pause();
            time::sleep(delay).await;
            time::resume();
            // A client that has given up may have closed the connection.
            let response = b"HTTP/1.1 204 No Content\r\n\r\n";
            drop(connection.write_all(response).await);
        };
        tokio::join!(request(client), server).0
    }

    #[tokio::test]
    async fn transfers_wait_ten_minutes_for_their_turn() {
        for (minutes, succeeds) in [(9, true), (11, false)] {
            let delay = Duration::from_secs(60 * minutes);
            let download =
                async |client: Client| open_download(&client, "/file", None).await.is_ok();
            assert_eq!(survives_wait(delay, download).await, succeeds);

            let upload = async |client: Client| {
                let upload = ResumableUpload::new(&client, "/image");
                upload.begin(|request| request).await.is_ok()
            };
            assert_eq!(survives_wait(delay, upload).await, succeeds);
        }
    }
}

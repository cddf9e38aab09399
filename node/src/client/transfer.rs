//! What transfers of image data have in common: they are hashed on the way, and tried again within a
//! bound where they are cut.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use serde_json::Value;
use tokio::{fs::File, io::AsyncReadExt as _, time::Instant};

use super::{
    api::refusal,
    wire::{failed, read_answer},
};
use crate::data::hashes::{Algorithm, Pair};

/// A transfer in which nothing moves for so long is cut.
pub(crate) const STALL: Duration = Duration::from_secs(60);

/// Bytes that are read, hashed and sent at once.
const PIECE: usize = 1 << 20;

/// Before the second attempt; doubled for each further one, up to the last.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LAST_PAUSE: Duration = Duration::from_secs(30);

/// Why a transfer ended before its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Broken {
    /// It may go on with another request.
    Cut(String),
    /// It cannot.
    Refused(String),
}

impl Broken {
    /// Why.
    pub(crate) fn cause(self) -> String {
        match self {
            Self::Cut(cause) | Self::Refused(cause) => cause,
        }
    }

    /// Of a request without an answer.
    pub(crate) fn cut(error: reqwest::Error) -> Self {
        Self::Cut(failed(error))
    }

    /// Of an answer without success.
    pub(crate) async fn of(response: reqwest::Response) -> Self {
        let status = response.status();
        let answer = read_answer(response).await;
        let body = answer.map_or(Vec::new(), |answer| answer.body);
        Self::of_status(status, &body)
    }

    /// A server that is busy, starts, or has waited in vain may do better in a moment.
    pub(crate) fn of_status(status: StatusCode, body: &[u8]) -> Self {
        let cause = refusal(status, body);
        match status {
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Self::Cut(cause),
            _ if status.is_server_error() => Self::Cut(cause),
            _ => Self::Refused(cause),
        }
    }
}

/// The attempts of one transfer.
pub(crate) struct Attempts {
    patience: Duration,
    /// The first failure since something came through. A request may run for hours before it is cut.
    failing_since: Option<Instant>,
    pause: Duration,
    furthest: u64,
}

impl Attempts {
    /// They end when nothing has come through for so long.
    pub(crate) fn within(patience: Duration) -> Self {
        Self {
            patience,
            failing_since: None,
            pause: FIRST_PAUSE,
            furthest: 0,
        }
    }

    /// Something came through.
    pub(crate) fn moved(&mut self) {
        self.failing_since = None;
        self.pause = FIRST_PAUSE;
    }

    /// It is at this byte. To get where it has been before is no progress: what is refused at its end and begun anew
    /// would go on for ever.
    pub(crate) fn reached(&mut self, at: u64) {
        if at > self.furthest {
            self.furthest = at;
            self.moved();
        }
    }

    /// Waits before the next attempt, or gives it back where there is none.
    pub(crate) async fn again(&mut self, broken: Broken) -> Result<(), Broken> {
        let since = self.failing_since.get_or_insert_with(Instant::now);
        let goes_on = since.elapsed() + self.pause < self.patience;
        if matches!(broken, Broken::Refused(_)) || !goes_on {
            return Err(broken);
        }
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(LAST_PAUSE);
        Ok(())
    }
}

/// Reads the next piece; an empty one is the end.
pub(crate) async fn piece(from: &mut File) -> std::io::Result<Bytes> {
    let mut buffer = BytesMut::with_capacity(PIECE);
    from.read_buf(&mut buffer).await?;
    Ok(buffer.freeze())
}

/// The hashes of data, from its first byte to its last.
pub(crate) struct Hashes {
    algorithm: Algorithm,
    pair: Pair,
    /// Bytes so far.
    pub(crate) at: u64,
}

impl Hashes {
    /// By the algorithm of this image, as far as that is known.
    pub(crate) fn start(image: &Value) -> Result<Self, String> {
        let named = image["os_hash_algo"].as_str().and_then(Algorithm::parse);
        let algorithm = named.unwrap_or(Algorithm::Sha512);
        let pair = Pair::start(algorithm).map_err(|cause| cause.to_string())?;
        Ok(Self {
            algorithm,
            pair,
            at: 0,
        })
    }

    pub(crate) async fn update(&mut self, piece: &Bytes) -> Result<(), String> {
        let hashed = self.pair.update(piece).await;
        hashed.map_err(|cause| cause.to_string())?;
        self.at += piece.len() as u64;
        Ok(())
    }

    /// Fails where the data is not what the server says of the image's. False: it says no hash.
    pub(crate) async fn verify(self, image: &Value) -> Result<bool, String> {
        let (md5, hash) = self
            .pair
            .finish()
            .await
            .map_err(|cause| cause.to_string())?;
        let text = |key: &str| image[key].as_str().filter(|text| !text.is_empty());
        let same_kind = text("os_hash_algo") == Some(self.algorithm.as_str());
        let (name, own, its) = match (text("os_hash_value"), text("checksum")) {
            (Some(its), _) if same_kind => (self.algorithm.as_str(), hex::encode(hash), its),
            (_, Some(its)) => ("md5", hex::encode(md5), its),
            (_, None) => return Ok(false),
        };
        match own.eq_ignore_ascii_case(its) {
            true => Ok(true),
            false => Err(format!(
                "the data is not what the server says: its {name} is {own}, not {its}"
            )),
        }
    }
}

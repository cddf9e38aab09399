//! Streams the body of one outbound fetch, with limits on its size and duration. An interrupted transfer is resumed
//! where it stopped.

use std::{ops::Range, sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use bytes::Bytes;
use glimpse_base::{concurrency::min_rate::MinRateMeter, http_client::format_request_error};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use reqwest::Response;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{
    client::{
        Outbound, RedirectPolicy, SourceInfo, content_length, etag_or_last_modified,
        require_success_status,
    },
    error::FetchError,
    retry_delays::parse_retry_after,
};

/// The delays between attempts, which double each time.
const RETRY_DELAYS: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(200))
    .with_max_delay(Duration::from_millis(51_200))
    .without_max_times();
/// An import that has received at least this many new bytes gets a fresh allowance of `outbound.resumes` retries.
const MIN_PROGRESS_BYTES: u64 = 16 << 10;

/// The URL that a fetch reads, and the options for its requests.
pub(super) struct FetchSource {
    pub(super) outbound: Arc<Outbound>,
    pub(super) url: String,
    /// Headers that are sent with every request.
    pub(super) headers: HeaderMap,
    pub(super) follow: RedirectPolicy,
    /// True to enable the more persistent retries of an import, which `Outbound::download` describes.
    pub(super) is_import: bool,
}

impl FetchSource {
    async fn send_get(
        &self,
        headers: HeaderMap,
        deadline: Instant,
    ) -> Result<Response, FetchError> {
        self.outbound
            .send_following_redirects(Method::GET, &self.url, headers, self.follow, deadline)
            .await
    }

    /// Sends the first request of a fetch. An import retries it a limited number of times while the server responds
    /// with `Retry-After`.
    async fn send_initial_get_with_retries(
        &self,
        range: Option<&Range<u64>>,
        deadline: Instant,
    ) -> Result<Response, FetchError> {
        let mut headers = self.headers.clone();
        if let Some(range) = range {
            headers.insert(header::RANGE, range_header(range.start, Some(range.end)));
        }
        let max_retries = self.outbound.config.resumes as usize;
        let mut delays = RETRY_DELAYS.with_max_times(max_retries).build();
        loop {
            let response = self.send_get(headers.clone(), deadline).await?;
            let Some((wait, delay)) = self.retry_after_delay(&response).zip(delays.next()) else {
                return Ok(response);
            };
            drop(response);
            sleep_within_deadline(wait.max(delay), deadline).await;
        }
    }

    /// Returns how long an import should wait because of `Retry-After`, or `None` if the header is absent or this is
    /// not an import.
    fn retry_after_delay(&self, response: &Response) -> Option<Duration> {
        if !self.is_import {
            return None;
        }
        let delay = parse_retry_after(response)?;
        Some(delay.min(self.outbound.max_import_wait))
    }
}

/// A fetch in progress. It succeeds only after the last expected byte has arrived.
pub struct Fetch {
    source: FetchSource,
    /// The `Content-Encoding` of the first response, in lower case.
    content_encoding: String,
    head: SourceInfo,
    response: Response,
    /// Offset of the next byte to return.
    offset: u64,
    /// Offset at which to stop, or `None` to read until the response body ends.
    end: Option<u64>,
    /// Number of bytes to discard before `offset`, because the source ignored the range and started earlier.
    skip: u64,
    /// Bytes received beyond `end` from a server that ignored the range. They are kept for reading a later range.
    overflow: Bytes,
    max_bytes: u64,
    resumes: u32,
    /// New bytes received, and time spent waiting, since `resumes` was last reset.
    progress: MinRateMeter,
    restarts: u32,
    /// True if the fetch was interrupted and must start over, because the source's data may have changed.
    needs_restart: bool,
    min_rate: MinRateMeter,
    deadline: Instant,
}

impl Fetch {
    pub(super) async fn open(
        source: FetchSource,
        range: Option<Range<u64>>,
        cap: u64,
    ) -> Result<Self, FetchError> {
        let deadline = Instant::now() + source.outbound.config.initial_timeout();
        let response = source
            .send_initial_get_with_retries(range.as_ref(), deadline)
            .await?;
        let at = range.as_ref().map_or(0, |range| range.start);
        let (head, skip) = validate_range_response(&response, at, range.as_ref())?;
        let end = range.map(|range| range.end).or(head.size);
        if end.is_some_and(|end| end > cap) {
            return Err(FetchError::TooLarge(cap));
        }
        Ok(Self {
            source,
            content_encoding: content_encoding(&response),
            head,
            response,
            offset: at,
            end,
            skip,
            overflow: Bytes::new(),
            max_bytes: cap,
            resumes: 0,
            progress: MinRateMeter::default(),
            restarts: 0,
            needs_restart: false,
            min_rate: MinRateMeter::default(),
            deadline,
        })
    }

    /// Returns the size and validator from the source's response headers.
    pub fn head(&self) -> &SourceInfo {
        &self.head
    }

    /// Returns the `Content-Encoding` in lower case. [`Self::next`] does not decode the data.
    pub fn content_encoding(&self) -> &str {
        &self.content_encoding
    }

    /// Returns true if [`Self::next`] failed for a reason that [`Self::restart`] may fix, and restarts are left. An
    /// example is a resumed request that reached a mirror with different data.
    pub fn can_restart(&self) -> bool {
        self.needs_restart && self.restarts < self.source.outbound.config.resumes
    }

    /// Starts over at the first byte, within the same deadline. The caller must discard everything it has received.
    pub async fn restart(&mut self) -> Result<(), FetchError> {
        sleep_within_deadline(backoff_delay(self.restarts), self.deadline).await;
        self.restarts += 1;
        self.needs_restart = false;
        let response = self
            .source
            .send_initial_get_with_retries(None, self.deadline)
            .await?;
        let (head, _) = validate_range_response(&response, 0, None)?;
        if head.size.is_some_and(|size| size > self.max_bytes) {
            return Err(FetchError::TooLarge(self.max_bytes));
        }
        (self.offset, self.end, self.skip, self.overflow) = (0, head.size, 0, Bytes::new());
        (self.resumes, self.progress, self.min_rate) =
            (0, MinRateMeter::default(), MinRateMeter::default());
        self.content_encoding = content_encoding(&response);
        (self.head, self.response) = (head, response);
        Ok(())
    }

    /// Reuses the current response to read `range`, and returns true if that is possible. It is possible if the source
    /// ignores ranges and sends all its data, and the response has not passed the start of `range`.
    pub fn reuse_for_range(&mut self, range: &Range<u64>) -> bool {
        if !self.can_skip_to_range(range) {
            return false;
        }
        self.skip = range.start - self.offset;
        (self.offset, self.end) = (range.start, Some(range.end));
        self.resumes = 0;
        self.deadline = Instant::now() + self.source.outbound.config.initial_timeout();
        true
    }

    /// Returns the offset from which the current response can be reused for another range, or `None` if it cannot be
    /// reused.
    pub fn reusable_offset(&self) -> Option<u64> {
        let next = self.offset..self.offset.saturating_add(1);
        self.can_skip_to_range(&next).then_some(self.offset)
    }

    /// Returns the next bytes, or `None` once all of them have been returned.
    pub async fn next(&mut self) -> Result<Option<Bytes>, FetchError> {
        loop {
            if self.end.is_some_and(|end| self.offset >= end) {
                return Ok(None);
            }
            let overflow = std::mem::take(&mut self.overflow);
            if !overflow.is_empty() {
                match self.trim_to_range_and_advance(overflow)? {
                    Some(bytes) => return Ok(Some(bytes)),
                    None => continue,
                }
            }
            let started = Instant::now();
            let config = &self.source.outbound.config;
            let (idle, minimum) = (config.idle_timeout, config.min_rate);
            let until = self.deadline.min(started + idle);
            let chunk = timeout_at(until, self.response.chunk()).await;
            let waited = started.elapsed();
            self.progress.time = self.progress.time.saturating_add(waited);
            let failure = match chunk {
                Ok(Ok(Some(bytes))) => {
                    match self.min_rate.add(waited, bytes.len(), idle, minimum) {
                        Err(_) => "the transfer was slower than outbound.min_rate".to_owned(),
                        Ok(()) => match self.trim_to_range_and_advance(bytes)? {
                            Some(bytes) => return Ok(Some(bytes)),
                            None => continue,
                        },
                    }
                }
                // No length was given, and the body's framing shows that it is complete.
                Ok(Ok(None)) if self.end.is_none() => return Ok(None),
                Ok(Ok(None)) => "the response ended early".to_owned(),
                Ok(Err(error)) => format_request_error(error),
                Err(_) if Instant::now() >= self.deadline => return Err(FetchError::Slow),
                Err(_) => "no data arrived within outbound.idle_timeout".to_owned(),
            };
            self.resume(failure).await?;
        }
    }

    fn can_skip_to_range(&self, range: &Range<u64>) -> bool {
        let sends_all = self.response.status() == StatusCode::OK;
        let holds = self.head.size.is_some_and(|size| range.end <= size);
        sends_all && holds && self.skip == 0 && self.offset <= range.start
    }

    /// Returns the part of the received bytes that is within the requested range, if any.
    fn trim_to_range_and_advance(&mut self, mut bytes: Bytes) -> Result<Option<Bytes>, FetchError> {
        if Instant::now() >= self.deadline {
            return Err(FetchError::Slow);
        }
        let before = clamp_len(self.skip, bytes.len());
        drop(bytes.split_to(before));
        self.skip -= before as u64;
        if let Some(end) = self.end {
            self.overflow =
                bytes.split_off(clamp_len(end.saturating_sub(self.offset), bytes.len()));
        }
        self.offset += bytes.len() as u64;
        self.progress.bytes += bytes.len() as u64;
        self.deadline += self
            .source
            .outbound
            .config
            .time_earned_by(bytes.len() as u64);
        if self.offset > self.max_bytes {
            return Err(FetchError::TooLarge(self.max_bytes));
        }
        Ok((!bytes.is_empty()).then_some(bytes))
    }

    /// Resumes an interrupted transfer at the current offset, provided that the source's data has not changed.
    async fn resume(&mut self, mut failure: String) -> Result<(), FetchError> {
        let Some(validator) = self.head.validator.clone() else {
            self.needs_restart = true;
            return Err(FetchError::Cut(failure));
        };

        let config = &self.source.outbound.config;
        let max_resumes = config.resumes;
        // Progress that is small, or slower than `min_rate`, does not reset the resume count. Otherwise a source could
        // keep a job busy by sending a few bytes at a time.
        let minimum = config.min_rate.saturating_mul(self.progress.time.as_secs());
        if self.source.is_import && self.progress.bytes >= minimum.max(MIN_PROGRESS_BYTES) {
            (self.resumes, self.progress) = (0, MinRateMeter::default());
        }

        let began = Instant::now();
        let mut wait = Duration::ZERO;
        while self.resumes < max_resumes {
            let delay = std::mem::take(&mut wait).max(backoff_delay(self.resumes));
            sleep_within_deadline(delay, self.deadline).await;
            self.resumes += 1;

            let mut headers = self.source.headers.clone();
            headers.insert(header::RANGE, range_header(self.offset, self.end));
            headers.insert(header::IF_RANGE, validator.clone());
            let response = match self.source.send_get(headers, self.deadline).await {
                Ok(response) if matches!(response.status().as_u16(), 429 | 500..=599) => {
                    failure = format!("status {}", response.status());
                    wait = self.source.retry_after_delay(&response).unwrap_or_default();
                    continue;
                }
                Ok(response) => response,
                Err(FetchError::Unreachable(cause)) => {
                    failure = cause;
                    continue;
                }
                Err(other) => return Err(other),
            };

            let range = self.offset..self.end.unwrap_or(u64::MAX);
            let validated = validate_range_response(&response, self.offset, Some(&range));
            // A 416 or an inconsistent range may come from a mirror with a shorter file, so allow starting over.
            self.needs_restart = matches!(
                validated,
                Err(FetchError::Status(416) | FetchError::BadAnswer(_))
            );
            let (head, skip) = validated?;

            let before = self.head.size;
            let same_size = before.is_none() || head.size.is_none() || head.size == before;
            // Compare the `ETag` or `Last-Modified` here too, because not every server honors `If-Range`.
            let same = head.validator.map_or(skip == 0, |now| now == validator);
            let same_coding =
                !self.source.is_import || content_encoding(&response) == self.content_encoding;
            if !(same_size && same && same_coding) {
                self.needs_restart = true;
                return Err(FetchError::Cut(
                    "the source's data changed during the transfer".to_owned(),
                ));
            }

            (self.response, self.skip) = (response, skip);
            self.progress.time = self.progress.time.saturating_add(began.elapsed());
            return Ok(());
        }
        Err(FetchError::Cut(failure))
    }
}

fn backoff_delay(attempts: u32) -> Duration {
    let delay = RETRY_DELAYS.build().nth(attempts as usize);
    delay.unwrap_or_default()
}

/// Waits for `time`, but not beyond the deadline.
async fn sleep_within_deadline(time: Duration, deadline: Instant) {
    let end = Instant::now().checked_add(time);
    sleep_until(end.map_or(deadline, |end| end.min(deadline))).await;
}

/// Joins all `Content-Encoding` lines, in lower case.
fn content_encoding(response: &Response) -> String {
    let lines = response.headers().get_all(header::CONTENT_ENCODING).iter();
    let lines: Vec<&str> = lines.filter_map(|line| line.to_str().ok()).collect();
    lines.join(",").to_ascii_lowercase()
}

fn clamp_len(bytes: u64, len: usize) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX).min(len)
}

/// Formats a `Range` header from `start` up to but not including `end`, or to the end of the data.
fn range_header(start: u64, end: Option<u64>) -> HeaderValue {
    let text = match end {
        // HTTP cannot express an empty range, so request one byte and discard it.
        Some(end) => format!("bytes={start}-{}", end.saturating_sub(1).max(start)),
        None => format!("bytes={start}-"),
    };
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("bytes=0-"))
}

/// Validates a response against the requested range. Returns the data's size and its `ETag` or `Last-Modified`, and the
/// number of body bytes to skip to reach the offset `at`.
fn validate_range_response(
    response: &Response,
    at: u64,
    range: Option<&Range<u64>>,
) -> Result<(SourceInfo, u64), FetchError> {
    require_success_status(response)?;
    let headers = response.headers();
    let validator = etag_or_last_modified(headers);
    let length = content_length(headers);

    match (response.status(), range) {
        (StatusCode::PARTIAL_CONTENT, Some(range)) => {
            let value = headers.get(header::CONTENT_RANGE);
            let (first, last, total) = value
                .and_then(|value| parse_content_range(value.to_str().ok()?))
                .ok_or(FetchError::BadAnswer("no Content-Range"))?;
            let end = total.map_or(range.end, |total| total.min(range.end));
            let is_as_requested = first == at
                && (last.checked_add(1) == Some(end) || range.end == u64::MAX && total.is_none())
                && length.is_none_or(|length| first.checked_add(length) == last.checked_add(1))
                && (range.end == u64::MAX || end == range.end);
            if !is_as_requested {
                return Err(FetchError::BadAnswer(
                    "Content-Range does not match the requested range",
                ));
            }
            let size = total;
            Ok((SourceInfo { size, validator }, 0))
        }
        (StatusCode::OK, _) => {
            let chunked = headers.contains_key(header::TRANSFER_ENCODING);
            let has_known_end =
                length.is_some() || range.is_some_and(|range| range.end != u64::MAX);
            if !has_known_end && !chunked {
                // A broken connection would look like the end of the body.
                return Err(FetchError::BadAnswer(
                    "no Content-Length and no chunked encoding",
                ));
            }
            let end = range.map_or(0, |range| range.end);
            if end != u64::MAX && length.is_some_and(|length| length < end) {
                return Err(FetchError::BadAnswer("less data than requested"));
            }
            let size = length;
            Ok((SourceInfo { size, validator }, at))
        }
        (status, _) => Err(FetchError::Status(status.as_u16())),
    }
}

/// Parses `Content-Range` into the first byte, the last byte and the total size, if given.
fn parse_content_range(value: &str) -> Option<(u64, u64, Option<u64>)> {
    let (range, total) = value.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let total = match total.trim() {
        "*" => None,
        total => Some(number(total)?),
    };
    let (first, last) = (number(first)?, number(last)?);
    (first <= last && total.is_none_or(|total| last < total)).then_some((first, last, total))
}

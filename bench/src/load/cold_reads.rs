//! Benchmark clients that request each piece of data only once, for cold-cache measurements.
//!
//! A measurement ends when every request has completed. The length of each response is checked, and each keep-alive
//! connection has its own thread.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write},
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use glimpse_cache::ChunkName;

use super::{Connection, consume_response};
use crate::api::Api;

/// Length of a range request for one whole chunk, in bytes.
pub(crate) const RANGE: u64 = 1 << 20;
/// Timeout for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// Milliseconds until the first byte and until the last byte of each response body.
pub(crate) struct ResponseTimes {
    pub(crate) first: Vec<f64>,
    pub(crate) last: Vec<f64>,
}

/// How much of each range a client requests, and what it does with the data.
#[derive(Clone, Copy)]
pub(crate) enum RangeRead {
    /// Requests this many bytes and discards them.
    Discard(u64),
    /// Requests a whole chunk and computes its digest, which is the least that verifying a part of it takes.
    HashChunk,
}

impl RangeRead {
    /// Returns the length of each request, in bytes.
    pub(crate) fn length(self) -> u64 {
        match self {
            Self::Discard(length) => length,
            Self::HashChunk => RANGE,
        }
    }
}

/// Downloads `path` and checks that it is `size` bytes long.
pub(crate) fn download_whole(api: Api, path: &str, size: u64) -> Result<()> {
    ColdClient::open(api)?
        .get(path, "", size, Instant::now())
        .map(drop)
}

/// Reads the ranges that begin at `starts`. Without a `rate`, requests are sent as fast as possible. With one, each
/// latency is measured from the time the request was due.
pub(crate) fn read_ranges(
    api: Api,
    path: &str,
    starts: &[u64],
    read: RangeRead,
    connections: usize,
    rate: Option<f64>,
) -> Result<ResponseTimes> {
    let clients = (0..connections).map(|_| ColdClient::open(api));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let next = AtomicUsize::new(0);
    let begin = Instant::now();
    let ask = |mut client: ColdClient| -> Result<Vec<(f64, f64)>> {
        let mut times = Vec::new();
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(start) = starts.get(number) else {
                return Ok(times);
            };
            let due = match rate {
                Some(rate) => begin + Duration::from_secs_f64(number as f64 / rate),
                None => Instant::now(),
            };
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let range = format!("Range: bytes={start}-{}\r\n", start + read.length() - 1);
            times.push(match read {
                RangeRead::Discard(length) => client.get(path, &range, length, due)?,
                RangeRead::HashChunk => client.hash_chunk(path, &range, due)?,
            });
        }
    };
    std::thread::scope(|scope| {
        let spawn = |client| scope.spawn(move || ask(client));
        let threads: Vec<_> = clients.into_iter().map(spawn).collect();
        let mut times = Vec::new();
        for thread in threads {
            times.extend(thread.join().map_err(|_| anyhow!("a client panicked"))??);
        }
        let (first, last) = times.into_iter().unzip();
        Ok(ResponseTimes { first, last })
    })
}

struct ColdClient {
    api: Api,
    connection: Connection,
    scratch: Vec<u8>,
}

impl ColdClient {
    fn open(api: Api) -> Result<Self> {
        let connection = Connection::open(api, 0)?;
        connection.stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self {
            api,
            connection,
            scratch: vec![0; RANGE as usize],
        })
    }

    /// Sends a `GET`, checks that the body is `length` bytes long, and returns the milliseconds from `due` to its first
    /// and last byte.
    fn get(&mut self, path: &str, range: &str, length: u64, due: Instant) -> Result<(f64, f64)> {
        self.send(path, range)?;
        let since = || due.elapsed().as_secs_f64() * 1e3;
        let mut bytes = 0;
        let mut first = 0.0;
        while self.connection.remaining_bytes != Some(0) {
            ensure!(due.elapsed() < RESPONSE_TIMEOUT, "{path} takes too long");
            let took = consume_response(&mut self.connection, &mut self.scratch)?;
            if bytes == 0 {
                first = since();
            }
            bytes += took.map_or(0, |took| took.bytes);
        }
        ensure!(bytes == length, "{bytes} of {length} bytes came");
        Ok((first, since()))
    }

    /// Reads and hashes one chunk. Returns the milliseconds from `due` to the response's headers and to the digest.
    fn hash_chunk(&mut self, path: &str, range: &str, due: Instant) -> Result<(f64, f64)> {
        self.send(path, range)?;
        let since = || due.elapsed().as_secs_f64() * 1e3;
        let mut reader = BufReader::new(&self.connection.stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let got = reader.read_line(&mut head)?;
            ensure!(got > 0, "the server closed a connection before it answered");
        }
        head.make_ascii_lowercase();
        let length = format!("\r\ncontent-length: {RANGE}\r\n");
        ensure!(
            head.starts_with("http/1.1 206") && head.contains(&length),
            "the response is not one chunk: {head}"
        );
        let first = since();
        reader.read_exact(&mut self.scratch)?;
        std::hint::black_box(ChunkName::of([&self.scratch]));
        Ok((first, since()))
    }

    fn send(&mut self, path: &str, range: &str) -> Result<()> {
        let Api { port, headers } = self.api;
        let head = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}{range}\r\n");
        self.connection.remaining_bytes = None;
        Ok(self.connection.stream.write_all(head.as_bytes())?)
    }
}

//! The load generator for the side-by-side benchmarks. It runs for a limited time on one thread with one epoll set, and
//! uses keep-alive connections that it reopens when the server closes them.
//!
//! Bodies are read with `recv(MSG_TRUNC)`, which makes the kernel discard the data without copying it. The client
//! therefore uses little CPU, and the results reflect the server.

pub(crate) mod cold_reads;

use std::{
    collections::VecDeque,
    io::{ErrorKind, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rustix::{event::epoll, net::RecvFlags};

use crate::{api::Api, process};

/// The request that the load generator sends repeatedly.
pub(crate) enum RequestPattern {
    /// `GET` of the same path every time.
    Same(String),
    /// `GET` of random aligned ranges of `len` bytes within `size`.
    Ranges { path: String, len: u64, size: u64 },
    /// `GET` of one of these paths, chosen at random.
    Paths(Vec<String>),
    /// `POST` of a JSON body to a path.
    Post { path: String, body: String },
    /// `PATCH` of one property of a random image. The strings are the images' paths.
    Patch(Vec<String>),
}

/// The measurements from one run of the load generator.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct LoadStats {
    /// CPU seconds that the servers used.
    pub(crate) server_cpu: f64,
    pub(crate) requests: u64,
    pub(crate) bytes: u64,
    pub(crate) seconds: f64,
    /// The 99th percentile latency in milliseconds.
    pub(crate) p99: f64,
}

impl LoadStats {
    pub(crate) fn requests_per_second(&self) -> f64 {
        self.requests as f64 / self.seconds
    }

    pub(crate) fn cpu_per_request(&self) -> f64 {
        self.server_cpu / self.requests as f64
    }

    pub(crate) fn cpu_per_gib(&self) -> f64 {
        self.server_cpu / (self.bytes as f64 / f64::from(1u32 << 30))
    }

    pub(crate) fn gigabytes_per_second(&self) -> f64 {
        self.bytes as f64 / 1e9 / self.seconds
    }
}

struct Connection {
    stream: TcpStream,
    /// Index of the server at the other end.
    server: usize,
    sent_at: Instant,
    /// Body bytes still expected, or `None` until the response headers have arrived.
    remaining_bytes: Option<u64>,
    closes: bool,
}

impl Connection {
    fn open(api: Api, server: usize) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", api.port))?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            server,
            sent_at: Instant::now(),
            remaining_bytes: None,
            closes: false,
        })
    }
}

/// Sends requests to `api` back to back on `connections` connections for `seconds`, and measures the CPU time of the
/// process with PID `server`.
pub(crate) fn run_load(
    server: u32,
    api: Api,
    connections: usize,
    seconds: f64,
    ask: &RequestPattern,
) -> Result<LoadStats> {
    load_servers(&[(server, api)], connections, seconds, ask)
}

/// Sends requests at a fixed `rate`, regardless of how fast the servers respond. Each latency is measured from the time
/// the request was due.
pub(crate) fn load_at_rate(
    servers: &[(u32, Api)],
    connections: usize,
    rate: f64,
    seconds: f64,
    ask: &RequestPattern,
) -> Result<LoadStats> {
    run(servers, connections, seconds, ask, Some(rate))
}

/// Sends requests back to back for `seconds`, with the connections spread over several servers.
pub(crate) fn load_servers(
    servers: &[(u32, Api)],
    connections: usize,
    seconds: f64,
    ask: &RequestPattern,
) -> Result<LoadStats> {
    run(servers, connections, seconds, ask, None)
}

fn run(
    servers: &[(u32, Api)],
    connections: usize,
    seconds: f64,
    ask: &RequestPattern,
    rate: Option<f64>,
) -> Result<LoadStats> {
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let mut asker = RequestGenerator {
        pattern: ask,
        apis: servers.iter().map(|(_, api)| *api).collect(),
        // Use a new seed each time. Repeating an earlier run's updates would write unchanged values, which is cheaper.
        state: uuid::Uuid::new_v4().as_u64_pair().0 | 1,
    };
    let mut took = Vec::new();
    let mut scratch = vec![0u8; 1 << 20];
    let all = (0..connections).map(|index| open(&poll, index, &asker));
    let mut all = all.collect::<Result<Vec<_>>>()?;
    let mut requests = 0u64;
    let mut bytes = 0u64;
    // The idle connections and the number of requests sent so far, used only with a fixed `rate`. All connections start
    // idle then, because sending on all of them at once would exceed the rate.
    let mut idle = VecDeque::from_iter(0..connections);
    let mut come = 0;
    let cpu = total_cpu_seconds(servers);
    let begin = Instant::now();
    if rate.is_none() {
        for connection in &mut all {
            send(connection, &mut asker, Instant::now())?;
        }
    }
    let mut events = no_events();
    let end = begin + Duration::from_secs_f64(seconds);
    while Instant::now() < end {
        let timeout = rustix::event::Timespec {
            tv_sec: 0,
            tv_nsec: if rate.is_some() {
                1_000_000
            } else {
                100_000_000
            },
        };
        let count = epoll::wait(&poll, events.as_mut_slice(), Some(&timeout))?;
        for event in events.iter().take(count) {
            let index = usize::try_from(event.data.u64())?;
            let connection = all.get_mut(index).context("an event of nobody")?;
            if let Some(got) = consume_response(connection, &mut scratch)? {
                bytes += got.bytes;
                if got.finished {
                    requests += 1;
                    took.push(connection.sent_at.elapsed().as_secs_f64() * 1e3);
                    if connection.closes {
                        *connection = open(&poll, index, &asker)?;
                    }
                    match rate {
                        Some(_) => idle.push_back(index),
                        None => send(connection, &mut asker, Instant::now())?,
                    }
                }
            }
        }
        if let Some(rate) = rate {
            let due = |number: u64| begin + Duration::from_secs_f64(number as f64 / rate);
            while due(come) <= Instant::now()
                && let Some(index) = idle.pop_front()
            {
                let connection = all.get_mut(index).context("a connection of nobody")?;
                send(connection, &mut asker, due(come))?;
                come += 1;
            }
        }
    }
    let seconds = begin.elapsed().as_secs_f64();
    Ok(LoadStats {
        server_cpu: total_cpu_seconds(servers) - cpu,
        requests,
        bytes,
        seconds,
        p99: percentile(&mut took, 99),
    })
}

/// Downloads `path` once, and returns the seconds until the last byte.
pub(crate) fn time_download(api: Api, path: &str, deadline: Duration) -> Result<f64> {
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let ask = RequestPattern::Same(path.to_owned());
    let mut asker = RequestGenerator {
        pattern: &ask,
        apis: vec![api],
        state: 1,
    };
    let mut connection = open(&poll, 0, &asker)?;
    let mut scratch = vec![0u8; 1 << 20];
    let mut events = no_events();
    let timeout = rustix::event::Timespec {
        tv_sec: 1,
        tv_nsec: 0,
    };

    let begin = Instant::now();
    send(&mut connection, &mut asker, begin)?;
    while begin.elapsed() < deadline {
        epoll::wait(&poll, events.as_mut_slice(), Some(&timeout))?;
        if consume_response(&mut connection, &mut scratch)?.is_some_and(|got| got.finished) {
            return Ok(begin.elapsed().as_secs_f64());
        }
    }
    bail!("the download has not ended after {deadline:?}")
}

fn total_cpu_seconds(servers: &[(u32, Api)]) -> f64 {
    let all = servers.iter();
    all.map(|(pid, _)| process::cpu_seconds(*pid)).sum()
}

fn no_events() -> Vec<epoll::Event> {
    let none = epoll::Event {
        flags: epoll::EventFlags::empty(),
        data: epoll::EventData::new_u64(0),
    };
    vec![none; 256]
}

fn send(connection: &mut Connection, asker: &mut RequestGenerator<'_>, due: Instant) -> Result<()> {
    connection.remaining_bytes = None;
    connection.sent_at = due;
    let request = asker.next(connection.server);
    Ok(connection.stream.write_all(request.as_bytes())?)
}

/// Sorts `values` and returns the given percentile, or 0 if there are none.
pub(crate) fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    let at = (values.len() * percent / 100).min(values.len().saturating_sub(1));
    values.get(at).copied().unwrap_or(0.0)
}

fn open(
    poll: &impl std::os::fd::AsFd,
    index: usize,
    asker: &RequestGenerator<'_>,
) -> Result<Connection> {
    let server = index % asker.apis.len();
    let connection = Connection::open(asker.apis[server], server)?;
    connection.stream.set_nonblocking(true)?;
    epoll::add(
        poll,
        &connection.stream,
        epoll::EventData::new_u64(index as u64),
        epoll::EventFlags::IN,
    )?;
    Ok(connection)
}

struct ReadProgress {
    bytes: u64,
    finished: bool,
}

/// Consumes response data that has arrived. Returns `None` if the headers are not complete yet.
fn consume_response(
    connection: &mut Connection,
    scratch: &mut [u8],
) -> Result<Option<ReadProgress>> {
    let mut left = match connection.remaining_bytes {
        Some(left) => left,
        None => {
            // Peek first, so that only the headers are consumed and the body is left for `MSG_TRUNC`.
            let room = scratch.len().min(16 << 10);
            let got = match connection.stream.peek(&mut scratch[..room]) {
                Ok(0) => bail!("the server closed a connection before it answered"),
                Ok(got) => got,
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(e) => return Err(e.into()),
            };
            let Some(end) = scratch[..got]
                .windows(4)
                .position(|w| w == b"\r\n\r\n")
                .map(|p| p + 4)
            else {
                return Ok(None);
            };
            let head = String::from_utf8_lossy(&scratch[..end]).to_ascii_lowercase();
            if !head.split(' ').nth(1).is_some_and(|s| s.starts_with('2')) {
                bail!("the server answered {}", head.lines().next().unwrap_or(""));
            }
            connection.closes = head.contains("\r\nconnection: close");
            rustix::net::recv(&connection.stream, &mut scratch[..end], RecvFlags::empty())?;
            match head.lines().find_map(|l| l.strip_prefix("content-length:")) {
                Some(length) => length.trim().parse()?,
                None => bail!("an answer without Content-Length"),
            }
        }
    };
    let mut bytes = 0;
    if left > 0 {
        let want = usize::try_from(left)
            .unwrap_or(usize::MAX)
            .min(scratch.len());
        match rustix::net::recv(&connection.stream, &mut scratch[..want], RecvFlags::TRUNC) {
            Ok((_, 0)) => bail!("the server broke off a body"),
            Ok((_, got)) => bytes = got as u64,
            Err(e) if e == rustix::io::Errno::AGAIN => {}
            Err(e) => return Err(e.into()),
        }
        left -= bytes;
    }
    connection.remaining_bytes = Some(left);
    Ok(Some(ReadProgress {
        bytes,
        finished: left == 0,
    }))
}

struct RequestGenerator<'a> {
    pattern: &'a RequestPattern,
    apis: Vec<Api>,
    state: u64,
}

impl RequestGenerator<'_> {
    /// Returns the next request for a connection to `server`.
    fn next(&mut self, server: usize) -> String {
        // xorshift
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        let Api { port, headers } = self.apis[server];
        match self.pattern {
            RequestPattern::Same(path) => {
                format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}\r\n")
            }
            RequestPattern::Ranges { path, len, size } => {
                let start = self.state % (size / len) * len;
                format!(
                    "GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}Range: bytes={start}-{}\r\n\r\n",
                    start + len - 1
                )
            }
            RequestPattern::Paths(paths) => {
                let path = &paths[usize::try_from(self.state % paths.len() as u64).unwrap_or(0)];
                format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}\r\n")
            }
            RequestPattern::Patch(paths) => {
                let path = &paths[usize::try_from(self.state % paths.len() as u64).unwrap_or(0)];
                let body = format!(
                    r#"[{{"op": "add", "path": "/bench", "value": "{:020}"}}]"#,
                    self.state
                );
                format!(
                    "PATCH {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}Content-Type: application/openstack-images-v2.1-json-patch\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )
            }
            RequestPattern::Post { path, body } => format!(
                "POST {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            ),
        }
    }
}

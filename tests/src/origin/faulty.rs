//! An HTTP origin that fails on purpose. It writes to the socket directly, since many faults are invalid HTTP.
//!
//! `GET` or `HEAD` of `/FAULT[:N]/FILE` serves the file with that fault. `N` counts bytes of the body unless the table says
//! otherwise; a position defaults to the middle of the body.
//!
//! | fault | response |
//! | --- | --- |
//! | `ok` | correct, ranges included |
//! | `close:N` | announces the full length and closes after N bytes |
//! | `reset:N` | like `close`, with a TCP reset |
//! | `stall:N` | announces the full length, sends N bytes, then nothing |
//! | `longer:N`, `shorter:N` | `Content-Length` is N (default 1) more or less than the body |
//! | `nolength` | has no length and ends with the connection |
//! | `script:N` | has a length only for `HEAD`, ignores ranges, and ends with the connection: after N bytes, or else after all |
//! | `chunked` | correct, in chunked transfer coding |
//! | `badchunk:N` | chunked, with an invalid chunk size after N bytes |
//! | `cutchunk:N` | chunked, closed after N bytes without the last chunk |
//! | `delay:N` | comes after N milliseconds |
//! | `held:N` | after the first N `GET`s, waits until the folder has a file named `open` |
//! | `drip:N` | one byte every N milliseconds |
//! | `ignorerange` | 200 with the whole file to a range request |
//! | `wrongrange` | 206 with a range that was not requested |
//! | `corrupt:N` | byte N is flipped |
//! | `nohead` | 405 to `HEAD` |
//! | `flaky:N` | 503 to the first N requests |
//! | `status:N` | status N with `Retry-After` |
//! | `once:N` | like `status` for the first request, then correct |
//! | `changing:N` | like `close`, with a new `ETag` each time |
//! | `expiring:N` | like `close` for the first request, then 401 |
//! | `mixed:N` | in rotation: 503, `close`, `stall`, correct |
//! | `redirect:N` | status N (default 302) to the same file without a fault |
//! | `away:N` | status N (default 302) to the URL in the query |
//!
//! Only `ok`, `delay`, `held` and `flaky` send `Accept-Ranges`; the others serve ranges all the same.
//!
//! With the query `?spare-first`, the first `GET` has no fault, so that a new location passes its inspection.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, sleep},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use socket2::SockRef;

/// The size of a chunk in chunked transfer coding.
const CHUNK_BYTES: usize = 64 * 1024;

/// The running server. It stops when it is dropped.
pub(super) struct FaultyServer {
    pub(super) port: u16,
    listener: TcpListener,
    state: Arc<State>,
}

/// What the server has seen and done so far.
#[derive(Default)]
pub(super) struct Counters {
    /// The target of each request, in order.
    pub(super) targets: Vec<String>,
    /// The total bytes sent in response bodies, excluding chunked responses.
    pub(super) sent_bytes: usize,
    /// The highest number of `GET`s that were in a `delay` at once.
    pub(super) max_delayed: usize,
    delayed: usize,
    attempts: HashMap<String, usize>,
}

struct State {
    folder: PathBuf,
    counters: Mutex<Counters>,
    stopped: AtomicBool,
}

struct Request {
    method: String,
    target: String,
    range: Option<String>,
}

/// A successful response before its fault is applied.
struct Content {
    file: File,
    size: usize,
    /// The requested part, or `None` for the whole file.
    part: Option<Range<usize>>,
    etag: u64,
}

/// Whether the connection stays open for another request.
type KeepAlive = bool;

impl FaultyServer {
    /// Serves the files of `folder`, with a thread for each connection.
    pub(super) fn start(folder: PathBuf) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", crate::free_port())).expect("a port");
        let state = Arc::new(State {
            folder,
            counters: Mutex::default(),
            stopped: AtomicBool::new(false),
        });
        let accepting = listener.try_clone().expect("a handle");
        let shared = state.clone();
        thread::spawn(move || {
            let is_running = |_: &_| !shared.stopped.load(Ordering::Relaxed);
            for stream in accepting.incoming().take_while(is_running).flatten() {
                let state = shared.clone();
                // An error only means that the client disconnected.
                thread::spawn(move || state.serve(&stream).ok());
            }
        });
        Self {
            port: listener.local_addr().expect("its address").port(),
            listener,
            state,
        }
    }

    pub(super) fn counters(&self) -> MutexGuard<'_, Counters> {
        self.state.counters.lock()
    }
}

impl Drop for FaultyServer {
    fn drop(&mut self) {
        self.state.stopped.store(true, Ordering::Relaxed);
        // Makes `accept` fail, which ends its thread.
        (SockRef::from(&self.listener).shutdown(std::net::Shutdown::Both)).ok();
    }
}

impl State {
    fn serve(&self, stream: &TcpStream) -> io::Result<()> {
        let mut lines = BufReader::new(stream).lines();
        while let Some(request) = read_request(&mut lines)? {
            if self.stopped.load(Ordering::Relaxed) || !self.respond(stream, &request)? {
                break;
            }
        }
        Ok(())
    }

    /// Applies the faults that decide the status or delay the response.
    fn respond(&self, out: &TcpStream, request: &Request) -> io::Result<KeepAlive> {
        let target = request.target.as_str();
        self.counters.lock().targets.push(target.to_owned());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (fault, name) = (path.trim_start_matches('/').split_once('/')).unwrap_or_default();
        let (mut fault, n) = match fault.split_once(':') {
            Some((fault, n)) => (fault, n.parse::<usize>().ok()),
            None => (fault, None),
        };
        let path = self.folder.join(name);
        if name.starts_with('/') || name.contains("..") || !path.is_file() {
            return send_empty_response(out, "404 Not Found", "");
        }
        let is_get = request.method == "GET";
        if !is_get && (request.method != "HEAD" || fault == "nohead") {
            return send_empty_response(out, "405 Method Not Allowed", "");
        }
        let attempt = || {
            let attempts = &mut self.counters.lock().attempts;
            *(attempts.entry(target.to_owned()))
                .and_modify(|count| *count += 1)
                .or_insert(1)
        };
        let redirect = |to: &str| {
            let status = format!("{} Moved", n.unwrap_or(302));
            send_empty_response(out, &status, &format!("Location: {to}\r\n"))
        };
        if query == "spare-first" && is_get && attempt() == 1 {
            fault = "ok";
        }
        match fault {
            "redirect" => return redirect(&format!("/ok/{name}")),
            "away" => return redirect(query),
            "held" if is_get && attempt() > n.unwrap_or(0) => {
                self.wait_until(|| self.folder.join("open").exists());
            }
            _ => {}
        }

        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let size = metadata.len() as usize;
        let range = if matches!(fault, "ignorerange" | "script") {
            None
        } else {
            request.range.as_deref()
        };
        let part = match range.and_then(|range| parse_range(range, size)) {
            Some(part) if part.is_empty() => {
                let header = format!("Content-Range: bytes */{size}\r\n");
                return send_empty_response(out, "416 Range Not Satisfiable", &header);
            }
            Some(part) if fault == "wrongrange" => Some(match part.start {
                0 => 1..(part.end + 1).min(size),
                _ => part.start - 1..part.end - 1,
            }),
            part => part,
        };
        let mut etag = (metadata.mtime() * 1_000_000_000 + metadata.mtime_nsec()) as u64;

        let unavailable = || send_empty_response(out, "503 Service Unavailable", "");
        match fault {
            "flaky" if attempt() <= n.unwrap_or(1) => return unavailable(),
            "status" | "once" if attempt() == 1 || fault == "status" => {
                let status = format!("{} Refused", n.expect("a status"));
                return send_empty_response(out, &status, "Retry-After: 1\r\n");
            }
            "changing" => (fault, etag) = ("close", attempt() as u64),
            "expiring" if attempt() > 1 => return send_empty_response(out, "401 Unauthorized", ""),
            "expiring" => fault = "close",
            "mixed" if is_get => match attempt() % 4 {
                1 => return unavailable(),
                2 => fault = "close",
                3 => fault = "stall",
                _ => fault = "ok",
            },
            "delay" => self.delay(n.unwrap_or(1000), is_get),
            _ => {}
        }
        let content = Content {
            file,
            size,
            part,
            etag,
        };
        self.send_content(out, &content, is_get, fault, n)
    }

    /// Applies the faults that damage the framing or the body.
    fn send_content(
        &self,
        mut out: &TcpStream,
        content: &Content,
        with_body: bool,
        fault: &str,
        n: Option<usize>,
    ) -> io::Result<KeepAlive> {
        let range = content.part.clone().unwrap_or(0..content.size);
        let mut body = vec![0; if with_body { range.len() } else { 0 }];
        content.file.read_exact_at(&mut body, range.start as u64)?;

        let mut head = match &content.part {
            Some(part) => format!(
                "HTTP/1.1 206 Partial Content\r\nContent-Range: bytes {}-{}/{}\r\n",
                part.start,
                part.end - 1,
                content.size
            ),
            None => "HTTP/1.1 200 OK\r\n".to_owned(),
        };
        head += "Content-Type: application/octet-stream\r\n";
        head += &format!("ETag: \"{:x}\"\r\n", content.etag);
        if matches!(fault, "ok" | "delay" | "held" | "flaky") {
            head += "Accept-Ranges: bytes\r\n";
        }
        let length = |length: usize| format!("Content-Length: {length}\r\n");
        head += &match fault {
            "chunked" | "badchunk" | "cutchunk" => "Transfer-Encoding: chunked\r\n".to_owned(),
            "nolength" => String::new(),
            "script" if with_body => String::new(),
            "longer" => length(range.len() + n.unwrap_or(1)),
            "shorter" => length(range.len().saturating_sub(n.unwrap_or(1))),
            _ => length(range.len()),
        };
        let closes = [
            "close", "reset", "stall", "longer", "shorter", "nolength", "badchunk", "cutchunk",
            "script",
        ];
        let keep_alive = !closes.contains(&fault);
        if !keep_alive {
            head += "Connection: close\r\n";
        }
        out.write_all((head + "\r\n").as_bytes())?;
        if !with_body {
            return Ok(keep_alive);
        }

        let cut = n.unwrap_or(body.len() / 2).min(body.len());
        match fault {
            "chunked" => send_chunked(out, &body, "0\r\n\r\n")?,
            "badchunk" => send_chunked(out, &body[..cut], "zz\r\ngarbage")?,
            "cutchunk" => send_chunked(out, &body[..cut], "")?,
            "close" => self.send(out, &body[..cut])?,
            "script" if n.is_some() => self.send(out, &body[..cut])?,
            "stall" => {
                self.send(out, &body[..cut])?;
                self.wait_until(|| false);
            }
            "reset" => {
                self.send(out, &body[..cut])?;
                // A reset discards what the client has not read yet.
                sleep(Duration::from_millis(200));
                SockRef::from(out).set_linger(Some(Duration::ZERO))?;
            }
            "drip" => {
                for byte in body.chunks(1) {
                    self.send(out, byte)?;
                    sleep(Duration::from_millis(n.unwrap_or(100) as u64));
                }
            }
            "corrupt" if !body.is_empty() => {
                let at = cut.min(body.len() - 1);
                body[at] ^= 0xff;
                self.send(out, &body)?;
            }
            _ => self.send(out, &body)?,
        }
        Ok(keep_alive)
    }

    /// Sends body bytes and counts them. The counter is updated before the final write, so it is current by the time
    /// the client has received everything.
    fn send(&self, mut out: &TcpStream, bytes: &[u8]) -> io::Result<()> {
        let (most, end) = bytes.split_at(bytes.len().saturating_sub(CHUNK_BYTES));
        out.write_all(most)?;
        self.counters.lock().sent_bytes += bytes.len();
        out.write_all(end)
    }

    fn delay(&self, milliseconds: usize, is_counted: bool) {
        {
            let mut counters = self.counters.lock();
            counters.delayed += usize::from(is_counted);
            counters.max_delayed = counters.max_delayed.max(counters.delayed);
        }
        sleep(Duration::from_millis(milliseconds as u64));
        self.counters.lock().delayed -= usize::from(is_counted);
    }

    /// Blocks until `condition` holds or the server is dropped.
    fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() && !self.stopped.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(10));
        }
    }
}

/// Reads the next request, or returns `None` if the connection has ended.
fn read_request(
    lines: &mut impl Iterator<Item = io::Result<String>>,
) -> io::Result<Option<Request>> {
    let first = lines.next().transpose()?.unwrap_or_default();
    let [method, target, _version] = first.split(' ').collect::<Vec<_>>()[..] else {
        return Ok(None);
    };
    let mut range = None;
    while let Some((name, value)) = (lines.next().transpose()?.unwrap_or_default()).split_once(':')
    {
        if name.eq_ignore_ascii_case("range") {
            range = Some(value.trim().to_owned());
        }
    }
    Ok(Some(Request {
        method: method.to_owned(),
        target: target.to_owned(),
        range,
    }))
}

/// Parses a `Range` header. Returns `None` if the header should be ignored, and an empty range if it cannot be
/// satisfied.
fn parse_range(header: &str, size: usize) -> Option<Range<usize>> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..size.min(last.parse::<usize>().ok()? + 1),
    })
}

/// Sends a response without a body. Each line of `headers` ends with CRLF.
fn send_empty_response(mut out: &TcpStream, status: &str, headers: &str) -> io::Result<KeepAlive> {
    let head = format!("HTTP/1.1 {status}\r\n{headers}Content-Length: 0\r\n\r\n");
    out.write_all(head.as_bytes())?;
    Ok(true)
}

fn send_chunked(mut out: &TcpStream, body: &[u8], end: &str) -> io::Result<()> {
    for chunk in body.chunks(CHUNK_BYTES) {
        let size = format!("{:x}\r\n", chunk.len());
        out.write_all(&[size.as_bytes(), chunk, b"\r\n"].concat())?;
    }
    out.write_all(end.as_bytes())
}

//! Tests of the listener over real sockets: limits, timeouts and draining.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Extension, Router,
    body::Body,
    routing::{get, put},
};
use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkName, Mappings, Source, Turn};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::Notify,
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use super::{Client, Counters, DrainOutcome, Server, Settings, socket::PAGE_OUT_THRESHOLD};

/// How long a test waits for an expected event.
const DEADLINE: Duration = Duration::from_secs(30);

fn settings() -> Settings {
    Settings {
        connections: 8,
        connections_per_peer: 0,
        header_bytes: 8 << 10,
        header_timeout: DEADLINE,
        slow_client_timeout: DEADLINE,
        drain_timeout: DEADLINE,
        idle_grace: Duration::ZERO,
    }
}

struct Running {
    address: SocketAddr,
    counters: Counters,
    stop: CancellationToken,
    task: JoinHandle<DrainOutcome>,
}

fn start(settings: Settings, service: Router) -> Running {
    start_with(settings, service, Mappings::default())
}

fn start_with(settings: Settings, service: Router, mappings: Mappings) -> Running {
    let counters = Counters::default();
    let any = "127.0.0.1:0".parse().unwrap();
    let server = Server::bind(any, settings, counters.clone()).unwrap();
    let stop = CancellationToken::new();
    Running {
        address: server.address(),
        counters,
        task: tokio::spawn(server.run(service, mappings, stop.clone())),
        stop,
    }
}

impl Running {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }
    async fn wait_for_open_connections(&self, count: i64) {
        let what = format!("a count of {count} open connections");
        eventually(&what, || self.counters.open.get() == count).await;
    }
    async fn stopped(self) -> DrainOutcome {
        self.stop.cancel();
        tokio::time::timeout(DEADLINE, self.task)
            .await
            .unwrap()
            .unwrap()
    }
}

fn hello() -> Router {
    Router::new().route("/", get(async || "hello"))
}

async fn send(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
}

/// Reads until the received text ends with `end`, or the peer closes the connection.
async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let reading = async {
        let mut text = Vec::new();
        let mut piece = [0; 4096];
        while !String::from_utf8_lossy(&text).ends_with(end) || end.is_empty() {
            match stream.read(&mut piece).await {
                Ok(0) | Err(_) => break,
                Ok(count) => text.extend_from_slice(&piece[..count]),
            }
        }
        String::from_utf8(text).unwrap()
    };
    tokio::time::timeout(DEADLINE, reading).await.unwrap()
}

/// Reads until the peer closes the connection.
async fn read_all(stream: &mut TcpStream) -> String {
    read_until(stream, "").await
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < DEADLINE, "{what} did not come about");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

#[tokio::test]
async fn connection_serves_consecutive_requests() {
    let service = Router::new().route(
        "/",
        get(async |Extension(client): Extension<Client>| client.address().to_string()),
    );
    let server = start(settings(), service);
    let mut client = server.connect().await;
    let mut received = 0;
    for _ in 0..3 {
        send(&mut client, GET).await;
        let answer = read_until(&mut client, "127.0.0.1").await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
        received += answer.len() as u64;
    }
    assert_eq!(server.counters.received.get(), 3 * GET.len() as u64);
    assert_eq!(server.counters.sent.get(), received);
    assert_eq!(server.counters.accepted.get(), 1);
    drop(client);
    server.wait_for_open_connections(0).await;
    assert_eq!(server.counters.failed.get(), 0);
    assert_eq!(server.stopped().await, DrainOutcome { cut: 0 });
}

#[tokio::test]
async fn excess_connection_gets_503() {
    let bound = Settings {
        connections: 2,
        ..settings()
    };
    let server = start(bound, hello());
    let mut held = Vec::new();
    for _ in 0..2 {
        let mut client = server.connect().await;
        send(&mut client, GET).await;
        read_until(&mut client, "hello").await;
        held.push(client);
    }
    for count in 1..=3 {
        let mut refused = server.connect().await;
        send(&mut refused, GET).await;
        let answer = read_all(&mut refused).await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        assert!(answer.contains("\r\nretry-after: 2\r\n"), "{answer}");
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-length: {}", body.len())));
        assert_eq!(server.counters.refused.get(), count);
    }
    // Connections that were already accepted are still served.
    send(&mut held[0], GET).await;
    assert!(read_until(&mut held[0], "hello").await.contains("200 OK"));
    held.clear();
    server.wait_for_open_connections(0).await;
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    assert!(read_until(&mut client, "hello").await.contains("200 OK"));
}

#[tokio::test]
async fn slow_peer_cannot_take_all_connections() {
    let bound = Settings {
        connections_per_peer: 3,
        ..settings()
    };
    let server = start(bound, hello());
    let mut held = Vec::new();
    for _ in 0..3 {
        let mut client = server.connect().await;
        send(&mut client, "GET / HTTP/1.1\r\nhost").await;
        held.push(client);
    }
    let mut refused = server.connect().await;
    let answer = read_all(&mut refused).await;
    assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
    // All of 127.0.0.0/8 is loopback, so 127.0.0.2 can act as a second peer.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut other = socket.connect(server.address).await.unwrap();
    send(&mut other, GET).await;
    assert!(read_until(&mut other, "hello").await.contains("200 OK"));
    held.clear();
    server.wait_for_open_connections(1).await;
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    assert!(read_until(&mut client, "hello").await.contains("200 OK"));
}

#[tokio::test]
async fn all_excess_connections_get_responses() {
    let bound = Settings {
        connections: 1,
        ..settings()
    };
    let server = start(bound, hello());
    let mut held = server.connect().await;
    send(&mut held, GET).await;
    read_until(&mut held, "hello").await;
    let mut flood = Vec::new();
    for _ in 0..200 {
        flood.push(server.connect().await);
    }
    for client in &mut flood {
        let answer = read_all(client).await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
    }
    send(&mut held, GET).await;
    assert!(read_until(&mut held, "hello").await.contains("200 OK"));
}

#[tokio::test]
async fn incomplete_headers_time_out() {
    let short = Settings {
        header_timeout: Duration::from_millis(100),
        ..settings()
    };
    let server = start(short, hello());
    for begun in ["", "GET / HT", "GET / HTTP/1.1\r\nhost: a\r\n"] {
        let mut client = server.connect().await;
        send(&mut client, begun).await;
        let answer = read_all(&mut client).await;
        assert!(!answer.contains("200"), "{answer}");
    }
    server.wait_for_open_connections(0).await;
    assert_eq!(server.counters.failed.get(), 3);
}

#[tokio::test]
async fn idle_connection_is_closed() {
    let short = Settings {
        header_timeout: Duration::from_millis(100),
        ..settings()
    };
    let server = start(short, hello());
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    assert!(read_all(&mut client).await.ends_with("hello"));
    server.wait_for_open_connections(0).await;
}

#[tokio::test]
async fn oversized_headers_get_431() {
    let server = start(settings(), hello());
    let mut client = server.connect().await;
    let long = "x".repeat(9 << 10);
    send(
        &mut client,
        &format!("GET / HTTP/1.1\r\nhost: a\r\nx: {long}\r\n\r\n"),
    )
    .await;
    let answer = read_all(&mut client).await;
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
}

/// Returns a body that never ends.
fn endless() -> Body {
    let piece = Bytes::from_static(&[7; 64 << 10]);
    Body::from_stream(futures_util::stream::repeat_with(move || {
        Ok::<_, !>(piece.clone())
    }))
}

/// Returns a router that responds with an endless body, and a channel that reports the client of each request.
fn endless_to() -> (Router, tokio::sync::mpsc::UnboundedReceiver<Client>) {
    let (seen, clients) = tokio::sync::mpsc::unbounded_channel();
    let answer = async move |Extension(client): Extension<Client>| {
        seen.send(client).unwrap();
        endless()
    };
    (Router::new().route("/", get(answer)), clients)
}

#[tokio::test]
async fn stalled_client_is_disconnected_as_slow() {
    let short = Settings {
        slow_client_timeout: Duration::from_millis(300),
        ..settings()
    };
    let (service, mut clients) = endless_to();
    let server = start(short, service);
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    // The client stays connected but reads nothing.
    let seen = clients.recv().await.unwrap();
    assert_eq!(seen.disconnect_reason(), "left");
    server.wait_for_open_connections(0).await;
    assert_eq!(server.counters.failed.get(), 1);
    assert_eq!(seen.disconnect_reason(), "slow");
    drop(client);
}

#[tokio::test]
async fn client_disconnect_is_detected() {
    let (service, mut clients) = endless_to();
    let server = start(settings(), service);
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    let seen = clients.recv().await.unwrap();
    drop(client);
    server.wait_for_open_connections(0).await;
    assert_eq!(seen.disconnect_reason(), "left");
}

#[tokio::test]
async fn shutdown_waits_only_for_running_requests() {
    let begun = Arc::new(Notify::new());
    let gate = Arc::new(Notify::new());
    let slow = {
        let begun = Arc::clone(&begun);
        let gate = Arc::clone(&gate);
        async move |body: Body| {
            begun.notify_one();
            let body = axum::body::to_bytes(body, 100).await.unwrap();
            gate.notified().await;
            format!("took {}", body.len())
        }
    };
    let service = hello().route("/slow", put(slow));
    let server = start(settings(), service);
    let mut idle = server.connect().await;
    send(&mut idle, GET).await;
    read_until(&mut idle, "hello").await;
    let mut untouched = server.connect().await;
    let mut busy = server.connect().await;
    // The second half of the body is sent only after the server is told to stop.
    send(
        &mut busy,
        "PUT /slow HTTP/1.1\r\nhost: a\r\ncontent-length: 8\r\n\r\nhalf",
    )
    .await;
    begun.notified().await;
    assert_eq!(server.counters.open.get(), 3);
    server.stop.cancel();
    assert_eq!(read_all(&mut idle).await, "");
    assert_eq!(read_all(&mut untouched).await, "");
    assert!(TcpStream::connect(server.address).await.is_err());
    send(&mut busy, "half").await;
    gate.notify_one();
    let answer = read_all(&mut busy).await;
    assert!(answer.ends_with("took 8"), "{answer}");
    assert_eq!(server.stopped().await, DrainOutcome { cut: 0 });
}

#[tokio::test]
async fn drain_timeout_aborts_requests() {
    let short = Settings {
        drain_timeout: Duration::from_millis(100),
        ..settings()
    };
    let (service, mut clients) = endless_to();
    let server = start(short, service);
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    let mut first = [0; 1];
    client.read_exact(&mut first).await.unwrap();
    let seen = clients.recv().await.unwrap();
    assert_eq!(server.stopped().await, DrainOutcome { cut: 1 });
    assert_eq!(seen.disconnect_reason(), "drained");
    // The client must see an interrupted transfer, never the terminator of a chunked body.
    let mut rest = Vec::new();
    let _ = client.read_to_end(&mut rest).await;
    assert!(!rest.ends_with(b"0\r\n\r\n"));
}

#[tokio::test]
async fn handler_panic_closes_only_its_connection() {
    let service = hello().route(
        "/panic",
        get(async || -> &'static str { panic!("asked for") }),
    );
    let server = start(settings(), service);
    let mut doomed = server.connect().await;
    send(&mut doomed, "GET /panic HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(read_all(&mut doomed).await, "");
    let mut client = server.connect().await;
    send(&mut client, GET).await;
    assert!(read_until(&mut client, "hello").await.contains("200 OK"));
    assert_eq!(server.counters.failed.get(), 1);
}

/// A chunk source that always returns the same bytes.
struct Chunk(Bytes);

impl Source for Chunk {
    async fn read(&self, _: u32) -> Result<Vec<Bytes>, String> {
        Ok(vec![self.0.clone()])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn disk_cached_response_bytes_arrive_in_order() {
    assert_mixed_buffers_arrive_in_order(0).await;
}

#[tokio::test]
async fn memory_cached_response_bytes_arrive_in_order() {
    assert_mixed_buffers_arrive_in_order(4 << 20).await;
}

/// Creates a cache with one chunk. Returns its directory, the cache, the original data, and the chunk as the cache
/// returns it.
async fn cached_chunk(memory: u64) -> (tempfile::TempDir, Arc<Cache>, Bytes, Bytes) {
    // Avoid the system's temporary directory, which may be in memory.
    let program = std::env::current_exe().unwrap();
    let dir = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
    let cache = Cache::open(glimpse_cache::Config {
        dir: dir.path().to_owned(),
        memory,
        size: 8 << 20,
        keep_free: 0,
        sendfile: true,
        hot_on_disk: false,
        max_fills: 1,
        audit_interval: DEADLINE,
        residency_interval: DEADLINE,
        unpooled_size: 1 << 20,
        unpooled_wait: DEADLINE,
    })
    .unwrap();
    let data: Vec<u8> = (0..CHUNK_SIZE)
        .map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0])
        .collect();
    let data = Bytes::from(data);
    let name = ChunkName::of([&data]);
    let chunk = cache
        .chunk(name, CHUNK_SIZE, Arc::new(Chunk(data.clone())), Turn::Due)
        .await
        .unwrap()
        .bytes;
    (dir, cache, data, chunk)
}

/// Reading a mapping beyond the end of a truncated file raises SIGBUS, as a failing disk does.
#[tokio::test]
async fn cache_disk_failure_under_tls_returns_error() {
    let (_dir, cache, data, chunk) = cached_chunk(0).await;
    let mut stream = super::FileReads {
        stream: Vec::new(),
        mappings: Arc::new(cache.mappings().clone().into()),
    };
    stream.write_all(&chunk).await.unwrap();
    assert!(stream.stream == data);
    let (file, _) = cache.mappings().file_to_read(&chunk).unwrap();
    file.set_len(0).unwrap();
    stream.write_all(&chunk).await.unwrap_err();
}

async fn assert_mixed_buffers_arrive_in_order(memory: u64) {
    let (_dir, cache, data, chunk) = cached_chunk(memory).await;
    assert_eq!(
        cache.mappings().file_of(&chunk).is_some(),
        memory == 0,
        "is the file system of target/ fit for sendfile?"
    );
    assert!(cache.mappings().file_of(&data).is_none());
    // Mix short and long slices, aligned and unaligned, both alternating and consecutive.
    let cuts = [
        0,
        1,
        5,
        4096,
        4097,
        70_000,
        135_536,
        200_000,
        800_000,
        1 << 20,
    ];
    let parts: Vec<Bytes> = cuts
        .windows(2)
        .enumerate()
        .flat_map(|(turn, cut)| {
            let mapped = chunk.slice(cut[0]..cut[1]);
            let other = data.slice(cut[0]..cut[1]);
            match turn % 3 {
                0 => vec![mapped.clone(), mapped],
                1 => vec![other.clone(), mapped, other],
                _ => vec![mapped],
            }
        })
        .collect();
    let expected = parts.concat();
    let service = Router::new().route(
        "/",
        get(async move || {
            let parts = parts.into_iter().map(Ok::<_, !>);
            Body::from_stream(futures_util::stream::iter(parts))
        }),
    );
    let running = start_with(settings(), service, cache.mappings().clone());
    // The last client pauses long enough for the server to assume that its data may have been paged out.
    let pauses = [None, Some(Duration::ZERO), Some(PAGE_OUT_THRESHOLD * 5 / 4)];
    for pause in pauses {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        if pause.is_some() {
            socket.set_recv_buffer_size(4096).unwrap();
        }
        let mut stream = socket.connect(running.address).await.unwrap();
        // An HTTP/1.0 response is not chunked, so everything after the headers is the body.
        send(&mut stream, "GET / HTTP/1.0\r\n\r\n").await;
        let mut received = vec![stream.read_u8().await.unwrap()];
        tokio::time::sleep(pause.unwrap_or_default()).await;
        let reading = stream.read_to_end(&mut received);
        tokio::time::timeout(DEADLINE, reading)
            .await
            .unwrap()
            .unwrap();
        let head = received.windows(4).position(|four| four == b"\r\n\r\n");
        let body = &received[head.unwrap() + 4..];
        assert_eq!(body.len(), expected.len());
        assert!(body == expected, "pause: {pause:?}");
        assert_eq!(running.counters.failed.get(), 0);
    }
    assert!(running.counters.sent.get() >= 2 * expected.len() as u64);
    running.stopped().await;
}

#[tokio::test]
async fn token_headers_are_marked_sensitive() {
    let show = async |headers: http::HeaderMap| format!("{headers:?}");
    let running = start(settings(), Router::new().route("/", get(show)));
    let mut stream = running.connect().await;
    let request = "GET / HTTP/1.1\r\nhost: visible\r\nx-auth-token: secret\r\nx-service-token: secret\r\n\
                   x-storage-token: secret\r\nauthorization: secret\r\nconnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    let read = tokio::time::timeout(DEADLINE, stream.read_to_string(&mut response));
    read.await.unwrap().unwrap();
    assert!(response.contains("visible"), "{response}");
    assert!(!response.contains("secret"), "{response}");
}

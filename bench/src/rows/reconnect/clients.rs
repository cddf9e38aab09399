//! Clients that request ranges on a schedule, ignore `Retry-After`, and reconnect after a timeout.
//!
//! Each client has one request in progress at most. If that request is still running when the next is due, the client
//! sends the next as soon as it ends, and skips any others that were due meanwhile.

use std::{net::SocketAddr, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval_at, timeout_at},
};

const RANGE_BYTES: usize = 64 << 10;

/// How long a client waits for its connection and the complete response.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The image that the clients read.
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) path: String,
    pub(super) content: Vec<u8>,
}

/// The load of one measurement.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) clients: u32,
    /// Requests that are due per second, over all clients. With `None`, the clients never pause.
    pub(super) rate: Option<f64>,
    /// Whether a client keeps its connection after a response.
    pub(super) keeps_alive: bool,
    /// How long the load runs before it is measured.
    pub(super) warm_up: Duration,
    pub(super) duration: Duration,
}

/// How a request ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The correct bytes arrived within `TIMEOUT`.
    Served,
    /// The response had an error status.
    Rejected,
    /// The request timed out, or its connection failed.
    Failed,
}

/// Runs the load and returns the outcomes of the requests that ended while it was measured. Fails on a wrong byte.
#[tokio::main(flavor = "current_thread")]
pub(super) async fn measure(target: &Arc<Target>, load: Load) -> Result<Vec<Outcome>> {
    let start = Instant::now() + load.warm_up;
    let mut clients = JoinSet::new();
    for number in 0..load.clients {
        let measured = start..start + load.duration;
        clients.spawn(run_client(Arc::clone(target), load, number, measured));
    }
    let mut outcomes = Vec::new();
    while let Some(ended) = clients.join_next().await {
        outcomes.extend(ended??);
    }
    Ok(outcomes)
}

async fn run_client(
    target: Arc<Target>,
    load: Load,
    number: u32,
    measured: Range<Instant>,
) -> Result<Vec<Outcome>> {
    let mut schedule = load.rate.map(|rate| {
        let gap = Duration::from_secs_f64(1.0 / rate);
        let mut schedule = interval_at(Instant::now() + gap * number, gap * load.clients);
        schedule.set_missed_tick_behavior(MissedTickBehavior::Skip);
        schedule
    });
    let mut connection = None;
    let mut outcomes = Vec::new();
    let mut index = number as usize;
    loop {
        if let Some(schedule) = &mut schedule {
            schedule.tick().await;
        }
        if Instant::now() >= measured.end {
            return Ok(outcomes);
        }
        // Skip ahead, so that the node does not take the ranges for a sequential read.
        index = (index + 37) % (target.content.len() / RANGE_BYTES);
        let first = index * RANGE_BYTES;
        let deadline = (Instant::now() + TIMEOUT).min(measured.end);
        let response = timeout_at(deadline, request(&target, &mut connection, first)).await;
        let outcome = match response {
            Ok(Ok(Some(body))) => {
                let expected = &target.content[first..first + RANGE_BYTES];
                ensure!(body == expected, "wrong bytes in the range at {first}");
                Outcome::Served
            }
            Ok(Ok(None)) => Outcome::Rejected,
            Ok(Err(_)) | Err(_) => Outcome::Failed,
        };
        if outcome == Outcome::Failed || !load.keeps_alive {
            connection = None;
        }
        if measured.contains(&Instant::now()) {
            outcomes.push(outcome);
        }
    }
}

/// Requests the range that starts at `first`, connecting if necessary. Returns the body if the status is 206.
async fn request(
    target: &Target,
    connection: &mut Option<BufReader<TcpStream>>,
    first: usize,
) -> Result<Option<Vec<u8>>> {
    let address = target.address;
    let path = &target.path;
    let last = first + RANGE_BYTES - 1;
    let stream = match connection.take() {
        Some(stream) => stream,
        None => BufReader::new(TcpStream::connect(address).await?),
    };
    let stream = connection.insert(stream);
    let text =
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nRange: bytes={first}-{last}\r\n\r\n");
    stream.write_all(text.as_bytes()).await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "no response");
    }
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.context("no length")?.parse::<usize>()?];
    stream.read_exact(&mut body).await?;
    Ok(head.starts_with("HTTP/1.1 206").then_some(body))
}

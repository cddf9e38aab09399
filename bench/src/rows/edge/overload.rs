//! The `overload` benchmark requests cached ranges at three times the edge's peak rate, regardless of how earlier
//! requests fared. Each download uses its own connection and has a timeout, and only downloads that complete in time
//! count.
//!
//! The ranges are large, so that one client thread can request more than the server can deliver. The client uses one
//! CPU and the server the other.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use rustix::{
    net::{RecvFlags, recv},
    process::{Resource, getrlimit, setrlimit},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::TcpStream,
    task::JoinSet,
    time::{sleep_until, timeout_at},
};

use super::{
    BACKGROUND_CPU, MEASURED_CPU, MIB,
    client::EdgeImage,
    network::Host,
    nodes::{ALL_ADMINS, Node},
    on_cpu, per_round, wait_until,
};
use crate::{
    Options, process,
    row::{PassCriterion, Row, median},
};

const SIZE: u64 = 128 * MIB;
const RANGE: u64 = 8 * MIB;
const OVERLOAD_FACTOR: f64 = 3.0;

/// Turns off `sendfile`. With it, the clients need more CPU than the edge, so they would limit the measured peak rate.
const NO_SENDFILE: &str = "[cache]\nsendfile = false\n";

/// Number of closed-loop clients that measure the peak rate.
const CLIENTS: u64 = 8;

/// The client timeout. The overload also runs for this long before it is measured, so that all queues are full.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The results of one round, in downloads per second. `busy` is the fraction of its CPU that the server used.
struct Round {
    peak: f64,
    offered: f64,
    goodput: f64,
    rejected: f64,
    busy: f64,
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let upstream = Node::start_upstream(options, Host::LOCAL, ALL_ADMINS)?;
    let (image, origin) = (upstream.upload_image(SIZE)?, upstream.address());
    let start = || Node::start_edge(options, "overload", Host::LOCAL, origin, NO_SENDFILE);
    let edge = on_cpu(MEASURED_CPU, start)?;
    let time = Duration::from_secs_f64(options.seconds());
    let mut all = Vec::new();
    edge.client()?.download(&image)?;
    for _ in 0..options.rounds {
        all.push(on_cpu(BACKGROUND_CPU, || {
            measure_round(edge.pid(), edge.api.address(), &image, time)
        })?);
        // Probe with a whole download, because an overloaded edge still serves small ranges.
        wait_until("the edge to recover", || {
            Ok(edge.client()?.download(&image).is_ok())
        })?;
    }
    let middle = |figure: fn(&Round) -> f64| median(&per_round(&all, figure)).unwrap_or_default();
    let times = middle(|round| round.offered / round.peak);
    ensure!(
        times > 0.95 * OVERLOAD_FACTOR,
        "only {times:.1} x the peak was asked"
    );
    let what = format!(
        "goodput at {times:.1} x the peak ({:.0}/s refused, {:.0} % CPU), peak",
        middle(|round| round.rejected),
        middle(|round| 100.0 * round.busy)
    );
    let good = per_round(&all, |round| round.goodput);
    let peak = per_round(&all, |round| round.peak);
    let bar = PassCriterion::AtLeast(0.9);
    Ok(vec![Row::new("overload", what, "1/s", &good, &peak, bar)])
}

#[tokio::main(flavor = "current_thread")]
async fn measure_round(
    server: u32,
    address: SocketAddr,
    image: &EdgeImage,
    time: Duration,
) -> Result<Round> {
    let request = |number: u64| {
        let first = number * RANGE % SIZE;
        let path = image.path();
        let last = first + RANGE - 1;
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nRange: bytes={first}-{last}\r\n\r\n")
    };
    let mut clients = JoinSet::new();
    let end = Instant::now() + time;
    for request in (0..CLIENTS).map(request) {
        clients.spawn(async move {
            let mut served = 0;
            while download(address, &request).await.unwrap_or(false) && Instant::now() < end {
                served += 1;
            }
            ensure!(Instant::now() >= end, "a download failed without overload");
            Ok(served)
        });
    }
    let served: Result<u32> = clients.join_all().await.into_iter().sum();
    let peak = f64::from(served?) / time.as_secs_f64();

    let mut flood = JoinSet::new();
    let begun = Instant::now();
    let cpu = process::cpu_seconds(server);
    let measured = begun + CLIENT_TIMEOUT..begun + CLIENT_TIMEOUT + time;
    for number in 0.. {
        let due = begun + Duration::from_secs_f64(number as f64 / (OVERLOAD_FACTOR * peak));
        if due >= measured.end || Instant::now() >= measured.end {
            break;
        }
        sleep_until(due.into()).await;
        let request = request(number);
        flood.spawn(async move {
            let asked = Instant::now();
            let end = timeout_at((due + CLIENT_TIMEOUT).into(), download(address, &request)).await;
            (asked, end.ok().and_then(Result::ok), Instant::now())
        });
    }
    let busy = (process::cpu_seconds(server) - cpu) / begun.elapsed().as_secs_f64();
    let all = flood.join_all().await;
    let rate = |count: usize| count as f64 / time.as_secs_f64();
    let ended = |how| {
        let all = all.iter();
        rate(
            all.filter(|(_, end, at)| *end == Some(how) && measured.contains(at))
                .count(),
        )
    };
    Ok(Round {
        peak,
        offered: rate(all.iter().filter(|one| measured.contains(&one.0)).count()),
        goodput: ended(true),
        rejected: ended(false),
        busy,
    })
}

/// Downloads one range, letting the kernel discard the body. Returns `false` if the server refused the request.
async fn download(address: SocketAddr, request: &str) -> Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut first = Vec::with_capacity(4 << 10);
    let head = loop {
        ensure!(stream.read_buf(&mut first).await? > 0, "no answer");
        if let Some(end) = first.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
            break end + 4;
        }
    };
    if !first.starts_with(b"HTTP/1.1 206") {
        return Ok(false);
    }
    let mut left = RANGE as usize + head - first.len();
    // This buffer is never written to, so it uses no physical memory.
    let mut nowhere = Vec::<u8>::with_capacity(MIB as usize);
    while left > 0 {
        let take = || Ok(recv(&stream, nowhere.spare_capacity_mut(), RecvFlags::TRUNC)?.1);
        let taken = stream.async_io(Interest::READABLE, take).await?;
        ensure!((1..=left).contains(&taken), "a body of another length");
        left -= taken;
    }
    Ok(true)
}

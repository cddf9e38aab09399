//! The `self-check` command, which verifies that the harness does not hide server stalls (coordinated omission).
//!
//! A local server stalls for 200 ms every second, so the true latency of every request can be calculated. The open-loop
//! driver must report the same p99. For contrast, a closed-loop client runs alongside it; it sends a request only after
//! the previous response, and so hides nearly all of the stalls.

use std::{
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use glimpse_base::random::Random;
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task::spawn_blocking,
    time::{sleep, sleep_until},
};

use super::{
    EXIT_BOTTLENECK, EXIT_FAILED,
    arrivals::{ArrivalRate, Arrivals},
    content::{DataKind, ImageData},
    drive::{Load, ScheduledRequest},
    histogram::LatencyHistogram,
    login::Connection,
    origin::{self, Origin},
    population::ImageFactory,
    recorder::Recorder,
    request::{Expected, Image, RequestTimings},
    scenario::Operation,
    summary::format_number,
    target::Target,
};

const DURATION: Duration = Duration::from_secs(6);
const STALL: Duration = Duration::from_millis(200);
/// Time from the start of one stall to the start of the next.
const STALL_INTERVAL: Duration = Duration::from_secs(1);
const RATE: f64 = 300.0;
/// The relative error allowed between the open loop's p99 and the true p99.
const TOLERANCE: f64 = 0.05;
/// Pause between the closed-loop client's requests. Without it, that client would starve the other tasks of CPU.
const CLOSED_LOOP_PAUSE: Duration = Duration::from_millis(1);

/// Runs the self-check, prints the result and returns the exit code.
pub(crate) async fn run() -> Result<ExitCode> {
    let origin = Origin::start(([127, 0, 0, 1], 0).into()).await?;
    let target = Arc::new(Target::new(Connection::anonymous(origin.root.clone()))?);
    let content = ImageData::random(1);
    let size = 1 << 20;
    let image = Image {
        id: origin::image_id_for(content, size),
        size,
        expected: Expected::Generated(content),
    };
    let pace = ArrivalRate {
        rate: RATE,
        burst: 1,
        duration: DURATION,
    };
    let arrivals = Arrivals::Poisson.generate(&pace, &mut Random::new(1))?;
    let plan = arrivals
        .iter()
        .map(|one| (one.due, Operation::Range(0, 0, 1024)));
    let plan: Vec<ScheduledRequest> = plan.collect();

    let begin = Instant::now() + Duration::from_millis(50);
    let load = Arc::new(Load {
        target: Arc::clone(&target),
        image_factory: ImageFactory::new(&target, 1, DataKind::Random),
        upload_size: 0,
        images: vec![image.clone()],
        boot: Vec::new(),
        timeout: Duration::from_secs(10),
        recorder: Recorder::new(begin, DURATION),
        stopped: AtomicBool::new(false),
        in_flight: AtomicU64::new(0),
        records_reads: false,
        permits: Arc::new(Semaphore::new(1000)),
    });
    println!("testing for {DURATION:?} against a server that stalls for {STALL:?} every second");
    let runtime = Handle::current();
    let planned = plan.clone();
    let driven = Arc::clone(&load);
    let open = spawn_blocking(move || driven.run_schedule(&planned, begin, &runtime));
    let (stalls, closed) = tokio::join!(
        stall_periodically(&origin, begin),
        run_closed_loop(&target, &image, begin)
    );
    open.await?;
    drop(load.permits.acquire_many(1000).await?);

    let (found, latencies) = load.recorder.take();
    let open = latencies
        .get("range.first-byte")
        .context("no request succeeded")?;
    let mut truth = LatencyHistogram::default();
    for (due, _) in &plan {
        truth.add(stall_delay(begin + *due, &stalls));
    }
    let truth = truth.percentile(99.0);
    let open = open.p99;
    let closed = closed?.percentile(99.0);
    let late = found.lag.percentile(99.0);
    println!("\ntrue p99              {:>7} ms", format_number(truth));
    println!("p99 of the open loop  {:>7} ms", format_number(open));
    println!("p99 of a closed loop  {:>7} ms", format_number(closed));
    println!(
        "requests began late   {:>7} ms (p99)\n",
        format_number(late)
    );
    Ok(match compare_p99(truth, open, closed) {
        Verdict::Passed => {
            println!("Passed: the open loop measures the stalls, and a closed loop hides them.");
            ExitCode::SUCCESS
        }
        Verdict::MachineBusy => {
            println!("This machine is too busy: its own delays distort the latencies.");
            ExitCode::from(EXIT_BOTTLENECK)
        }
        Verdict::StallsHidden => {
            println!("FAILED: the harness did not measure the stalls. Do not trust its results.");
            ExitCode::from(EXIT_FAILED)
        }
    })
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    MachineBusy,
    StallsHidden,
}

/// Compares the three p99 values. A busy machine can only increase latencies, so a value that is too low means that the
/// harness hides stalls.
fn compare_p99(truth: f64, open: f64, closed: f64) -> Verdict {
    if open < truth * (1.0 - TOLERANCE) {
        Verdict::StallsHidden
    } else if open > truth * (1.0 + TOLERANCE) || closed > truth / 2.0 {
        Verdict::MachineBusy
    } else {
        Verdict::Passed
    }
}

/// Stalls the server periodically and returns the actual start and end of each stall.
async fn stall_periodically(origin: &Origin, begin: Instant) -> Vec<(Instant, Instant)> {
    let mut stalls = Vec::new();
    let mut next = begin + STALL_INTERVAL / 2;
    while next < begin + DURATION {
        sleep_until(next.into()).await;
        let held = origin.gate.write().await;
        let from = Instant::now();
        sleep(STALL).await;
        stalls.push((from, Instant::now()));
        drop(held);
        next += STALL_INTERVAL;
    }
    stalls
}

/// Returns how long a request that is due at `due` must wait for a stall to end.
fn stall_delay(due: Instant, stalls: &[(Instant, Instant)]) -> Duration {
    let stall = stalls.iter().find(|(from, to)| (*from..*to).contains(&due));
    stall.map_or(Duration::ZERO, |(_, to)| *to - due)
}

/// Runs the closed-loop client, which measures each latency from the moment it sends the request.
async fn run_closed_loop(
    target: &Target,
    image: &Image,
    begin: Instant,
) -> Result<LatencyHistogram> {
    let mut times = LatencyHistogram::default();
    sleep_until(begin.into()).await;
    while begin.elapsed() < DURATION {
        let mut watch = RequestTimings::from_due_time(Instant::now());
        target.read(image, Some((0, 1024)), &mut watch).await?;
        times.add(watch.due.elapsed());
        sleep(CLOSED_LOOP_PAUSE).await;
    }
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_latency_is_remaining_stall_time() {
        let begin = Instant::now();
        let at = |millis| begin + Duration::from_millis(millis);
        let stalls = [(at(100), at(300)), (at(1100), at(1300))];
        for (due, wait) in [(0, 0), (100, 200), (250, 50), (300, 0), (1299, 1)] {
            assert_eq!(stall_delay(at(due), &stalls), Duration::from_millis(wait));
        }
    }

    #[test]
    fn self_check_tells_busy_machine_from_hidden_stalls() {
        assert_eq!(compare_p99(190.0, 192.0, 3.0), Verdict::Passed);
        assert_eq!(compare_p99(190.0, 230.0, 3.0), Verdict::MachineBusy);
        assert_eq!(compare_p99(190.0, 3.0, 3.0), Verdict::StallsHidden);
    }
}

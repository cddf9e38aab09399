//! Fetches whose sources answer in a given order.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Availability, Failover, Fault, Relay, Sink, Source, Timing, Transport};

type Outcome = super::Outcome<u8, ()>;

const CHUNK: &[u8] = b"0123456789";
const NEVER: Duration = Duration::from_secs(3600);

const TIMING: Timing = Timing {
    check_interval: Duration::from_millis(200),
    stall_time: Duration::from_secs(3),
    waits_for_link: false,
    upstream_has_ranges: true,
    skips_to_upstream: true,
};

/// The source that a request must go to, how long it takes, and how it ends.
type Step = (&'static str, Duration, Outcome);

struct Script(Mutex<VecDeque<Step>>);

impl Transport for Script {
    type Peer = u8;
    type Error = ();

    fn request(&self, source: Source<u8>, _: Option<usize>, _: Sink) -> BoxFuture<'_, Outcome> {
        let (expected, delay, outcome) = self.0.lock().pop_front().expect("no further request");
        let name = match source {
            Source::Holder(_) => "holder",
            Source::Owner { .. } => "owner",
            Source::Search => "search",
            Source::Upstream { .. } => "upstream",
        };
        assert_eq!(name, expected);
        sleep(delay).map(move |()| outcome).boxed()
    }

    fn report_fault(&self, _: &u8, _: Fault) {}
}

fn chunk() -> Outcome {
    Outcome::Chunk(vec![Bytes::from_static(CHUNK)])
}

/// Checks that a fetch which begins with `first` makes exactly these requests, and gets the chunk.
async fn assert_fetch(timing: Timing, first: Source<u8>, steps: Vec<Step>) {
    let mut origins = vec![first];
    if matches!(origins[0], Source::Search) {
        origins.push(Source::Upstream { may_refer: false });
    }
    let script = Script(Mutex::new(steps.into()));
    let fetch = Failover::new(&script, Relay::new(0, 10, None), timing, origins);
    let (fetched, _) = timeout(NEVER / 2, fetch.run()).await.unwrap().unwrap();
    assert_eq!(fetched.concat(), CHUNK);
    assert!(script.0.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_upstream_is_asked_again_while_peer_is_frozen() {
    let failure = Outcome::UpstreamFailed(());
    let steps = vec![
        ("upstream", Duration::ZERO, Outcome::Referrals(vec![1])),
        ("holder", NEVER, Outcome::Missing),
        ("upstream", Duration::ZERO, failure),
        ("upstream", Duration::ZERO, chunk()),
    ];
    assert_fetch(TIMING, Source::Upstream { may_refer: true }, steps).await;
}

#[tokio::test(start_paused = true)]
async fn upstream_is_asked_again_if_peer_that_replaced_it_is_frozen() {
    let late = Duration::from_millis(300);
    let steps = vec![
        ("search", late, Outcome::Referrals(vec![1])),
        ("upstream", NEVER, Outcome::Missing),
        ("holder", NEVER, Outcome::Missing),
        ("upstream", Duration::ZERO, chunk()),
    ];
    assert_fetch(TIMING, Source::Search, steps).await;
}

#[tokio::test(start_paused = true)]
async fn slow_peer_does_not_cause_download_of_whole_image() {
    let timing = Timing {
        waits_for_link: true,
        upstream_has_ranges: false,
        ..TIMING
    };
    let steps = vec![
        ("search", Duration::ZERO, Outcome::Referrals(vec![1])),
        ("holder", Duration::from_secs(30), chunk()),
    ];
    assert_fetch(timing, Source::Search, steps).await;
}

/// A site's owner that responds only when it has the chunk.
struct LateOwner {
    response_time: Duration,
    transfer_time: Duration,
    upstream_requests: Mutex<u32>,
}

impl Transport for LateOwner {
    type Peer = u8;
    type Error = ();

    fn request(&self, source: Source<u8>, _: Option<usize>, sink: Sink) -> BoxFuture<'_, Outcome> {
        async move {
            if matches!(source, Source::Upstream { .. }) {
                *self.upstream_requests.lock() += 1;
            } else {
                sleep(self.response_time).await;
                sink.record_response(Availability::Stored);
                sleep(self.transfer_time).await;
            }
            chunk()
        }
        .boxed()
    }

    fn report_fault(&self, _: &u8, _: Fault) {}
}

#[tokio::test(start_paused = true)]
async fn owner_that_responds_just_before_a_check_gets_time_to_send() {
    let timing = Timing {
        waits_for_link: true,
        ..TIMING
    };
    for (transfer_time, upstream_requests) in [(Duration::from_millis(50), 0), (NEVER, 1)] {
        let owner = LateOwner {
            response_time: Duration::from_millis(390),
            transfer_time,
            upstream_requests: Mutex::default(),
        };
        let origins = [
            Source::Owner {
                peer: 1,
                may_refer: true,
            },
            Source::Upstream { may_refer: false },
        ];
        let fetch = Failover::new(&owner, Relay::new(0, 10, None), timing, origins);
        timeout(NEVER / 2, fetch.run()).await.unwrap().unwrap();
        assert_eq!(*owner.upstream_requests.lock(), upstream_requests);
    }
}

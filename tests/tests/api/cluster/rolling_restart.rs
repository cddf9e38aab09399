//! Tests a rolling restart while clients send requests through a load balancer that has no health checks.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use glimpse_tests::{Balancer, Client};
use serde_json::json;
use tokio::time::interval;

use crate::cluster::{setup, start_each};

const MIB: usize = 1 << 20;
/// The number of clients. Each sends one request per interval and catches up if it falls behind, for 500 requests per
/// second in total if the machine can sustain that.
const CLIENTS: usize = 20;
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_request() {
    let rounds = std::env::var("GLIMPSE_ROLLING_RESTARTS").map_or(3, |text| text.parse().unwrap());
    let shared = tempfile::tempdir().unwrap();
    let setup = || setup(shared.path()).set("limits.idle_grace", "1s");
    let mut nodes = start_each(3, setup).await;
    let balancer = Balancer::start(nodes.iter().map(|node| node.address()).collect()).await;
    let (image, data) = nodes[0].client().create_random(24 * MIB, 1).await;
    let ended = AtomicBool::new(false);
    let calls = AtomicUsize::new(0);
    let callers = (0..CLIENTS).map(async |number| {
        let client = Client::new(&balancer.url());
        let own = client.create_queued(json!({})).await;
        let mut round = 0;
        let mut turn = interval(REQUEST_INTERVAL);
        while !ended.load(Ordering::Relaxed) {
            turn.tick().await;
            round += 1;
            let value = format!("{number}-{round}");
            match round % 4 {
                0 => {
                    let property = json!([{"op": "add", "path": "/round", "value": value}]);
                    client.patch(&own, property).await.expect(200);
                    assert_eq!(client.show(&own).await.expect(200).field("round"), value);
                }
                1 => drop(client.list("limit=5").await.expect(200)),
                2 => drop(client.range(&image, "bytes=1000-2000").await.expect(206)),
                _ => drop(client.show(&image).await.expect(200)),
            }
            calls.fetch_add(1, Ordering::Relaxed);
        }
    });
    let downloads = async {
        let client = Client::new(&balancer.url());
        while !ended.load(Ordering::Relaxed) {
            assert!(client.download(&image).await.expect(200).body == data);
        }
    };
    let started = Instant::now();
    let restarts = async {
        for round in 0..rounds {
            let node = &mut nodes[round % 3];
            let status = node.stop().await;
            assert!(status.success(), "{status}");
            node.restart().await;
        }
        ended.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all(callers), downloads, restarts);
    let calls = calls.load(Ordering::Relaxed);
    let rate = calls as f64 / started.elapsed().as_secs_f64();
    println!("{calls} calls, {rate:.0} a second");
}

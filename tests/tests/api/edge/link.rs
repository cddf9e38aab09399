//! Tests how an edge schedules transfers on its upstream link, using a mock upstream that holds requests back.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{
    Fault, FaultProxy, Node, Persona, Setup, TestAuthority, eventually, random_bytes, wait_until,
};
use parking_lot::Mutex;
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use super::{
    MIB, chunk_start_range, edge_setup,
    mock_upstream::{
        MockUpstream, build_response, correct_response, image_record, requested_range,
    },
    site::{start_site_with, wait_for_peers},
    status, wait_for_offline_state,
};

/// The number of the one image for which the upstream ignores range requests.
const WITHOUT_RANGES: usize = 99;

/// A predicate that selects requests by their request line and headers.
type RequestFilter = fn(&str) -> bool;

/// A correct upstream that serves the same data for every image ID. Requests that match `waits` get no response.
struct StallingUpstream {
    mock: MockUpstream,
    waits: Arc<Mutex<RequestFilter>>,
    waiting: Arc<Mutex<Vec<(String, TcpStream)>>>,
}

impl StallingUpstream {
    async fn start(data: &Bytes, waits: RequestFilter) -> Self {
        let (mock, mut requests) = MockUpstream::start_manual().await;
        let waits = Arc::new(Mutex::new(waits));
        let waiting = Arc::<Mutex<Vec<_>>>::default();
        let picks = Arc::clone(&waits);
        let picked = Arc::clone(&waiting);
        let record = image_record(data);
        let data = data.clone();
        tokio::spawn(async move {
            while let Some((head, mut stream)) = requests.recv().await {
                if picks.lock()(&head) {
                    picked.lock().push((head, stream));
                } else {
                    let response = if head.contains(&format!("{}/file", image_id(WITHOUT_RANGES))) {
                        build_response(200, "", &data)
                    } else {
                        correct_response(&head, &record, &data)
                    };
                    tokio::spawn(async move { stream.write_all(&response).await });
                }
            }
        });
        Self {
            mock,
            waits,
            waiting,
        }
    }

    /// Returns the byte ranges of the requests that are being held back.
    fn stalled_ranges(&self) -> Vec<(usize, usize)> {
        let waiting = self.waiting.lock();
        waiting
            .iter()
            .filter_map(|(head, _)| requested_range(head))
            .collect()
    }
}

/// Returns the configuration for an edge whose timeouts are too long to fire during a test. Its ranges
/// fetch only their own chunks.
fn edge_with_long_timeouts(upstream: &str) -> Setup {
    let keys = [
        "edge.health_timeout",
        "edge.response_timeout",
        "edge.link.retry_timeout",
    ];
    keys.iter()
        .fold(edge_setup(upstream), |edge, key| edge.set(key, "10m"))
        .set("edge.unverified", "serve")
}

fn image_id(number: usize) -> String {
    format!("11111111-1111-1111-1111-{number:012}")
}

/// Returns the number of chunks in flight on the link and the number queued.
async fn link_queue_counts(edge: &Node) -> [usize; 2] {
    let link = status(edge).await["link"].take();
    ["in_flight", "waiting"].map(|key| link[key].as_u64().unwrap() as usize)
}

#[tokio::test]
async fn boot_read_promotes_queued_prefetch() {
    let data = random_bytes(3 * MIB, 1);
    let upstream = StallingUpstream::start(&data, |head| head.contains("priority: u=5")).await;
    let authority = TestAuthority::generate();
    let edges = start_site_with(
        || edge_with_long_timeouts(&upstream.mock.url),
        &[&authority; 2],
    )
    .await;
    join_all(edges.iter().map(|edge| wait_for_peers(edge, 1))).await;
    let wait_for_queued = async |count: usize| {
        wait_until("the chunks stand in a line", || async {
            let counts = join_all(edges.iter().map(link_queue_counts)).await;
            counts.as_flattened().iter().sum::<usize>() == count
        })
        .await;
    };

    // Downloads that get no response fill the links of both edges.
    let client = edges[0].client();
    let mut downloads = Vec::new();
    for id in (1..=16).map(image_id) {
        client.range(&id, &chunk_start_range(0)).await.expect(206);
        let download = client.call("GET", &format!("/v2/images/{id}/file"));
        let download = download.header("range", "bytes=1-");
        downloads.push(download.header("priority", "u=5").open().await);
    }
    wait_for_queued(32).await;

    // Both edges prefetch the same two chunks, so each chunk waits at its owner for that edge and for the other one.
    let id = image_id(0);
    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    let mut prefetches = Vec::new();
    for edge in &edges {
        prefetches.push(edge.client().call("POST", &path).open().await);
    }
    wait_for_queued(36).await;

    for (chunk, edge) in [
        (0, &edges[0]),
        (1, &edges[1]),
        (0, &edges[1]),
        (1, &edges[0]),
    ] {
        let range = chunk_start_range(chunk);
        let part = edge.client().range(&id, &range).await.expect(206);
        assert_eq!(part.body, data[chunk * MIB..][..100]);
    }
}

#[tokio::test]
async fn link_recovery_causes_no_request_burst() {
    let data = random_bytes(3 * MIB, 2);
    let upstream = StallingUpstream::start(&data, |head| {
        requested_range(head).is_some_and(|(first, _)| first > 0)
    })
    .await;
    let proxy = FaultProxy::start(upstream.mock.url.replace("http://", ""), Fault::Cut, 0, 0).await;
    let edge = edge_with_long_timeouts(&proxy.url())
        .set("edge.link.max_parallel", 2)
        .start()
        .await;
    let client = edge.client();
    let mut downloads = Vec::new();
    for number in 0..10 {
        client
            .range(&image_id(number), &chunk_start_range(0))
            .await
            .expect(206);
        let path = format!("/v2/images/{}/file", image_id(number));
        // Request less than the whole image, because a full download would also start fetches to verify it.
        let download = client.call("GET", &path).header("range", "bytes=1-");
        downloads.push(download.header("priority", "u=5").open().await.bytes());
    }
    let (downloads, ()) = tokio::join!(join_all(downloads), async {
        let all_wait = async || (link_queue_counts(&edge).await == [2, 18]).then_some(());
        eventually("all downloads wait", all_wait).await;
        proxy.fail_after(Fault::Cut, 0);
        wait_for_offline_state(&edge, true).await;
        wait_until("nothing is on its way", || async {
            upstream.waiting.lock().clear();
            link_queue_counts(&edge).await == [0, 0]
        })
        .await;
        *upstream.waits.lock() = |_| true;
        proxy.end_outage();
        wait_until("two chunks are asked for, and four rights", || async {
            let asked = upstream.stalled_ranges();
            let rights = asked.iter().filter(|range| **range == (0, 0)).count();
            assert!(rights <= 4 && asked.len() - rights <= 2, "{asked:?}");
            link_queue_counts(&edge).await == [2, 8] && asked.len() == 6
        })
        .await;
        *upstream.waits.lock() = |_| false;
        upstream.waiting.lock().clear();
    });
    assert!(downloads.into_iter().all(|body| body.unwrap() == data[1..]));
}

#[tokio::test]
async fn busy_project_cannot_monopolize_link() {
    let data = random_bytes(2 * MIB, 4);
    let upstream = StallingUpstream::start(&data, |head| {
        requested_range(head).is_some_and(|(first, _)| first > 0)
    })
    .await;
    let edge = edge_with_long_timeouts(&upstream.mock.url)
        .set("edge.link.max_parallel", 1)
        .start()
        .await;
    let greedy = std::iter::repeat_with(|| Persona::member("greedy")).take(6);
    let personas = greedy.chain([Persona::member("modest"), Persona::admin()]);
    let mut reads = Vec::new();
    for (number, persona) in personas.enumerate() {
        let client = edge.client_of(&persona).with_header("priority", "u=5");
        reads.push(tokio::spawn(async move {
            client.range(&image_id(number), &chunk_start_range(1)).await
        }));
        wait_until("the read waits for the link", async || {
            link_queue_counts(&edge).await == [1, number]
        })
        .await;
    }
    // Answer the fetch that is in flight, and then one for each of the three projects.
    for number in [0, 1, 6, 7] {
        let (head, mut stream) =
            eventually("a fetch", async || upstream.waiting.lock().pop()).await;
        assert!(head.contains(&image_id(number)), "{head}");
        let response = correct_response(&head, &image_record(&data), &data);
        stream.write_all(&response).await.unwrap();
    }
    for read in reads.split_off(6) {
        assert_eq!(read.await.unwrap().expect(206).body, data[MIB..][..100]);
    }
}

#[tokio::test]
async fn download_from_rangeless_upstream_waits_for_link_permit() {
    let data = random_bytes(2 * MIB, 3);
    let upstream = StallingUpstream::start(&data, |head| head.contains("priority: u=5")).await;
    let edge = edge_with_long_timeouts(&upstream.mock.url).start().await;
    let client = edge.client();
    let ids = [image_id(0), image_id(WITHOUT_RANGES)];
    let are = async |wanted: [usize; 2]| {
        let condition = async || {
            (link_queue_counts(&edge).await == wanted && upstream.stalled_ranges().len() == 2)
                .then_some(())
        };
        eventually("the link's line", condition).await;
    };
    let first = client.with_header("priority", "u=5");
    let (part, whole, ()) = tokio::join!(
        first.range(&ids[0], "bytes=1-"),
        async {
            are([2, 0]).await;
            client.range(&ids[1], "bytes=1-").await
        },
        async {
            are([2, 1]).await;
            *upstream.waits.lock() = |_| false;
            upstream.waiting.lock().clear();
        }
    );
    assert!(part.expect(206).body == data[1..] && whole.expect(206).body == data[1..]);
}

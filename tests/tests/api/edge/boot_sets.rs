//! Tests for boot sets: how they are learned, shared, prefetched and pinned.

use glimpse_tests::{Node, wait_until};
use serde_json::{Value, json};

use super::{MIB, UpstreamNode, chunk_start_range, chunks_fetched, owner_client};

async fn simulate_boot(edge: &Node, id: &str, chunks: &[usize]) {
    for chunk in chunks {
        owner_client(edge)
            .range(id, &chunk_start_range(*chunk))
            .await
            .expect(206);
    }
}

async fn learn_boot_set(edge: &Node) {
    edge.admin()
        .call("POST", "/boot-sets/learn")
        .send()
        .await
        .expect(200);
}

async fn boot_set_of(edge: &Node) -> Value {
    edge.admin().get("/boot-sets").await.json()["boot_sets"][0].clone()
}

#[tokio::test]
async fn shared_boot_set_prefetches_on_first_read() {
    let upstream = UpstreamNode::start().await;
    let (first, second) =
        tokio::join!(upstream.edge_setup().start(), upstream.edge_setup().start());
    let (id, _) = upstream.upload_image(12 * MIB, 1).await;
    for chunks in [[0, 7, 3, 9], [0, 7, 3, 11], [0, 7, 3, 5]] {
        simulate_boot(&first, &id, &chunks).await;
        learn_boot_set(&first).await;
    }
    let set = boot_set_of(&first).await;
    assert_eq!(
        (&set["chunks"], &set["boots"]),
        (&json!([0, 7, 3]), &json!(3))
    );
    simulate_boot(&second, &id, &[0]).await;
    wait_until("the set is held and pinned", || async {
        let set = boot_set_of(&second).await;
        set["held"] == 3 && set["pinned"] == true
    })
    .await;
    assert_eq!(chunks_fetched(&second).await, 3);
}

#[tokio::test]
async fn boot_recording_ignores_probes_and_full_downloads() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let mut edge = upstream.edge_setup().start().await;
    let (id, _) = upstream.upload_image(8 * MIB, 2).await;
    simulate_boot(&edge, &id, &[0]).await;
    owner_client(&edge).download(&id).await.expect(200);
    learn_boot_set(&edge).await;
    assert_eq!(boot_set_of(&edge).await, Value::Null);
    edge.stop().await;
    edge.configure("edge.boot_sets.window", "100ms");
    edge.restart().await;
    owner_client(&edge)
        .range(&id, &format!("bytes=0-{}", 3 * MIB - 1))
        .await
        .expect(206);
    wait_until("a set", || async {
        boot_set_of(&edge).await["chunks"] == json!([0, 1, 2])
    })
    .await;
}

#[tokio::test]
async fn pinned_boot_chunks_survive_restart_and_cache_pressure() {
    let upstream = UpstreamNode::start().await;
    let mut edge = upstream
        .edge_setup()
        .set("cache.size", "12MiB")
        .set("cache.memory", "0")
        .start()
        .await;
    let (id, _) = upstream.upload_image(6 * MIB, 3).await;
    simulate_boot(&edge, &id, &[0, 4, 2]).await;
    learn_boot_set(&edge).await;
    edge.stop().await;
    edge.restart().await;
    learn_boot_set(&edge).await;
    for seed in 4..8 {
        let (other, _) = upstream.upload_image(8 * MIB, seed).await;
        for _ in 0..3 {
            owner_client(&edge).download(&other).await.expect(200);
        }
    }
    upstream.cut_link(&edge).await;
    simulate_boot(&edge, &id, &[0, 4, 2]).await;
}

#[tokio::test]
async fn pinned_boot_sets_respect_budget() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("cache.pinned_size", "7MiB")
        .start()
        .await;
    for seed in 8..11 {
        simulate_boot(
            &edge,
            &upstream.upload_image(4 * MIB, seed).await.0,
            &[0, 1, 3],
        )
        .await;
    }
    learn_boot_set(&edge).await;
    wait_until("two of three are pinned", || async {
        let sets = edge.admin().get("/boot-sets").await.json()["boot_sets"].take();
        let sets = sets.as_array().unwrap();
        sets.len() == 3 && sets.iter().filter(|set| set["pinned"] == true).count() == 2
    })
    .await;
}

#[tokio::test]
async fn boot_set_is_fetched_in_read_order() {
    use super::mock_upstream::{MockUpstream, correct_response, image_record, requested_range};
    let data = glimpse_tests::random_bytes(10 * MIB, 11);
    let record = image_record(&data);
    let mock = MockUpstream::start(move |head| correct_response(head, &record, &data)).await;
    let mut edge = super::edge_setup(&mock.url)
        .set("edge.link.max_parallel", 1)
        .set("edge.unverified", "serve")
        .start()
        .await;
    let id = uuid::Uuid::new_v4().to_string();
    simulate_boot(&edge, &id, &[0, 8, 2, 6, 4]).await;
    learn_boot_set(&edge).await;
    edge.stop().await;
    std::fs::remove_dir_all(edge.data_dir().join("cache")).unwrap();
    edge.restart().await;
    let before = mock.requests().len();
    simulate_boot(&edge, &id, &[0]).await;
    wait_until("the set is held", || async {
        boot_set_of(&edge).await["held"] == 5
    })
    .await;
    let seen = mock.requests();
    let asked = seen[before..]
        .iter()
        .filter_map(|head| requested_range(head))
        .map(|(first, _)| first / MIB);
    assert_eq!(
        asked.filter(|chunk| *chunk > 0).collect::<Vec<_>>(),
        [8, 2, 6, 4]
    );
}

#[tokio::test]
async fn boot_recording_starts_only_at_first_byte() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let edge = upstream
        .edge_setup()
        .set("edge.boot_sets.window", "200ms")
        .start()
        .await;
    let (id, _) = upstream.upload_image(9 * MIB, 12).await;
    let read = async |range: String| drop(owner_client(&edge).range(&id, &range).await.expect(206));
    for boots in 1..=2 {
        read(format!("bytes=0-{}", 2 * MIB)).await;
        wait_until("the boot is learned", || async {
            read(format!("bytes={}-{}", 5 * MIB, 7 * MIB)).await;
            boot_set_of(&edge).await["boots"] == boots
        })
        .await;
    }
    read(format!("bytes={}-{}", 5 * MIB, 7 * MIB)).await;
    learn_boot_set(&edge).await;
    assert_eq!(boot_set_of(&edge).await["boots"], 2);
}

#[tokio::test]
async fn ranged_copy_is_not_recorded_as_boot() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    // All chunks that are not holes have the same content.
    let chunk = glimpse_tests::random_bytes(MIB, 13);
    let hole = vec![0; MIB];
    let data = Vec::from_iter((0..100).map(|at| if at < 80 { &chunk[..] } else { &hole[..] }));
    let id = owner_client(&upstream.node)
        .create_active(json!({}), data.concat())
        .await;
    let backwards = |end| Vec::from_iter([0].into_iter().chain((1..end).rev()));
    for (chunks, is_boot) in [
        (backwards(80), false),
        (Vec::from_iter(0..66), false),
        (backwards(66), true),
    ] {
        simulate_boot(&edge, &id, &chunks).await;
        learn_boot_set(&edge).await;
        assert_eq!(boot_set_of(&edge).await.is_object(), is_boot, "{chunks:?}");
    }
}

#[tokio::test]
async fn oversized_prefetch_or_boot_set_is_reported() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("cache.size", "8MiB")
        .set("cache.memory", "0");
    let edge = edge.set("cache.pinned_size", "2MiB").start().await;
    let (id, _) = upstream.upload_image(16 * MIB, 14).await;
    simulate_boot(&edge, &id, &[0, 3, 1]).await;
    learn_boot_set(&edge).await;
    for (query, key) in [("?only=bootset", "cache.pinned_size"), ("", "cache.size")] {
        let path = format!("/v2/images/{id}/glimpse/v1/prefetch{query}");
        let reported = owner_client(&edge).call("POST", &path).send().await.text();
        assert!(
            reported.contains(key) && !reported.contains("\"end\""),
            "{reported}"
        );
    }
}

#[tokio::test]
async fn boots_reported_to_different_nodes_at_once_are_all_stored() {
    let nodes = crate::cluster::start_each(3, glimpse_tests::Setup::new).await;
    for _ in 0..5 {
        let data = vec![1_u8; 3 * MIB];
        let id = nodes[0].client().create_active(json!({}), data).await;
        let path = format!("/v2/images/{id}/glimpse/v1/bootset");
        let reports = nodes.iter().enumerate().map(async |(chunk, node)| {
            let report = json!({"chunks": [chunk]});
            node.client().post(&path, report).await.expect(200);
        });
        futures_util::future::join_all(reports).await;

        let stored = nodes[0].client().get_json(&path).await;
        let mut boots: Vec<Vec<u32>> = serde_json::from_value(stored["boots"].clone()).unwrap();
        boots.sort();
        assert_eq!(boots, [[0], [1], [2]]);
    }
}

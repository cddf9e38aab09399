//! Boot sets: learned, shared, fetched first, pinned.

use glimpse_tests::{Node, eventually};
use serde_json::{Value, json};

use super::{Centre, MIB, chunks_fetched, owner, start_of};

async fn boot(edge: &Node, id: &str, chunks: &[usize]) {
    for chunk in chunks {
        owner(edge).range(id, &start_of(*chunk)).await.expect(206);
    }
}

async fn learn(edge: &Node) {
    edge.admin()
        .call("POST", "/boot-sets/learn")
        .send()
        .await
        .expect(200);
}

async fn set_of(edge: &Node) -> Value {
    edge.admin().get("/boot-sets").await.json()["boot_sets"][0].clone()
}

#[tokio::test]
async fn what_one_edge_has_learned_another_fetches_at_the_first_touch() {
    let centre = Centre::start().await;
    let (first, second) = tokio::join!(centre.edge().start(), centre.edge().start());
    let (id, _) = centre.image(12 * MIB, 1).await;
    for chunks in [[0, 7, 3, 9], [0, 7, 3, 11], [0, 7, 3, 5]] {
        boot(&first, &id, &chunks).await;
        learn(&first).await;
    }
    let set = set_of(&first).await;
    assert_eq!(
        (&set["chunks"], &set["boots"]),
        (&json!([0, 7, 3]), &json!(3))
    );
    boot(&second, &id, &[0]).await;
    eventually("the set is held and pinned", || async {
        let set = set_of(&second).await;
        (set["held"] == 3 && set["pinned"] == true).then_some(())
    })
    .await;
    assert_eq!(chunks_fetched(&second).await, 3);
}

#[tokio::test]
async fn a_window_ends_by_itself_and_neither_a_look_nor_a_copy_is_a_boot() {
    let centre = Centre::stranger().await;
    let mut edge = centre.edge().start().await;
    let (id, _) = centre.image(8 * MIB, 2).await;
    boot(&edge, &id, &[0]).await;
    owner(&edge).download(&id).await.expect(200);
    learn(&edge).await;
    assert_eq!(set_of(&edge).await, Value::Null);
    edge.stop().await;
    edge.configure("edge.boot_sets.window", "100ms");
    edge.restart().await;
    owner(&edge)
        .range(&id, &format!("bytes={MIB}-{}", 4 * MIB - 1))
        .await
        .expect(206);
    eventually("a set", || async {
        (set_of(&edge).await["chunks"] == json!([1, 2, 3])).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_set_stays_whatever_else_is_read_and_outlives_the_process() {
    let centre = Centre::start().await;
    let mut edge = centre
        .edge()
        .set("cache.size", "12MiB")
        .set("cache.memory", "0")
        .start()
        .await;
    let (id, _) = centre.image(6 * MIB, 3).await;
    boot(&edge, &id, &[4, 1, 2]).await;
    learn(&edge).await;
    edge.stop().await;
    edge.restart().await;
    learn(&edge).await;
    for seed in 4..8 {
        let (other, _) = centre.image(8 * MIB, seed).await;
        for _ in 0..3 {
            owner(&edge).download(&other).await.expect(200);
        }
    }
    centre.cut(&edge).await;
    boot(&edge, &id, &[4, 1, 2]).await;
}

#[tokio::test]
async fn no_more_sets_are_pinned_than_the_budget_has_room_for() {
    let centre = Centre::start().await;
    let edge = centre.edge().set("cache.pinned_size", "7MiB").start().await;
    for seed in 8..11 {
        boot(&edge, &centre.image(4 * MIB, seed).await.0, &[0, 1, 3]).await;
    }
    learn(&edge).await;
    eventually("two of three are pinned", || async {
        let sets = edge.admin().get("/boot-sets").await.json()["boot_sets"].take();
        let sets = sets.as_array().unwrap();
        (sets.len() == 3 && sets.iter().filter(|set| set["pinned"] == true).count() == 2)
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_set_is_fetched_in_the_order_in_which_it_was_read() {
    use super::liar::{Liar, honest, range, record};
    let data = glimpse_tests::random_bytes(10 * MIB, 11);
    let record = record(&data);
    let liar = Liar::start(move |head| honest(head, &record, &data)).await;
    let mut edge = super::edge_of(&liar.url)
        .set("edge.link.max_parallel", 1)
        .start()
        .await;
    let id = uuid::Uuid::new_v4().to_string();
    boot(&edge, &id, &[0, 8, 2, 6, 4]).await;
    learn(&edge).await;
    edge.stop().await;
    std::fs::remove_dir_all(edge.data().join("cache")).unwrap();
    edge.restart().await;
    let before = liar.seen().len();
    boot(&edge, &id, &[0]).await;
    eventually("the set is held", || async {
        (set_of(&edge).await["held"] == 5).then_some(())
    })
    .await;
    let seen = liar.seen();
    let asked = seen[before..]
        .iter()
        .filter_map(|head| range(head))
        .map(|(first, _)| first / MIB);
    assert_eq!(
        asked.filter(|chunk| *chunk > 0).collect::<Vec<_>>(),
        [8, 2, 6, 4]
    );
}

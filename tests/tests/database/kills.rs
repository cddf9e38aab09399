//! Kills a node and its database server with `kill -9` at random points under load.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use glimpse_tests::{Client, Database, MariaDb, Node, Setup, eventually};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;

use crate::assert_consistent;

/// The acknowledged state of one image.
#[derive(Debug)]
struct AcknowledgedImage {
    id: String,
    /// The last acknowledged step. The image's column, property and tag must all be at least this value.
    step: u64,
    /// Whether the image was deleted, or `None` if the delete got no response.
    is_deleted: Option<bool>,
}

/// Creates and changes images until told to stop. Each change sets a column, a property and a tag to the same number,
/// so that a partial write is detectable.
async fn write_until_stopped(
    client: Client,
    continues: &Cell<bool>,
    responses: &Cell<u64>,
) -> Vec<AcknowledgedImage> {
    let mut all = Vec::new();
    while continues.get() {
        let body = json!({"min_ram": 0, "step": "0", "tags": ["0"]});
        let created = client
            .call("POST", "/v2/images")
            .json(&body)
            .try_send()
            .await;
        let Some(created) = created.ok().filter(|response| response.status == 201) else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let mut reported = AcknowledgedImage {
            id: created.field("id"),
            step: 0,
            is_deleted: Some(false),
        };
        let path = format!("/v2/images/{}", reported.id);
        for step in 1..3 {
            let values = [
                ("/min_ram", json!(step)),
                ("/step", json!(step.to_string())),
                ("/tags", json!([step.to_string()])),
            ];
            let body = json!(
                values.map(|(path, value)| json!({"op": "replace", "path": path, "value": value}))
            );
            let request = client
                .call("PATCH", &path)
                .header("content-type", glimpse_tests::PATCH_V21);
            if request
                .body(body.to_string())
                .try_send()
                .await
                .is_ok_and(|response| response.status == 200)
            {
                reported.step = step;
            }
        }
        if all.len() % 3 == 0 {
            let deleted = client.call("DELETE", &path).try_send().await;
            reported.is_deleted = deleted
                .is_ok_and(|response| response.status == 204)
                .then_some(true);
        }
        responses.set(responses.get() + 1);
        all.push(reported);
    }
    all
}

async fn assert_survives_kills(database: &Database, server: Option<&MariaDb>) {
    let number = |name| {
        std::env::var(name)
            .ok()
            .and_then(|value| value.parse().ok())
    };
    let seed = number("GLIMPSE_KILL_SEED").unwrap_or_else(rand::random);
    let rounds = number("GLIMPSE_KILL_ROUNDS").unwrap_or(8);
    println!("GLIMPSE_KILL_SEED={seed}");
    let setup = Setup::new().set("registry.checkpoint_interval", "100ms");
    let mut node = setup.with_database(database).start().await;
    let mut random = StdRng::seed_from_u64(seed);
    let continues = Cell::new(true);
    let responses = Cell::new(0);
    let writers = join_all(
        (0..4)
            .map(|_| write_until_stopped(node.client(), &continues, &responses))
            .collect::<Vec<_>>(),
    );
    let killer = async {
        for round in 0..rounds {
            let enough = responses.get() + random.random_range(4..30);
            eventually("more writes", async || {
                (responses.get() >= enough).then_some(())
            })
            .await;
            let server = if round % 2 == 0 { server } else { None };
            if let Some(server) = server {
                server.kill().await;
            }
            let is_killed = server.is_none() || random.random_bool(0.3);
            if is_killed {
                node.kill();
            }
            if let Some(server) = server {
                server.restart().await;
            }
            if is_killed {
                node.restart().await;
            }
        }
        continues.set(false);
    };
    let (reported, ()) = tokio::join!(writers, killer);
    check_acknowledged(&node, reported.into_iter().flatten().collect()).await;
}

async fn check_acknowledged(node: &Node, reported: Vec<AcknowledgedImage>) {
    let client = node.client();
    let there = BTreeSet::from_iter(client.list_all("limit=1000").await);
    for id in &there {
        let image = client.show(id).await.json();
        let step = image["min_ram"].as_u64().unwrap();
        assert_eq!(
            (&image["step"], &image["tags"]),
            (&json!(step.to_string()), &json!([step.to_string()])),
            "{image}"
        );
        assert!(
            reported
                .iter()
                .all(|image| image.id != *id || image.step <= step),
            "{image}"
        );
    }
    for one in &reported {
        assert_ne!(one.is_deleted, Some(there.contains(&one.id)), "{one:?}");
    }
    assert_consistent(node).await;
}

#[tokio::test]
#[ignore = "cargo xtask test --servers --stage database"]
async fn writes_survive_kills_on_sqlite() {
    assert_survives_kills(&Database::sqlite().migrated(), None).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn writes_survive_kills_on_mariadb() {
    let server = MariaDb::start("");
    assert_survives_kills(&server.create_database().migrated(), Some(&server)).await;
}

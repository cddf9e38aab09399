//! Compares what an edge says about itself with what its clients get, with real tokens and each real upstream.

use std::time::Duration;

use glimpse_tests::{Client, Keystone, Node, Setup, eventually, unix_seconds, wait_until};
use serde_json::Value;

use crate::{
    SIZE, assert_downloads,
    cloud::{COLLEAGUE, Cloud, OUTSIDER, OWNER, READER},
    status, warm_cache,
};

/// The most that an upstream sends for one image besides its data: records, schemas, a manifest and frames.
const MAX_OVERHEAD_BYTES: u64 = 256 << 10;

/// Returns what the offline edge says that it can serve, including the images.
async fn statement(edge: &Node) -> Value {
    edge.admin().get_json("/status/all").await["edge"]["offline"].take()
}

/// Returns the descriptions of the callers that may download an image, in one text.
fn callers(statement: &Value, id: &str) -> String {
    let mut images = statement["images"].as_array().unwrap().iter();
    let Some(image) = images.find(|image| image["id"] == id) else {
        return String::new();
    };
    let access = image["access"].as_array().unwrap().iter();
    Vec::from_iter(access.map(|entry| entry["callers"].as_str().unwrap())).join("; ")
}

async fn can_download(client: &Client, id: &str) -> bool {
    let status = client.download(id).await.status;
    assert!(status == 200 || status == 503, "{status}");
    status == 200
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn offline_statement_names_those_who_can_download() {
    for verifies_tokens in [false, true] {
        let setup = |keystone: &Keystone| {
            if verifies_tokens {
                keystone.setup()
            } else {
                Setup::new()
            }
        };
        Cloud::for_each_upstream(setup, async |cloud| {
            let (private, private_data) = cloud.upload_image("private").await;
            let (public, public_data) = cloud.upload_image("public").await;
            let (unseen, _) = cloud.upload_image("public").await;
            let known = cloud.login(OWNER).await;
            warm_cache(&known, &private, &private_data).await;
            warm_cache(&known, &public, &public_data).await;
            let project = known.show(&private).await.expect(200).field("owner");
            cloud.cut_link().await;

            let said = statement(&cloud.edge).await;
            assert_eq!(said["complete_images"], 2, "{said}");
            assert_eq!(said["partial_images"], 0, "{said}");
            assert_eq!(cloud.edge.metric("edge_offline_images").await, 2.0);
            assert_eq!(status(&cloud.edge).await["downloads"]["state"], "may_fail");

            let colleague = cloud.login(COLLEAGUE).await;
            let outsider = cloud.login(OUTSIDER).await;
            for id in [&private, &public, &unseen] {
                let callers = callers(&said, id);
                let admits_all = callers.contains("any token that");
                let admits_project = callers.contains(&format!("any token of project {project}"));
                for (client, is_named) in [
                    (
                        &known,
                        callers.contains("1 caller that requested it before"),
                    ),
                    (&colleague, admits_all || admits_project),
                    (&outsider, admits_all),
                ] {
                    assert_eq!(can_download(client, id).await, is_named, "{callers}");
                }
                assert_eq!(
                    admits_all || admits_project,
                    verifies_tokens && *id != unseen
                );
            }

            // The statement leaves it to the policy whether a token of the project may download.
            assert!(!can_download(&cloud.login(READER).await, &private).await);
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn downloads_end_when_the_offline_statement_says() {
    const GRACE: Duration = Duration::from_secs(20);
    let setup = |keystone: &Keystone| {
        let setup = keystone.setup().set("edge.authorization_ttl", "1s");
        setup.set("edge.offline_grace", format!("{}s", GRACE.as_secs()))
    };
    Cloud::for_each_upstream(setup, async |cloud| {
        let (id, data) = cloud.upload_image("private").await;
        let owner = cloud.login(OWNER).await;
        warm_cache(&owner, &id, &data).await;
        cloud.cut_link().await;
        let until = statement(&cloud.edge).await["until"].as_f64().unwrap();

        // The stated time is rounded down to a second. Each bound uses the time that a slow machine cannot falsify.
        wait_until("the download is refused", async || {
            let began = unix_seconds();
            let is_refused = owner.range(&id, "bytes=0-9").await.status == 503;
            if is_refused {
                assert!(unix_seconds() >= until, "refused before the stated time");
            } else {
                assert!(began < until + 1.0, "served after the stated time");
            }
            is_refused
        })
        .await;

        let said = statement(&cloud.edge).await;
        assert!(
            said["until"].is_null() && said["complete_images"] == 0,
            "{said}"
        );
        assert_eq!(status(&cloud.edge).await["downloads"]["state"], "fail");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn saved_traffic_is_what_clients_got_beyond_the_link() {
    Cloud::for_each_upstream(Keystone::setup, async |cloud| {
        let (id, data) = cloud.upload_image("public").await;
        let mut received = 0;
        for user in [OWNER, COLLEAGUE, OUTSIDER] {
            let client = cloud.login(user).await;
            received += assert_downloads(&client, &id, &data).await.body.len() as u64;
        }

        let edge = eventually("the edge has counted the last download", async || {
            let edge = status(&cloud.edge).await;
            (edge["served_bytes"] == received).then_some(edge)
        })
        .await;
        let link = edge["link"]["bytes"].as_u64().unwrap();
        let once = SIZE as u64;
        assert!((once..once + MAX_OVERHEAD_BYTES).contains(&link), "{edge}");
        assert_eq!(edge["saved_bytes"], received - link);

        // The proxy counts the link independently, with the requests, headers and health checks.
        let on_wire = cloud.line.bytes_forwarded();
        assert!(
            (link..link + MAX_OVERHEAD_BYTES).contains(&on_wire),
            "{on_wire}, {edge}"
        );
    })
    .await;
}

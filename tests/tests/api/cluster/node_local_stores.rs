//! Tests for clusters in which each node has its own local directory for a store. Data stored on one node can be
//! served, copied, resumed and deleted through any node. These clusters keep one copy of each image.

use std::{pin::pin, time::Duration};

use futures_util::future::join_all;
use glimpse_tests::{
    Node, Setup, Signal, assert_contains, eventually, free_address, random_bytes, wait_until,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::{
    membership::{join, member_address, named_setup},
    start_each, wait_for_leader, with_long_election_timeout,
};

const MIB: usize = 1 << 20;

pub(crate) fn with_one_copy(setup: Setup) -> Setup {
    with_long_election_timeout(setup).set("cluster.copies", 1)
}

async fn start() -> Vec<Node> {
    let setup = || {
        with_one_copy(Setup::new().add_file_store("second"))
            .set("api.show_multiple_locations", true)
            .set("workers.reaper.interval", "100ms")
            .set("workers.reaper.sweep_interval", "500ms")
            .set("workers.reaper.orphan_grace", "1s")
            .set("workers.singleton_lease", "2s")
    };
    start_each(3, setup).await
}

/// Asks `node` to copy an image into its own directory of the second store, and waits for the copy.
async fn copy_to_second(node: &Node, id: &str) {
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
    let (client, folder) = (node.client(), node.folder().to_str().unwrap());
    client.import(id, copy.clone()).await.expect(202);
    let is_requested = std::cell::Cell::new(true);
    eventually("a copy on that node", async || {
        if !is_requested.get() {
            // The import is refused until the removed copy is gone.
            is_requested.set(client.import(id, copy.clone()).await.status == 202);
            return None;
        }
        let seen = client.show(id).await.expect(200);
        if seen.field("stores") != "local,second" {
            return None;
        }
        let image = seen.json();
        let mut locations = image["locations"].as_array().unwrap().iter();
        let second = locations.find(|location| location["metadata"]["store"] == "second");
        if second.unwrap()["url"].as_str().unwrap().contains(folder) {
            return Some(());
        }
        // Any node may claim the task, and another one was faster.
        let path = format!("/v2/stores/second/{id}");
        client.delete(&path).await.expect(204);
        is_requested.set(false);
        None
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_data_is_usable_through_any_node() {
    let mut nodes = start().await;
    let data = random_bytes(3 * MIB + 17, 1);
    let id = nodes[0].client().create_queued(json!({})).await;
    nodes[0]
        .client()
        .upload(&id, data.clone())
        .await
        .expect(204);
    assert_eq!(nodes[0].stored_files().len(), 1);
    for node in &nodes[1..] {
        assert!(node.client().download(&id).await.expect(200).body == data);
        assert_eq!(node.stored_files().len(), 0);
        // The manifest was fetched from the peer, not computed from the data.
        assert!(
            !node
                .complete_log()
                .await
                .contains("computing it from the data")
        );
    }
    // The location does not reveal which node holds the data, and that record survives when a client writes back the
    // locations it has read.
    let seen = nodes[1].client().record(&id).await;
    let locations = seen["locations"].clone();
    assert!(!locations.to_string().contains("node-0"), "{locations}");
    nodes[1]
        .client()
        .replace(&id, "locations", locations)
        .await
        .expect(200);
    copy_to_second(&nodes[2], &id).await;
    nodes[1].client().remove(&id).await.expect(204);
    wait_until("no file is left", async || {
        let files = |node: &Node| node.stored_files().len() + node.files_in_store("second").len();
        nodes.iter().map(files).sum::<usize>() == 0
    })
    .await;
    // While the node that holds the data is down, only images that another node has cached can be downloaded.
    let ids = join_all(
        ["cached", "not read"]
            .map(async |text| nodes[0].client().create_active(json!({}), text).await),
    )
    .await;
    nodes[1].client().download(&ids[0]).await.expect(200);
    nodes[0].kill();
    let client = nodes[1].client();
    wait_until("another leader", async || {
        client.show(&ids[0]).await.status == 200
    })
    .await;
    assert_eq!(client.download(&ids[0]).await.expect(200).text(), "cached");
    let refused = client.download(&ids[1]).await.expect(503);
    assert!(refused.header("retry-after").is_some());
    assert_contains(&refused.text(), "is currently unreachable");
    nodes[0].restart().await;
    // The image is available immediately: the node's outage causes no backoff for the image.
    let back = nodes[1].client().download(&ids[1]).await.expect(200);
    assert_eq!(back.text(), "not read");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_sole_copies_cannot_be_removed() {
    let mut nodes = start().await;
    let id = nodes[2].client().create_active(json!({}), "data").await;
    // The removal is also refused when the command runs on the node to be removed.
    for asked in [&nodes[0], &nodes[2]] {
        let reported = format!("the data of image {id}");
        // Retry, because the node may not be able to reach its peers at first.
        wait_until("a refusal that says why", async || {
            let refused = asked.command(&["cluster", "remove", "node-2"]).await;
            assert_eq!(refused.code, Some(1));
            refused.stderr.contains(&reported)
        })
        .await;
    }
    copy_to_second(&nodes[1], &id).await;
    let lost = nodes[2]
        .client()
        .create_active(json!({}), "other data")
        .await;
    let forced = ["cluster", "remove", "node-2", "--lose-data"];
    nodes[0].command_ok(&forced).await;
    let client = nodes[0].client();
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    wait_until("that it is gone", async || {
        let reported = nodes[0].command(&["cluster", "status"]).await;
        reported.code == Some(0) && !reported.stdout.contains("node-2")
    })
    .await;
    // Kill the removed node, because its peers could still reach it for a moment.
    nodes[2].kill();
    client.download(&lost).await.expect(503);
    let doctor = nodes[0].command(&["doctor", "copies"]).await.stdout;
    assert!(doctor.contains("node node-2 was removed"), "{doctor}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_replacement_reports_images_it_loses() {
    let mut nodes = start().await;
    let id = nodes[2].client().create_active(json!({}), "data").await;
    nodes[2].kill();
    let member = member_address(&nodes[0], "node-0").await;
    let (another, _) = named_setup(Setup::new().add_file_store("second"), "node-2");
    let join = ["cluster", "join", &member, "--replace"];
    let joined = another.prepare().command(&join).await;
    assert_eq!(joined.code, Some(0), "{}", joined.stderr);
    let reported = format!("the data of image {id}");
    assert_contains(&joined.stdout, &reported);
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_data_stays_attributed_to_its_node() {
    let mut first = with_one_copy(Setup::new())
        .set("node.name", "one")
        .start()
        .await;
    let id = first.client().create_active(json!({}), "data").await;
    first.stop().await;
    let address = free_address();
    first.configure("cluster.listen", address.as_str());
    first.restart().await;
    let second = named_setup(with_one_copy(Setup::new()), "two").0;
    let second = join(second, &format!("one@{address}"), &[]).await;
    let refused = second.command(&["cluster", "remove", "one"]).await;
    assert_eq!(refused.code, Some(1));
    let reported = format!("only one has the data of image {id}");
    assert_contains(&refused.stderr, &reported);
    // Node `two` holds none of the data, so it can be removed.
    first.command_ok(&["cluster", "remove", "two"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_removal_check_ignores_copies_on_replaced_node() {
    let mut nodes = start().await;
    let id = nodes[0].client().create_active(json!({}), "data").await;
    copy_to_second(&nodes[2], &id).await;
    // Otherwise the replacement would fetch the lost copy at once.
    nodes[1]
        .command_ok(&["worker", "pause", "replicator"])
        .await;
    let member = member_address(&nodes[1], "node-1").await;
    nodes[2].kill();
    let (another, _) = named_setup(
        with_one_copy(Setup::new().add_file_store("second")),
        "node-2",
    );
    let _another = join(another, &member, &["--replace"]).await;
    // Retry: at first the check may query the dead node and be unable to tell whether it has a copy.
    wait_until("a refusal that says why", async || {
        let refused = nodes[1].command(&["cluster", "remove", "node-0"]).await;
        assert_eq!(refused.code, Some(1));
        refused.stderr.contains(&id)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumable_upload_continues_through_any_node() {
    let nodes = start().await;
    let [first, second, third] = [0, 1, 2].map(|number: usize| nodes[number].client());
    let data = random_bytes(2 * MIB, 2);
    let id = first.create_queued(json!({})).await;
    let started = first.upload_request(&id).header("upload-complete", "?0");
    let started = started.body(data.slice(..MIB)).send().await.expect(201);
    let location = started.header("location").unwrap();
    let path = location[location.find("/v2/").unwrap()..].to_owned();
    let current = format!("/v2/images/{id}/uploads/current");
    for path in [&path, &current] {
        let state = second.call("HEAD", path).send().await.expect(204);
        assert_eq!(state.header("upload-offset"), Some("1048576"));
    }
    let last = |client: &glimpse_tests::Client, offset: usize| {
        client
            .call("PATCH", &path)
            .header("content-type", "application/partial-upload")
            .header("upload-offset", &offset.to_string())
            .header("upload-complete", "?1")
    };
    last(&third, 7)
        .body(data.slice(MIB..))
        .send()
        .await
        .expect(409);
    last(&third, MIB)
        .body(data.slice(MIB..))
        .send()
        .await
        .expect(204);
    // If the response was lost, a retry through another node gets the same response.
    last(&second, 2 * MIB).send().await.expect(204);
    assert!(second.download(&id).await.expect(200).body == data);
    let state = first.record(&id).await;
    assert_eq!(state["status"], Value::from("active"));
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_deleted_image_leave_every_node() {
    let setup = || {
        with_one_copy(Setup::new())
            .set("import.staging_size", "64MiB")
            .set("workers.reaper.sweep_interval", "500ms")
    };
    let nodes = start_each(3, setup).await;
    for node in &nodes {
        let client = node.client();
        let begin = async |id: &str| {
            let request = client.upload_request(id).header("upload-complete", "?0");
            let request = request.header("upload-length", &(40 * MIB).to_string());
            request.body("first").send().await.status
        };
        let id = client.create_queued(json!({})).await;
        assert_eq!(begin(&id).await, 201);
        assert_eq!(node.staged_files().len(), 1);

        client.remove(&id).await.expect(204);
        node.wait_for_staged_count(0).await;

        // Staging has room for only one such upload.
        let next = client.create_queued(json!({})).await;
        wait_until("their reserved space is free", async || {
            begin(&next).await == 201
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_part_waits_as_long_as_its_node_is_reachable() {
    let setup = || {
        with_one_copy(Setup::new())
            .set("cluster.timeout", "2s")
            .set("limits.concurrent_uploads", 1)
    };
    let nodes = start_each(3, setup).await;
    // The node with the upload gets frozen, which must not cost the cluster its leader.
    let leader = wait_for_leader(&nodes).await;
    let holder = &nodes[(leader + 1) % 3];
    let (direct, other) = (holder.client(), nodes[leader].client());
    let id = direct.create_queued(json!({})).await;
    let begin = direct.upload_request(&id).header("upload-complete", "?0");
    begin.body(random_bytes(MIB, 1)).send().await.expect(201);
    let path = format!("/v2/images/{id}/uploads/current");

    // Both nodes are at their limit, but the part needs a permit only on the node that receives it.
    let busy = direct.create_queued(json!({})).await;
    let _busy = holder.stalled_upload(&busy, MIB).await;
    let blocker = other.create_queued(json!({})).await;
    let blocker = nodes[leader].stalled_upload(&blocker, MIB).await;
    let part = other
        .call("PATCH", &path)
        .header("content-type", "application/partial-upload")
        .header("upload-offset", &MIB.to_string())
        .header("upload-complete", "?0")
        .body(random_bytes(16 * MIB, 2));
    let mut part = pin!(part.send());
    let early = timeout(Duration::from_secs(5), &mut part).await;
    assert!(early.is_err(), "{early:?}");
    nodes[leader].wait_for_queue("upload_limit", 1).await;
    drop(blocker);
    part.await.expect(204);

    holder.signal(Signal::STOP);
    let response = other.call("HEAD", &path).send().await;
    holder.signal(Signal::CONT);
    response.expect(503);
}

//! Nodes that each have a directory of their own for a store: what lies on one of them is served, copied, resumed
//! and removed through all.

use futures_util::future::join_all;
use glimpse_tests::{Node, Setup, eventually, free_port, random_bytes};
use serde_json::{Value, json};

use crate::{
    cluster::{patient, start_each},
    membership::{join, member, named},
};

const MIB: usize = 1 << 20;

async fn start() -> Vec<Node> {
    let setup = || {
        patient(Setup::new().more_stores("second"))
            .set("api.show_multiple_locations", true)
            .set("workers.reaper.interval", "100ms")
            .set("workers.reaper.sweep_interval", "500ms")
            .set("workers.reaper.orphan_grace", "1s")
            .set("workers.duty_lease", "2s")
    };
    start_each(3, setup).await
}

/// Has a node copy an image into its part of the second store.
async fn copy_to_second(node: &Node, id: &str) {
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
    node.client().import(id, copy).await.expect(202);
    eventually("both stores", async || {
        let seen = node.client().show(id).await.expect(200);
        (seen.field("stores") == "local,second").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_on_one_node_is_served_and_copied_by_others_and_goes_when_any_deletes_it() {
    let mut nodes = start().await;
    let data = random_bytes(3 * MIB + 17, 1);
    let id = nodes[0].client().created(json!({})).await;
    nodes[0]
        .client()
        .upload(&id, data.clone())
        .await
        .expect(204);
    assert_eq!(nodes[0].stored_files().len(), 1);
    for node in &nodes[1..] {
        assert!(node.client().download(&id).await.expect(200).body == data);
        assert_eq!(node.stored_files().len(), 0);
        // Its manifest came along: nothing was computed from the data.
        assert!(!node.log().contains("computing it from the data"));
    }
    // Who holds it is nobody's business, and survives a client that writes back what it has read.
    let seen = nodes[1].client().show(&id).await.expect(200).json();
    let locations = seen["locations"].clone();
    assert!(!locations.to_string().contains("node-0"), "{locations}");
    nodes[1]
        .client()
        .replace(&id, "locations", locations)
        .await
        .expect(200);
    copy_to_second(&nodes[2], &id).await;
    nodes[1].client().remove(&id).await.expect(204);
    eventually("no file is left", async || {
        let files = |node: &Node| node.stored_files().len() + node.files_of("second").len();
        (nodes.iter().map(files).sum::<usize>() == 0).then_some(())
    })
    .await;
    // What is on a node that is away is not there, and what was read of it before is.
    let ids = join_all(
        ["cached", "not read"].map(async |text| nodes[0].client().active(json!({}), text).await),
    )
    .await;
    nodes[1].client().download(&ids[0]).await.expect(200);
    nodes[0].kill();
    let client = nodes[1].client();
    eventually("another leader", async || {
        (client.show(&ids[0]).await.status == 200).then_some(())
    })
    .await;
    assert_eq!(client.download(&ids[0]).await.expect(200).text(), "cached");
    let refused = client.download(&ids[1]).await.expect(503);
    assert!(refused.header("retry-after").is_some());
    assert!(
        refused.text().contains("cannot be reached now"),
        "{}",
        refused.text()
    );
    nodes[0].restart().await;
    // At once: that it was away is not held against the image.
    let back = nodes[1].client().download(&ids[1]).await.expect(200);
    assert_eq!(back.text(), "not read");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_not_removed_while_only_it_has_the_data_of_images() {
    let mut nodes = start().await;
    let id = nodes[2].client().active(json!({}), "data").await;
    // Also where that node itself is asked.
    for asked in [&nodes[0], &nodes[2]] {
        let told = format!("the data of image {id}");
        // At first it may not reach the others.
        eventually("a refusal that says why", async || {
            let refused = asked.command(&["cluster", "remove", "node-2"]).await;
            assert_eq!(refused.code, Some(1));
            refused.stderr.contains(&told).then_some(())
        })
        .await;
    }
    copy_to_second(&nodes[1], &id).await;
    let lost = nodes[2].client().active(json!({}), "other data").await;
    let forced = ["cluster", "remove", "node-2", "--lose-data"];
    let removed = nodes[0].command(&forced).await;
    assert_eq!(removed.code, Some(0), "{}", removed.stderr);
    let client = nodes[0].client();
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    eventually("that it is gone", async || {
        let told = nodes[0].command(&["cluster", "status"]).await;
        (told.code == Some(0) && !told.stdout.contains("node-2")).then_some(())
    })
    .await;
    // For a moment others may still reach it.
    nodes[2].kill();
    client.download(&lost).await.expect(503);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_replaces_a_node_is_told_what_only_that_one_had() {
    let mut nodes = start().await;
    let id = nodes[2].client().active(json!({}), "data").await;
    nodes[2].kill();
    let member = member(&nodes[0], "node-0").await;
    let (another, _) = named(Setup::new().more_stores("second"), "node-2");
    let join = ["cluster", "join", &member, "--replace"];
    let joined = another.prepare().command(&join).await;
    assert_eq!(joined.code, Some(0), "{}", joined.stderr);
    let told = format!("the data of image {id}");
    assert!(joined.stdout.contains(&told), "{}", joined.stdout);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_has_from_the_time_when_it_was_alone_counts_as_its_own() {
    let mut first = patient(Setup::new()).set("node.name", "one").start().await;
    let id = first.client().active(json!({}), "data").await;
    first.stop().await;
    let address = format!("127.0.0.1:{}", free_port());
    first.configure("cluster.listen", address.as_str());
    first.restart().await;
    let second = named(patient(Setup::new()), "two").0;
    let second = join(second, &format!("one@{address}"), &[]).await;
    let refused = second.command(&["cluster", "remove", "one"]).await;
    assert_eq!(refused.code, Some(1));
    let told = format!("only one has the data of image {id}");
    assert!(refused.stderr.contains(&told), "{}", refused.stderr);
    // The other one has nothing of it.
    let removed = first.command(&["cluster", "remove", "two"]).await;
    assert_eq!(removed.code, Some(0), "{}", removed.stderr);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_replaced_node_had_does_not_count_as_a_copy() {
    let mut nodes = start().await;
    let id = nodes[0].client().active(json!({}), "data").await;
    copy_to_second(&nodes[2], &id).await;
    let member = member(&nodes[1], "node-1").await;
    nodes[2].kill();
    let (another, _) = named(patient(Setup::new().more_stores("second")), "node-2");
    let _another = join(another, &member, &["--replace"]).await;
    // At first the one that is gone may be asked, and whether that has it is not known.
    eventually("a refusal that says why", async || {
        let refused = nodes[1].command(&["cluster", "remove", "node-0"]).await;
        assert_eq!(refused.code, Some(1));
        refused.stderr.contains(&id).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_in_parts_goes_on_through_any_node() {
    let nodes = start().await;
    let [first, second, third] = [0, 1, 2].map(|number: usize| nodes[number].client());
    let data = random_bytes(2 * MIB, 2);
    let id = first.created(json!({})).await;
    let begun = first.file(&id).header("upload-complete", "?0");
    let begun = begun.body(data.slice(..MIB)).send().await.expect(201);
    let location = begun.header("location").unwrap();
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
    // The answer was lost, and is given again by another one.
    last(&second, 2 * MIB).send().await.expect(204);
    assert!(second.download(&id).await.expect(200).body == data);
    let state = first.show(&id).await.expect(200).json();
    assert_eq!(state["status"], Value::from("active"));
}

//! Tests for the `site-replicator` worker: `[[sites]]`, and the `[[placement]]` rules that refer to them.

use glimpse_tests::{
    Client, Fault, FaultProxy, Node, Setup, assert_contains, eventually, free_port, random_bytes,
    sites::{MixedImages, WORKER, comparable_image, replicate, to_site, wait_for_backlog},
    wait_until,
};
use serde_json::{Value, json};

fn replicated_properties() -> Value {
    json!({"os_distro": "debian"})
}

async fn wait_for_show_status(site: &Client, id: &str, status: u16) {
    wait_until("an image to come or go", async || {
        site.show(id).await.status == status
    })
    .await;
}

#[tokio::test]
async fn replicated_images_keep_following_source_changes() {
    let remote = Node::start().await;
    let node = to_site(Setup::new(), &remote.url(), ", unchecked_signatures = true")
        .start()
        .await;
    let here = node.client();
    let there = remote.client();
    let mut images = MixedImages::create(&here, 10).await;
    let (queued, _) = images.0.remove(3);
    let unwanted = here.create_active(json!({}), "stays").await;
    wait_for_backlog(&node, 0).await;
    images.assert_replicated(&here, &there).await;
    for id in [&queued, &unwanted] {
        there.show(id).await.expect(404);
    }

    let id = |number: usize| &images.0[number].0;
    here.replace(id(0), "os_distro", json!("other"))
        .await
        .expect(200);
    here.replace(id(0), "visibility", json!("private"))
        .await
        .expect(200);
    here.set_member_status(id(1), "pending", "accepted")
        .await
        .expect(200);
    wait_for_backlog(&node, 0).await;
    images.assert_replicated(&here, &there).await;

    there
        .replace(id(2), "name", json!("meddled"))
        .await
        .expect(200);
    assert_eq!(node.command(&["worker", "run", WORKER]).await.code, Some(0));
    wait_for_backlog(&node, 0).await;
    assert_eq!(
        comparable_image(&there, id(2)).await,
        comparable_image(&here, id(2)).await
    );
}

#[tokio::test]
async fn site_delete_removes_only_replicated_images() {
    let remote = Node::start().await;
    let proxy = FaultProxy::start(remote.address(), Fault::Cut, 0, 0).await;
    let setup = to_site(Setup::new(), &proxy.url(), "").set("workers.quarantine_after", 1);
    let mut node = setup.start().await;
    let here = node.client();
    let there = remote.client();
    let put = here
        .create_active(json!({"os_distro": "debian", "protected": true}), "put")
        .await;
    let theirs = there.create_active(json!({"name": "theirs"}), "same").await;
    let other = there.create_active(json!({}), "other").await;
    for id in [&theirs, &other] {
        here.create_active(json!({"id": id, "os_distro": "debian"}), "same")
            .await;
    }
    let findings = wait_for_backlog(&node, 1).await["findings"].to_string();
    assert!(
        findings.contains(&other) && findings.contains("different data"),
        "{findings}"
    );
    assert_eq!(there.show(&theirs).await.field("name"), "theirs");

    proxy.fail_after(Fault::Cut, 0);
    here.replace(&put, "protected", json!(false))
        .await
        .expect(200);
    for id in [&put, &theirs, &other] {
        here.remove(id).await.expect(204);
    }
    let reported = node.command(&["doctor"]).await.stdout;
    assert!(
        reported.contains("site far") && reported.contains(&format!("image {put} at site far")),
        "{reported}"
    );
    node.kill();
    node.restart().await;
    node.wait_for_worker(WORKER, |status| status["failures"].as_u64() > Some(0))
        .await;
    there.show(&put).await.expect(200);

    proxy.end_outage();
    wait_for_backlog(&node, 0).await;
    for (id, status) in [(&put, 404), (&theirs, 200), (&other, 200)] {
        there.show(id).await.expect(status);
    }
}

#[tokio::test]
async fn deletion_of_deactivated_image_reaches_a_site_with_retention() {
    let retaining = Setup::new().set("workers.reaper.keep_deleted", "1h");
    let remote = retaining.start().await;
    let node = to_site(Setup::new(), &remote.url(), "").start().await;
    let here = node.client();
    let there = remote.client();
    let record = json!({"os_distro": "debian", "visibility": "public"});
    let id = here.create_active(record, "data").await;
    here.post_action(&id, "deactivate").await.expect(204);
    wait_for_backlog(&node, 0).await;
    assert_eq!(there.show(&id).await.field("status"), "deactivated");

    here.remove(&id).await.expect(204);

    wait_for_show_status(&there, &id, 404).await;
    there.post_action(&id, "restore").await.expect(204);
    assert_eq!(there.show(&id).await.field("visibility"), "private");
}

#[tokio::test]
async fn deletion_replicates_despite_interrupted_upload_to_site() {
    const MIB: usize = 1 << 20;
    let remote = Node::start().await;
    let proxy = FaultProxy::start(remote.address(), Fault::Cut, 2 * MIB as u64, usize::MAX).await;
    let setup = to_site(Setup::new(), &proxy.url(), "");
    let setup = setup.set("workers.site_replicator.resumable_size", "1MiB");
    let node = setup.start().await;
    let here = node.client();
    let there = remote.client();
    let data = random_bytes(3 * MIB, 1);
    let id = here
        .create_active(replicated_properties(), data.clone())
        .await;
    wait_for_backlog(&node, 0).await;
    assert!(there.download(&id).await.body == data);

    proxy.fail_after(Fault::Cut, MIB as u64);
    let id = here
        .create_active(replicated_properties(), random_bytes(3 * MIB, 2))
        .await;
    node.wait_for_worker(WORKER, |status| status["failures"].as_u64() > Some(0))
        .await;
    assert_eq!(there.show(&id).await.field("status"), "saving");
    here.remove(&id).await.expect(204);
    proxy.end_outage();
    wait_for_show_status(&there, &id, 404).await;
}

#[tokio::test]
async fn empty_registry_keeps_remote_replicas_until_explicit_delete() {
    let remote = Node::start().await;
    let first = to_site(Setup::new(), &remote.url(), "").start().await;
    let id = first
        .client()
        .create_active(replicated_properties(), "data")
        .await;
    wait_for_backlog(&first, 0).await;
    drop(first);

    let node = to_site(Setup::new(), &remote.url(), ", adopt = true")
        .start()
        .await;
    wait_for_backlog(&node, 0).await;
    replicate(&["livecopy", &remote.url(), &node.url()], 0).await;
    wait_for_backlog(&node, 0).await;
    node.client().remove(&id).await.expect(204);
    wait_for_show_status(&remote.client(), &id, 404).await;
}

#[tokio::test]
async fn site_replication_dry_run_sends_nothing() {
    let remote = Node::start().await;
    let node = to_site(Setup::new(), &remote.url(), "").start().await;
    let set = async |what| {
        assert_eq!(
            node.command(&["worker", "set", WORKER, what]).await.code,
            Some(0)
        )
    };
    set("dry_run=true").await;
    let id = node
        .client()
        .create_active(replicated_properties(), "data")
        .await;
    assert_eq!(
        wait_for_backlog(&node, 1).await["findings"][0]["remedy"],
        "it will be copied"
    );
    remote.client().show(&id).await.expect(404);
    set("dry_run=").await;
    wait_for_show_status(&remote.client(), &id, 200).await;
}

#[tokio::test]
async fn site_replication_fails_over_between_nodes() {
    let remote = Node::start().await;
    let ports = [free_port(), free_port(), free_port()];
    let member = |number| {
        let setup = to_site(
            crate::cluster::with_long_election_timeout(Setup::new()).member(&ports, number),
            &remote.url(),
            "",
        );
        setup.set("workers.singleton_lease", "3s").start()
    };
    let mut nodes: [Node; 3] = tokio::join!(member(0), member(1), member(2)).into();
    let data = random_bytes(100_000, 1);
    let id = nodes[0]
        .client()
        .create_active(replicated_properties(), data.clone())
        .await;
    wait_for_show_status(&remote.client(), &id, 200).await;
    remote.client().wait_for_status(&id, "active").await;
    assert!(remote.client().download(&id).await.body == data);

    let acting = eventually("one node to act", async || {
        let mut acting = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            let status = node.wait_for_worker(WORKER, |_| true).await;
            acting.extend((status["report"]["details"]["acts"] == true).then_some(number));
        }
        if acting.len() == 1 {
            acting.pop()
        } else {
            None
        }
    })
    .await;
    nodes[acting].kill();
    let survivor = nodes[(acting + 1) % 3].client();
    wait_until("a delete", async || {
        matches!(survivor.remove(&id).await.status, 204 | 404)
    })
    .await;
    wait_for_show_status(&remote.client(), &id, 404).await;
}

#[tokio::test]
async fn invalid_site_settings_are_rejected() {
    for (url, more, reported) in [
        ("far.example.org", "", "sites[0].endpoint"),
        (
            "http://far",
            ", credentials = 'none.yaml'",
            "sites[0].credentials",
        ),
        ("http://far", ", pasword = 'x'", "pasword"),
        (
            "http://far",
            "}, {name = 'far', endpoint = 'http://too'",
            "sites[1].name",
        ),
    ] {
        let refusal = to_site(Setup::new(), url, more)
            .start_expecting_failure()
            .await;
        assert_contains(&refusal.output, reported);
    }
    let without = to_site(Setup::new(), "http://far", "").set("sites", Vec::<String>::new());
    assert!(
        without
            .start_expecting_failure()
            .await
            .output
            .contains("placement[0].sites")
    );
}

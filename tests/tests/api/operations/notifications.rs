//! Tests for the delivery of notifications, with webhooks as the destinations. Stage `notifications` tests RabbitMQ.

mod broker;
mod configuration;
mod receiver;
mod restore;
mod transfers;

use glimpse_tests::{Database, Node, Persona, Setup, assert_contains, eventually, wait_until};
use serde_json::json;
use toml::Table;

use self::receiver::{Receiver, Reply};
use crate::cluster;

const ACCEPT: Reply = Reply::Status(204);
const REFUSE: Reply = Reply::Status(503);

/// Adds webhooks on loopback, with quick retries and short leases.
fn with_webhooks(setup: Setup, webhooks: Vec<Table>) -> Setup {
    setup
        .set("notifications.webhooks", webhooks)
        .set("notifications.uri_filter.allowed_hosts", vec!["127.0.0.1"])
        .set("notifications.uri_filter.allowed_ports", Vec::<i64>::new())
        .set("notifications.max_backoff", "100ms")
        .set("workers.first_backoff", "50ms")
        .set("workers.singleton_lease", "2s")
}

fn setup(receiver: &Receiver) -> Setup {
    with_webhooks(Setup::new(), vec![receiver.webhook("billing")])
}

async fn create(node: &Node, name: &str) -> String {
    node.client().create_queued(json!({"name": name})).await
}

async fn wait_for_backlog(node: &Node, events: f64) {
    node.wait_for_metric("notifications_backlog", |value| value == events)
        .await;
}

#[tokio::test]
async fn events_arrive_in_order_with_signature() {
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver)
        .set("notifications.publisher_id", "image.test")
        .start()
        .await;
    let client = node.client();
    let id = create(&node, "0").await;
    let mut expected = vec!["image.create 0".to_owned()];
    for number in 1..=20 {
        client
            .replace(&id, "name", json!(number.to_string()))
            .await
            .expect(200);
        expected.push(format!("image.update {number}"));
    }
    client.remove(&id).await.expect(204);
    expected.push("image.delete 20".to_owned());
    assert_eq!(receiver.wait_for_events(22).await, expected);
    for request in receiver.requests() {
        let message = request.message();
        assert!(request.is_signed(), "{request:?}");
        assert_eq!(request.headers["content-type"], "application/json");
        assert_eq!(message["message_id"], request.headers["webhook-id"]);
        assert_eq!(message["publisher_id"], "image.test");
        assert_eq!(message["priority"], "INFO");
        assert_eq!(message["payload"]["id"], id);
    }
    wait_for_backlog(&node, 0.0).await;
    let sent = node.metric_with_labels("notifications_sent_total", &["billing"]);
    assert_eq!(sent.await, 22.0);
    assert_eq!(
        node.command(&["doctor", "notifications"]).await.code,
        Some(0)
    );
}

#[tokio::test]
async fn slow_event_delays_only_its_image_and_survives_kill() {
    let receiver = Receiver::start(REFUSE).await;
    let setup = setup(&receiver).set("notifications.timeout", "1h");
    let mut node = setup.start().await;
    create(&node, "first").await;
    let slow = create(&node, "slow-image").await;
    let client = node.client();
    client
        .replace(&slow, "name", json!("renamed"))
        .await
        .expect(200);
    create(&node, "other").await;

    // The restart makes sure that no batch with only some of the events is under way.
    node.kill();
    receiver.set_reply(Reply::NothingTo("slow-image"));
    node.restart().await;
    let arrived = receiver.wait_for_events(2).await;
    assert_eq!(arrived, ["image.create first", "image.create other"]);

    node.kill();
    receiver.set_reply(ACCEPT);
    node.restart().await;
    let arrived = receiver.wait_for_events(4).await;
    assert_eq!(
        arrived[2..],
        ["image.create slow-image", "image.update renamed"]
    );
    wait_for_backlog(&node, 0.0).await;
}

#[tokio::test]
async fn oversized_webhook_event_is_dropped() {
    let receiver = Receiver::start(Reply::Status(413)).await;
    let node = setup(&receiver).start().await;
    node.client()
        .create_queued(json!({"name": "large", "notes": "x".repeat(20_000)}))
        .await;
    node.wait_for_metric("notifications_oversized_total", |events| events > 0.0)
        .await;
    receiver.set_reply(ACCEPT);
    create(&node, "small").await;
    assert_eq!(receiver.wait_for_events(1).await, ["image.create small"]);
    wait_for_backlog(&node, 0.0).await;
    assert_eq!(node.metric("notifications_oversized_total").await, 1.0);
    assert_eq!(node.metric("notifications_sent_total").await, 1.0);
    node.wait_for_log("exceeds the destination's size limit")
        .await;
}

#[tokio::test]
async fn retried_event_keeps_id_across_kill() {
    let database = Database::sqlite().migrated();
    for on_database in [false, true] {
        let receiver = Receiver::start(REFUSE).await;
        let mut node = if on_database {
            setup(&receiver).with_database(&database).start().await
        } else {
            setup(&receiver).start().await
        };
        create(&node, "a").await;
        receiver.wait_for_requests(2).await;
        assert!(node.metric("notifications_failures_total").await >= 1.0);
        create(&node, "b").await;
        node.kill();
        receiver.set_reply(ACCEPT);
        node.restart().await;
        assert_eq!(
            receiver.wait_for_events(2).await,
            ["image.create a", "image.create b"]
        );
        let mut bodies =
            Vec::from_iter(receiver.requests().into_iter().map(|request| request.body));
        bodies.dedup();
        assert_eq!(bodies.len(), 2, "{bodies:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_survive_publisher_or_leader_kill() {
    let receiver = Receiver::start(REFUSE).await;
    let shared = tempfile::tempdir().unwrap();
    let member = || {
        with_webhooks(
            cluster::setup(shared.path()),
            vec![receiver.webhook("billing")],
        )
    };
    let mut nodes = cluster::start_each(3, member).await;
    let mut expected = Vec::new();
    for kills_leader in [false, true] {
        receiver.set_reply(REFUSE);
        for node in &nodes {
            let name = expected.len().to_string();
            create(node, &name).await;
            expected.push(format!("image.create {name}"));
        }
        let victim = if kills_leader {
            cluster::wait_for_leader(&nodes).await
        } else {
            wait_for_publisher(&nodes).await
        };
        nodes[victim].kill();
        receiver.set_reply(ACCEPT);
        assert_eq!(
            receiver.wait_for_sorted_events(expected.len()).await,
            expected
        );
        nodes[victim].restart().await;
    }
}

/// Waits until exactly one node holds the notifier's lease, and returns its index.
async fn wait_for_publisher(nodes: &[Node]) -> usize {
    eventually("one publisher", async || {
        let mut found = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            let status = node.wait_for_worker("notifier", |_| true).await;
            if status["report"]["details"]["publishing"] == true {
                found.push(index);
            }
        }
        (found.len() == 1).then(|| found[0])
    })
    .await
}

#[tokio::test]
async fn hung_webhook_blocks_neither_other_webhooks_nor_shutdown() {
    let hung = Receiver::start(Reply::Nothing).await;
    let healthy = Receiver::start(ACCEPT).await;
    let webhooks = vec![hung.webhook("hung"), healthy.webhook("healthy")];
    let setup = with_webhooks(Setup::new(), webhooks).set("notifications.timeout", "1h");
    let mut node = setup.start().await;
    create(&node, "first").await;
    hung.wait_for_requests(1).await;
    for _ in 0..20 {
        create(&node, "later").await;
    }
    healthy.wait_for_events(21).await;
    assert_eq!(hung.requests().len(), 1);
    let backlog = node.metric_with_labels("notifications_backlog", &["hung"]);
    assert_eq!(backlog.await, 21.0);
    assert!(node.stop().await.success());
}

#[tokio::test]
async fn webhook_delivery_survives_timeout_redirect_and_endless_body() {
    let receiver = Receiver::start(Reply::Nothing).await;
    let mut node = setup(&receiver)
        .set("notifications.timeout", "200ms")
        .start()
        .await;
    create(&node, "a").await;
    receiver.wait_for_requests(2).await;
    receiver.set_reply(Reply::Status(307));
    // The second request shows what the node has done after the redirect.
    receiver
        .wait_for_requests(receiver.requests().len() + 2)
        .await;
    assert_eq!(node.metric("notifications_backlog").await, 1.0);
    node.kill();
    node.configure("notifications.timeout", "1h");
    receiver.set_reply(Reply::EndlessBody);
    node.restart().await;
    wait_for_backlog(&node, 0.0).await;
    assert!(
        receiver
            .requests()
            .iter()
            .all(|request| request.path.starts_with("/hook"))
    );
}

#[tokio::test]
async fn full_backlog_drops_oldest_events() {
    let receiver = Receiver::start(REFUSE).await;
    let setup = setup(&receiver).set("notifications.max_backlog", 3);
    let node = setup.set("notifications.timeout", "1s").start().await;
    create(&node, "0").await;
    receiver.wait_for_requests(1).await;
    for number in 1..8 {
        create(&node, &number.to_string()).await;
    }
    assert_eq!(node.metric("notifications_backlog").await, 3.0);
    assert_eq!(node.metric("notifications_dropped_total").await, 5.0);
    node.wait_for_log("notifications were dropped").await;
    node.wait_for_output(&["status"], "destination billing is behind: 3 events wait")
        .await;
    assert!(node.metric("notifications_backlog_age_seconds").await >= 1.0);
    let doctor = node.command(&["doctor", "notifications"]).await;
    doctor.assert_stdout(1, "5 were dropped");

    receiver.set_reply(ACCEPT);
    let newest = ["image.create 5", "image.create 6", "image.create 7"];
    assert_eq!(receiver.wait_for_sorted_events(3).await, newest);
    wait_for_backlog(&node, 0.0).await;
    let log = node.complete_log().await;
    assert!(!log.contains("hunter2"), "{log}");
}

#[tokio::test]
async fn filtered_events_are_not_delivered() {
    let all = Receiver::start(ACCEPT).await;
    let deletes = Receiver::start(ACCEPT).await;
    let mut selective = deletes.webhook("deletes");
    selective.insert("events".to_owned(), vec!["image.delete", "task"].into());
    let setup = with_webhooks(Setup::new(), vec![all.webhook("all"), selective]);
    let node = setup
        .set("notifications.disabled", vec!["image.update"])
        .start()
        .await;
    let client = node.client();
    let id = create(&node, "a").await;
    client.replace(&id, "name", json!("b")).await.expect(200);
    client.remove(&id).await.expect(204);
    assert_eq!(
        all.wait_for_events(2).await,
        ["image.create a", "image.delete b"]
    );
    assert_eq!(deletes.wait_for_events(1).await, ["image.delete b"]);
    wait_for_backlog(&node, 0.0).await;
}

#[tokio::test]
async fn loopback_webhook_requires_allow_list() {
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver)
        .set(
            "notifications.uri_filter.allowed_hosts",
            Vec::<String>::new(),
        )
        .set("import.uri_filter.allowed_hosts", vec!["127.0.0.1"])
        .start()
        .await;
    create(&node, "a").await;
    node.wait_for_log("notifications to billing: not allowed")
        .await;
    for args in [&["doctor", "notifications"][..], &["check"]] {
        let printed = node.command(args).await.stdout;
        assert!(
            printed.contains("[notifications.uri_filter] rejects"),
            "{printed}"
        );
    }
    assert!(receiver.requests().is_empty());
}

#[tokio::test]
async fn nothing_is_recorded_while_notifications_are_off() {
    let receiver = Receiver::start(REFUSE).await;
    let mut node = with_webhooks(Setup::new(), Vec::new()).start().await;
    create(&node, "before").await;
    node.admin().get("/workers/notifier").await.expect(404);
    let metrics = node.admin().get("/metrics").await.text();
    assert!(
        !metrics
            .lines()
            .any(|line| line.starts_with("notifications_"))
    );

    let restart_with = async |node: &mut Node, webhooks: Vec<Table>| {
        node.stop().await;
        node.configure("notifications.webhooks", webhooks);
        node.restart().await;
    };
    restart_with(&mut node, vec![receiver.webhook("billing")]).await;
    create(&node, "discarded").await;
    let first = receiver.wait_for_requests(1).await[0].message();
    assert_eq!(first["payload"]["name"], "discarded");

    node.configure("notifications.discard", vec!["billing"]);
    restart_with(&mut node, Vec::new()).await;
    node.wait_for_log("recording has stopped").await;
    create(&node, "while off").await;

    receiver.set_reply(ACCEPT);
    restart_with(&mut node, vec![receiver.webhook("billing")]).await;
    create(&node, "after").await;
    assert_eq!(receiver.wait_for_events(1).await, ["image.create after"]);
}

#[tokio::test]
async fn waiting_events_survive_a_start_without_their_destination() {
    for other_name in [None, Some("invoices")] {
        let receiver = Receiver::start(REFUSE).await;
        let other = Receiver::start(REFUSE).await;
        let mut node = setup(&receiver).start().await;
        create(&node, "before").await;

        node.stop().await;
        let others = Vec::from_iter(other_name.map(|name| other.webhook(name)));
        node.configure("notifications.webhooks", others);
        node.configure("notifications.timeout", "1ms");
        node.restart().await;
        node.wait_for_log("keeping the events of a destination")
            .await;
        create(&node, "meanwhile").await;
        let doctor = node.command(&["doctor", "notifications"]).await;
        assert_contains(&doctor.stdout, "notifications.discard");

        node.stop().await;
        receiver.set_reply(ACCEPT);
        node.configure("notifications.webhooks", vec![receiver.webhook("billing")]);
        node.configure("notifications.timeout", "10s");
        node.restart().await;
        assert_eq!(
            receiver.wait_for_events(2).await,
            ["image.create before", "image.create meanwhile"]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_records_events_while_any_node_notifies() {
    let receiver = Receiver::start(ACCEPT).await;
    let shared = tempfile::tempdir().unwrap();
    let member = || {
        with_webhooks(
            cluster::setup(shared.path()),
            vec![receiver.webhook("billing")],
        )
    };
    let mut nodes = cluster::start_each(3, member).await;
    for (index, node) in nodes.iter_mut().enumerate() {
        wait_for_backlog(node, 0.0).await;
        node.stop().await;
        node.configure("notifications.webhooks", Vec::<Table>::new());
        node.restart().await;
        if index < 2 {
            create(node, "through a node without webhooks").await;
            receiver.wait_for_events(index + 1).await;
        }
    }
    wait_until("the end of the recording", async || {
        let mut logs = nodes.iter().map(Node::log);
        logs.any(|log| log.contains("recording has stopped"))
    })
    .await;
}

#[tokio::test]
async fn events_without_subscriber_stay_out_of_backlog() {
    let receiver = Receiver::start(REFUSE).await;
    let mut webhook = receiver.webhook("billing");
    webhook.insert("events".into(), vec!["image.create"].into());
    let setup = with_webhooks(Setup::new(), vec![webhook]);
    let node = setup.set("notifications.max_backlog", 3).start().await;
    let id = create(&node, "wanted").await;
    for number in 0..10 {
        node.client()
            .tag(&id, &number.to_string())
            .await
            .expect(204);
    }
    assert_eq!(node.metric("notifications_backlog").await, 1.0);
    receiver.set_reply(ACCEPT);
    assert_eq!(receiver.wait_for_events(1).await, ["image.create wanted"]);
}

#[tokio::test]
async fn one_project_cannot_exhaust_event_backlog() {
    let receiver = Receiver::start(REFUSE).await;
    let setup = with_webhooks(Setup::trusted(), vec![receiver.webhook("billing")]);
    let node = setup.set("notifications.max_backlog", 20).start().await;
    let greedy = node.client_of(&Persona::member("greedy"));
    let others =
        [Persona::member("modest"), Persona::admin()].map(|persona| node.client_of(&persona));
    others[0].create_queued(json!({"name": "before"})).await;
    let id = greedy.create_queued(json!({"name": "flood"})).await;
    let mut statuses = Vec::new();
    for number in 0..30 {
        statuses.push(greedy.tag(&id, &number.to_string()).await.status);
    }
    assert_eq!(statuses, [[204; 9].as_slice(), &[503; 21]].concat());
    for other in &others {
        other.create_queued(json!({"name": "after"})).await;
    }
    greedy.remove(&id).await.expect(204);
    assert_eq!(node.metric("notifications_dropped_total").await, 0.0);
    receiver.set_reply(ACCEPT);
    assert_eq!(receiver.wait_for_events(14).await[0], "image.create before");
    wait_for_backlog(&node, 0.0).await;
    greedy.create_queued(json!({})).await;
}

#[tokio::test]
async fn project_over_its_backlog_share_can_take_access_away() {
    let receiver = Receiver::start(REFUSE).await;
    let setup = with_webhooks(Setup::trusted(), vec![receiver.webhook("billing")]);
    let node = setup.set("notifications.max_backlog", 40).start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let id = owner
        .create_active(json!({"protected": true}), "data")
        .await;
    owner.share(&id, "guest").await.expect(200);
    wait_until("the share is used up", async || {
        owner.create(json!({})).await.status == 503
    })
    .await;

    let renames_too = json!([
        {"op": "replace", "path": "/visibility", "value": "private"},
        {"op": "replace", "path": "/name", "value": "other"},
    ]);
    owner.patch(&id, renames_too).await.expect(503);
    owner
        .delete(&format!("/v2/images/{id}/members/guest"))
        .await
        .expect(204);
    for _ in ["first", "repeated"] {
        owner.post_action(&id, "deactivate").await.expect(204);
        owner
            .replace(&id, "visibility", json!("private"))
            .await
            .expect(200);
    }
    assert_eq!(owner.show(&id).await.field("visibility"), "private");

    owner.post_action(&id, "reactivate").await.expect(503);
    owner
        .replace(&id, "visibility", json!("shared"))
        .await
        .expect(503);
    owner
        .replace(&id, "protected", json!(false))
        .await
        .expect(200);
    owner.remove(&id).await.expect(204);
}

#[tokio::test]
async fn one_project_cannot_exhaust_download_event_backlog() {
    let receiver = Receiver::start(REFUSE).await;
    let mut webhook = receiver.webhook("billing");
    webhook.insert("events".into(), vec!["image.send"].into());
    let setup = with_webhooks(Setup::trusted(), vec![webhook]);
    let node = setup.set("notifications.max_backlog", 8).start().await;
    let admin = node.client_of(&Persona::admin());
    let id = admin
        .create_active(json!({"visibility": "public"}), "data")
        .await;
    let projects = ["modest"]
        .into_iter()
        .chain(["greedy"; 10])
        .chain(["modest"]);
    for (number, project) in projects.enumerate() {
        node.client_of(&Persona::member(project))
            .download(&id)
            .await
            .expect(200);
        wait_until("the event is stored or dropped", async || {
            let counted = node.metric("notifications_backlog").await
                + node.metric("notifications_dropped_total").await;
            counted == number as f64 + 1.0
        })
        .await;
    }
    receiver.set_reply(ACCEPT);
    wait_for_backlog(&node, 0.0).await;
    let mut messages: Vec<_> = receiver
        .requests()
        .iter()
        .map(|request| request.message())
        .collect();
    messages.dedup();
    messages.retain(|message| message["payload"]["receiver_tenant_id"] == "modest");
    assert_eq!(messages.len(), 2);
}

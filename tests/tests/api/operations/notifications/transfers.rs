//! Tests the events of uploads and downloads, which include those that no change of the registry accompanies.

use glimpse_tests::{Origin, glimpse};
use serde_json::{Value, json};

use super::{ACCEPT, REFUSE, receiver::Receiver, setup, wait_for_backlog};
use crate::storage::http_store::with_http_store;

/// Waits for `count` events. Returns them as `PRIORITY type`, and their payloads.
async fn wait_for_event_summaries(receiver: &Receiver, count: usize) -> (Vec<String>, Vec<Value>) {
    receiver.wait_for_events(count).await;
    let mut messages = Vec::from_iter(receiver.requests().iter().map(|request| request.message()));
    messages.dedup();
    let describe = |message: &Value| {
        let text = |field: &str| message[field].as_str().unwrap().to_owned();
        let kind = format!("{} {}", text("priority"), text("event_type"));
        (kind, message["payload"].clone())
    };
    messages.iter().map(describe).unzip()
}

#[tokio::test]
async fn download_events_precede_delete_event() {
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver).start().await;
    let client = node.client();
    let id = client.create_active(json!({}), vec![7_u8; 100]).await;
    let path = format!("/v2/images/{id}/file");
    client.call("HEAD", &path).send().await.expect(200);
    client.download(&id).await.expect(200);
    let range = client.call("GET", &path).header("range", "bytes=10-19");
    range.send().await.expect(206);
    client.remove(&id).await.expect(204);

    let (kinds, payloads) = wait_for_event_summaries(&receiver, 9).await;
    let actions = "create update prepare upload activate update send send delete".split(' ');
    let expected = Vec::from_iter(actions.map(|action| format!("INFO image.{action}")));
    assert_eq!(kinds, expected);
    assert_eq!(payloads[6]["image_id"], id);
    assert_eq!(payloads[6]["owner_id"], payloads[0]["owner"]);
    assert_eq!(payloads[6]["bytes_sent"], 100);
    assert_eq!(payloads[7]["bytes_sent"], 10);
    assert!(!json!(payloads).to_string().contains("file://"));
}

#[tokio::test]
async fn issued_temp_url_is_reported_without_its_signature() {
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver)
        .set_store_key("temp_url_enabled", true)
        .start()
        .await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let issued = client
        .get_json(&format!("/v2/stores/local/{id}/tempurl"))
        .await;

    let (kinds, payloads) = wait_for_event_summaries(&receiver, 7).await;
    assert_eq!(kinds[6], "INFO image.temp_url");
    for name in ["image_id", "store_id", "expires_at"] {
        assert_eq!(payloads[6][name], issued[name], "{name}");
    }
    assert_eq!(payloads[6]["receiver_tenant_id"], payloads[0]["owner"]);
    assert!(!payloads[6].to_string().contains("temp_url_sig"));
}

#[tokio::test]
async fn upload_error_event_precedes_requeue_event() {
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver).start().await;
    let client = node.client();
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
    client.upload(&id, vec![7_u8; 4096]).await.expect(415);

    let (kinds, payloads) = wait_for_event_summaries(&receiver, 5).await;
    assert_eq!(
        kinds[2..],
        [
            "INFO image.prepare",
            "ERROR image.upload",
            "INFO image.update"
        ]
    );
    assert!(payloads[3].as_str().unwrap().contains(&id));
    assert_eq!(payloads[4]["status"], "queued");
}

#[tokio::test]
async fn abandoned_download_emits_error_event() {
    // Far more than the socket buffers hold.
    const SIZE: usize = 48 << 20;
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver).start().await;
    let client = node.client();
    let id = client.create_active(json!({}), vec![7_u8; SIZE]).await;
    let path = format!("/v2/images/{id}/file");
    let mut response = client.call("GET", &path).open().await;
    assert!(response.chunk().await.unwrap().is_some());
    drop(response);

    let (kinds, payloads) = wait_for_event_summaries(&receiver, 7).await;
    assert_eq!(kinds[6], "ERROR image.send");
    let sent = payloads[6]["bytes_sent"].as_u64().unwrap();
    assert!((1..SIZE as u64).contains(&sent), "{sent}");
}

#[tokio::test]
async fn download_events_never_displace_change_events() {
    let receiver = Receiver::start(REFUSE).await;
    let setup = setup(&receiver).set("notifications.max_backlog", 7);
    let node = setup.start().await;
    let client = node.client();
    let id = client.create_active(json!({}), vec![7_u8; 100]).await;
    let path = format!("/v2/images/{id}/file");
    for last in 0..20 {
        let range = format!("bytes=0-{last}");
        let request = client.call("GET", &path).header("range", &range);
        request.send().await.expect(206);
    }
    client.remove(&id).await.expect(204);
    assert_eq!(node.metric("notifications_dropped_total").await, 13.0);

    // A delivery that is under way may have read events that were dropped since, so it must still be refused.
    receiver
        .wait_for_requests(receiver.requests().len() + 1)
        .await;
    receiver.set_reply(ACCEPT);
    let (kinds, payloads) = wait_for_event_summaries(&receiver, 14).await;
    let actions = kinds.join(" ").replace("INFO image.", "");
    let sends = ["send"; 7].join(" ");
    assert_eq!(
        actions,
        format!("create update prepare upload activate update {sends} delete")
    );
    assert_eq!(payloads[6]["bytes_sent"], 14);
}

#[tokio::test]
async fn events_omit_url_credentials() {
    let receiver = Receiver::start(ACCEPT).await;
    let origin = Origin::start().await;
    let node = with_http_store(setup(&receiver)).start().await;
    let client = node.client();
    origin.put("image", "data");
    let url = |name: &str| {
        let url = origin.url(&format!("{name}?token=planted-token"));
        url.replace("://", "://planted-user:planted-password@")
    };
    let located = client.create_with_location(&url("image")).await;
    client.download(&located).await.expect(200);
    for (name, status) in [("image", "success"), ("missing", "failure")] {
        let id = client.create_queued(json!({})).await;
        let body = json!({"method": {"name": "web-download", "uri": url(name)}});
        client.import(&id, body).await.expect(202);
        assert_eq!(client.wait_for_task(&id).await["status"], status);
    }
    client.remove(&located).await.expect(204);
    wait_for_backlog(&node, 0.0).await;

    let bodies = Vec::from_iter(receiver.requests().into_iter().map(|request| request.body));
    for kind in ["image.send", "task.success", "task.failure", "image.delete"] {
        assert!(bodies.iter().any(|body| body.contains(kind)), "{kind}");
    }
    assert_eq!(bodies.iter().find(|body| body.contains("planted")), None);
}

#[tokio::test]
async fn download_command_emits_one_event_for_sparse_image() {
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver).start().await;
    let mut data = vec![0_u8; 8 << 20];
    data.push(7);
    let size = data.len();
    let id = node.client().create_active(json!({}), data).await;

    let url = node.url();
    let args = ["image", "download", &id, "copy", "--endpoint", &url];
    let output = glimpse(node.folder(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    let (kinds, payloads) = wait_for_event_summaries(&receiver, 7).await;
    assert_eq!(kinds[6], "INFO image.send");
    assert_eq!(payloads[6]["bytes_sent"], size);
}

#[tokio::test]
async fn each_repeated_range_request_emits_download_event() {
    const RANGES: usize = 10;
    let receiver = Receiver::start(ACCEPT).await;
    let node = setup(&receiver).start().await;
    let client = node.client();
    let id = client.create_active(json!({}), vec![7_u8; 4096]).await;
    for _ in 0..RANGES {
        client.range(&id, "bytes=0-9").await.expect(206);
    }
    let (kinds, _) = wait_for_event_summaries(&receiver, 6 + RANGES).await;
    let sends = kinds.iter().filter(|kind| kind.ends_with("image.send"));
    assert_eq!(sends.count(), RANGES);
}

//! Tests for `http:` policy checks, which delegate a decision to a remote server.

use std::{sync::Arc, time::Instant};

use glimpse_tests::{MockReply, MockRequest, Node, Persona, Setup, free_address, serve_mock};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::Mutex};

/// The path, content type and body of every request that the policy server received.
type RequestLog = Arc<Mutex<Vec<(String, String, String)>>>;

/// Starts a policy server whose response depends on the request path. Returns its address and its request log.
async fn start_policy_server() -> (String, RequestLog) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let asked = RequestLog::default();
    let seen = Arc::clone(&asked);
    serve_mock(listener, move |request| respond(request, Arc::clone(&seen)));
    (address, asked)
}

async fn respond(request: MockRequest, asked: RequestLog) -> MockReply {
    let kind = request.headers.get("content-type").cloned();
    let entry = (
        request.path.clone(),
        kind.unwrap_or_default(),
        request.text(),
    );
    asked.lock().await.push(entry);
    let (status, text) = match request.path.split('/').nth(1).unwrap() {
        "yes" => (200, "True".to_owned()),
        "quoted" => (200, "\"True\"".to_owned()),
        "no" => (200, "False".to_owned()),
        "lower" => (200, "true".to_owned()),
        "long" => (200, "True".repeat(100_000)),
        "broken" => (500, "True".to_owned()),
        "away" => (302, "True".to_owned()),
        // Keep the connection open and never respond.
        _ => std::future::pending().await,
    };
    (status, "location: /yes\r\n".to_owned(), text.into())
}

async fn start_with_policy(setup: Setup, policy: &str) -> Node {
    setup
        .with_policy(policy)
        .set("auth.remote.timeout", "500ms")
        .start()
        .await
}

#[tokio::test]
async fn remote_policy_check_allows_only_on_true() {
    let (address, asked) = start_policy_server().await;
    let rules = [
        ("add_image", "yes", 201),
        ("get_images", "quoted", 200),
        ("delete_image", "no", 403),
        ("deactivate", "lower", 403),
        ("reactivate", "long", 403),
        ("upload_image", "broken", 403),
        ("download_image", "away", 403),
    ];
    let text = rules.map(|(rule, path, _)| {
        format!("{rule}: rule:context_is_admin or http://{address}/{path}/%(project_id)s\n")
    });
    let node = start_with_policy(Setup::trusted(), &text.concat()).await;
    let member = node.client_of(&Persona::member("alpha"));
    let id = member.create_queued(json!({"kind": "a&b"})).await;
    member.list("").await.expect(200);
    member.remove(&id).await.expect(403);
    member.post_action(&id, "deactivate").await.expect(403);
    member.post_action(&id, "reactivate").await.expect(403);
    member.upload(&id, "data").await.expect(403);
    member.download(&id).await.expect(403);
    let questions = std::mem::take(&mut *asked.lock().await);
    let paths: Vec<_> = questions.iter().map(|(path, ..)| path.clone()).collect();
    let wanted = rules.map(|(_, path, _)| format!("/{path}/alpha"));
    assert_eq!(paths, wanted);
    // The request is a form with three JSON-encoded fields.
    let (_, kind, body) = &questions[2];
    assert_eq!(kind, "application/x-www-form-urlencoded");
    let field = |name: &str| -> Value {
        let pair = body
            .split('&')
            .find_map(|pair| pair.strip_prefix(&format!("{name}=")));
        let text = percent_encoding::percent_decode_str(pair.unwrap());
        serde_json::from_str(&text.decode_utf8().unwrap()).unwrap()
    };
    assert_eq!(field("rule"), "delete_image");
    assert_eq!(field("target")["image_id"], *id);
    assert_eq!(field("target")["kind"], "a&b");
    assert_eq!(field("credentials")["roles"], json!(["member", "reader"]));
    assert_eq!(field("credentials")["project_id"], "alpha");
    // Two of those responses count as failures rather than denials.
    assert_eq!(node.metric("policy_remote_failures_total").await, 2.0);
    // A decision that can be made locally sends no request.
    node.client_of(&Persona::admin())
        .remove(&id)
        .await
        .expect(204);
    assert_eq!(asked.lock().await.len(), 0);
}

#[tokio::test]
async fn remote_policy_check_can_send_json() {
    let (address, asked) = start_policy_server().await;
    let setup = Setup::trusted().set("auth.remote.content_type", "application/json");
    let node = start_with_policy(setup, &format!("get_images: http://{address}/yes\n")).await;
    let member = node.client_of(&Persona::member("alpha"));
    member.list("").await.expect(200);
    let (_, kind, body) = asked.lock().await[0].clone();
    assert_eq!(kind, "application/json");
    let question: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(question["rule"], "get_images");
    assert_eq!(question["credentials"]["user_id"], "user-of-alpha");
    assert_eq!(question["target"]["project_id"], "alpha");
}

#[tokio::test]
async fn unavailable_policy_server_denies_access() {
    let (address, asked) = start_policy_server().await;
    let nobody = free_address();
    let text = format!(
        "get_image: not http://{address}/silent/%(id)s\n\
         delete_image: not http://{nobody}/\n\
         modify_image: role:member or http://{address}/silent\n"
    );
    let node = start_with_policy(Setup::trusted(), &text).await;
    let member = node.client_of(&Persona::member("alpha"));
    let mut ids = Vec::new();
    for _ in 0..20 {
        ids.push(member.create_queued(json!({})).await);
    }
    let before = Instant::now();
    // Every image is hidden because its check times out, but the node does not wait for one timeout per image.
    let list = member.list("").await.expect(200);
    assert_eq!(list.ids("images").len(), 0);
    let took = before.elapsed();
    assert!(took.as_millis() >= 500 && took.as_secs() < 8, "{took:?}");
    assert!(asked.lock().await.len() < 10);
    member.show(&ids[0]).await.expect(404);
    // The node still serves other requests while more checks are waiting than it has threads.
    let waiting: Vec<_> = (0..16)
        .map(|_| {
            let member = member.clone();
            let id = ids[0].clone();
            tokio::spawn(async move { member.show(&id).await.status })
        })
        .collect();
    node.client().get("/versions").await.expect(200);
    for one in waiting {
        assert_eq!(one.await.unwrap(), 404);
    }
    let open = node.client_of(&Persona::admin());
    open.remove(&ids[0]).await.expect(404);
    assert!(node.metric("policy_remote_failures_total").await > 0.0);
    node.wait_for_log("remote policy check failed; denying access")
        .await;
}

#[tokio::test]
async fn invalid_remote_policy_settings_prevent_startup() {
    for (key, value) in [
        ("auth.remote.ssl_ca_crt_file", "/nowhere/ca.pem"),
        ("auth.remote.ssl_client_crt_file", "/nowhere/crt.pem"),
        ("auth.remote.content_type", "text/plain"),
    ] {
        let refusal = Setup::new().set(key, value).start_expecting_failure().await;
        assert_eq!(refusal.code, Some(2), "{key}: {}", refusal.output);
        let name = key.rsplit('.').next().unwrap();
        assert!(refusal.output.contains(name), "{key}: {}", refusal.output);
    }
}

#[tokio::test]
async fn patch_asks_policy_server_once_per_rule() {
    let (address, asked) = start_policy_server().await;
    let policy = format!(
        "modify_image: http://{address}/yes/modify\ncommunitize_image: http://{address}/yes/community\n"
    );
    let node = start_with_policy(Setup::trusted(), &policy).await;
    let member = node.client_of(&Persona::member("alpha"));
    let id = member.create_queued(json!({})).await;
    let rename = json!({"op": "replace", "path": "/name", "value": "new"});
    let share = json!({"op": "replace", "path": "/visibility", "value": "community"});
    let mut operations = [vec![rename; 200], vec![share; 200]].concat();

    member.patch(&id, json!(operations)).await.expect(200);
    let questions = std::mem::take(&mut *asked.lock().await);
    let paths: Vec<_> = questions.iter().map(|(path, ..)| path.as_str()).collect();
    assert_eq!(paths, ["/yes/modify", "/yes/community"]);

    // Permission for one visibility is not permission for another.
    operations.push(json!({"op": "replace", "path": "/visibility", "value": "public"}));
    member.patch(&id, json!(operations)).await.expect(403);
}

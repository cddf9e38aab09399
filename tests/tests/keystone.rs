//! Tests `auth.mode = "keystone"` against a real Keystone. `api/auth/keystone.rs` covers a misbehaving Keystone.
//!
//! The `keystone` stage installs the dependencies.

#[path = "keystone/commands.rs"]
mod commands;
#[path = "keystone/refusals.rs"]
mod refusals;
#[path = "keystone/regions.rs"]
mod regions;
#[path = "keystone/sites.rs"]
mod sites;

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, future::join_all};
use glimpse_tests::{Barbican, Client, Keystone, Node, Origin, Signal, eventually};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

/// Returns the Keystone shared by tests that do not disrupt it, because starting one takes seconds. It stops when this
/// process exits.
async fn shared_keystone() -> &'static Keystone {
    static SHARED: OnceCell<Keystone> = OnceCell::const_new();
    SHARED.get_or_init(Keystone::start).await
}

fn with_token(node: &Node, token: &str) -> Client {
    node.client().with_header("x-auth-token", token)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn identity_comes_from_validated_token() {
    let keystone = shared_keystone().await;
    let (user, project) = keystone
        .create_user("demo", "demo", &["Member", "reader"])
        .await;
    keystone.create_user("looker", "demo", &["reader"]).await;
    keystone.create_user("boss", "operators", &["admin"]).await;
    let node = keystone
        .setup()
        .set("auth.keystone.token_cache_time", "1s")
        .set(
            "auth.keystone.www_authenticate_uri",
            "https://identity.example.org",
        )
        .start()
        .await;

    let token = keystone.token("demo", "demo").await;
    let demo = with_token(&node, &token);
    let id = demo.create_active(json!({}), "data").await;
    let image = demo.show(&id).await.expect(200);
    assert_eq!(image.field("owner"), project);
    assert_eq!(demo.download(&id).await.expect(200).text(), "data");
    let stored = node.client().with_header("x-storage-token", &token);
    stored.show(&id).await.expect(200);

    let looker = with_token(&node, &keystone.token("looker", "demo").await);
    looker.show(&id).await.expect(200);
    looker.download(&id).await.expect(403);
    looker.create(json!({"name": "x"})).await.expect(403);
    // The identity comes from the token. Identity headers sent by the client are ignored.
    let forged = looker
        .with_header("x-roles", "admin")
        .with_header("x-identity-status", "Confirmed")
        .with_header("x-project-id", "other")
        .with_header("x-user-id", &user);
    forged.show(&id).await.expect(200);
    forged.create(json!({"name": "x"})).await.expect(403);
    let admin_user = with_token(&node, &keystone.token("boss", "operators").await);
    admin_user.show(&id).await.expect(200);

    for client in [
        node.client(),
        with_token(&node, "made-up"),
        with_token(&node, "made up"),
        with_token(&node, ""),
        with_token(&node, &token[1..]),
        node.client().with_header("x-service-token", &token),
    ] {
        let response = client.show(&id).await.expect(401);
        let wanted = "Keystone uri=\"https://identity.example.org\"";
        assert_eq!(response.header("www-authenticate"), Some(wanted));
    }

    // A revoked token is accepted for no longer than the token cache's TTL.
    let other = keystone.token("demo", "demo").await;
    with_token(&node, &other).show(&id).await.expect(200);
    keystone.revoke(&other).await;
    let revoked = Instant::now();
    eventually("the revoked token is refused", async || {
        (with_token(&node, &other).show(&id).await.status == 401).then_some(())
    })
    .await;
    // The node's cache accounts for one second. The rest allows for Keystone being slow on a busy machine.
    assert!(revoked.elapsed() < Duration::from_secs(20));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn concurrent_requests_share_one_token_validation() {
    let keystone = shared_keystone().await;
    keystone.create_user("demo", "demo", &["member"]).await;
    let node = keystone.setup().start().await;
    let demo = with_token(&node, &keystone.token("demo", "demo").await);
    for response in join_all((0..50).map(|_| demo.list(""))).await {
        response.expect(200);
    }
    assert_eq!(node.metric("auth_validations_total").await, 1.0);
    for _ in 0..50 {
        demo.list("").await.expect(200);
    }
    assert_eq!(node.metric("auth_validations_total").await, 1.0);
    assert!(node.metric("auth_cache_hits_total").await >= 50.0);
    assert_eq!(node.metric("auth_cached_tokens").await, 1.0);

    let nobody = with_token(&node, "made-up");
    for response in join_all((0..20).map(|_| nobody.list(""))).await {
        response.expect(401);
    }
    assert_eq!(node.metric("auth_validations_total").await, 2.0);
    assert_eq!(node.metric("auth_cached_tokens").await, 1.0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn expired_user_token_works_only_with_service_token() {
    let keystone = Keystone::with_token_lifetime(15).await;
    keystone.create_user("demo", "demo", &["member"]).await;
    keystone.create_user("nova", "service", &["service"]).await;
    // The token cache's TTL is longer than the token's lifetime.
    let node = keystone
        .setup()
        .set("auth.keystone.token_cache_time", "5m")
        .start()
        .await;
    let demo = with_token(&node, &keystone.token("demo", "demo").await);
    let id = demo.create_queued(json!({})).await;
    eventually("the token expires", async || {
        (demo.show(&id).await.status == 401).then_some(())
    })
    .await;

    // Any earlier token has expired too, so get a new service token for each request.
    let served = async |user: &str| {
        demo.with_header(
            "x-service-token",
            &keystone.token(user, user_project(user)).await,
        )
    };
    served("nova").await.upload(&id, "late").await.expect(204);
    served("demo").await.show(&id).await.expect(401);
    let made_up = demo.with_header("x-service-token", "made-up");
    made_up.show(&id).await.expect(401);
    // An invalid service token does not invalidate a valid user token.
    let fresh = with_token(&node, &keystone.token("demo", "demo").await);
    let with_junk = fresh.with_header("x-service-token", "made-up");
    assert_eq!(with_junk.download(&id).await.expect(200).text(), "late");
}

fn user_project(user: &str) -> &str {
    if user == "nova" { "service" } else { user }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn running_upload_outlives_its_token() {
    let keystone = Keystone::with_token_lifetime(15).await;
    keystone.create_user("demo", "demo", &["member"]).await;
    let node = keystone
        .setup()
        .set("limits.user_storage_quota", "64MiB")
        .start()
        .await;
    let early = with_token(&node, &keystone.token("demo", "demo").await);
    let kept = early.create_queued(json!({})).await;
    let doomed = early.create_queued(json!({})).await;
    let piece = || bytes::Bytes::from(vec![7; 1 << 20]);
    let upload = |id: &str| {
        let (more, taken) = tokio::sync::mpsc::channel(1);
        let client = early.clone();
        let id = id.to_owned();
        let pieces = futures_util::stream::unfold(taken, |mut taken| async {
            taken.recv().await.map(|piece| (piece, taken))
        });
        let done = tokio::spawn(async move {
            let call = client.upload_request(&id).stream(pieces.boxed());
            call.send().await
        });
        (more, done)
    };
    let (first, kept_done) = upload(&kept);
    let (second, doomed_done) = upload(&doomed);
    for more in [&first, &second] {
        more.send(piece()).await.unwrap();
    }
    early.wait_for_status(&kept, "saving").await;
    early.wait_for_status(&doomed, "saving").await;
    eventually("the token expires", async || {
        (early.show(&kept).await.status == 401).then_some(())
    })
    .await;

    let fresh = with_token(&node, &keystone.token("demo", "demo").await);
    fresh.remove(&doomed).await.expect(204);
    for more in [first, second] {
        // The second upload may already have been aborted.
        more.send(piece()).await.ok();
    }
    kept_done.await.unwrap().expect(204);
    let refused = doomed_done.await.unwrap().status;
    assert!([404, 409, 410].contains(&refused), "{refused}");
    assert_eq!(
        fresh.show(&kept).await.expect(200).field("status"),
        "active"
    );
    fresh.show(&doomed).await.expect(404);
    node.wait_for_file_count(1).await;
    // The deleted upload uses no quota: 62 of the 64 MiB are free.
    let rest = fresh.create_queued(json!({})).await;
    fresh.upload(&rest, vec![0; 62 << 20]).await.expect(204);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn application_credential_access_rules_are_enforced() {
    let keystone = shared_keystone().await;
    let (user, _) = keystone.create_user("demo", "demo", &["member"]).await;
    let (service, _) = keystone
        .create_user("glance", "service", &["service"])
        .await;
    let credential = async |caller: &str, user: &str, project: &str, rules: Value| {
        let token = keystone.token(caller, project).await;
        let mut body = json!({"name": "c", "unrestricted": true});
        if !rules.is_null() {
            body["name"] = json!("r");
            body["access_rules"] = rules;
        }
        let path = format!("/users/{user}/application_credentials");
        let body = json!({"application_credential": body});
        let (_, created) = keystone.call(&token, Method::POST, &path, &[], body).await;
        let created = &created["application_credential"];
        let text = |key: &str| created[key].as_str().unwrap().to_owned();
        (text("id"), text("secret"))
    };
    // The node's own service account uses an application credential too.
    let (id, secret) = credential("glance", &service, "service", Value::Null).await;
    let node = keystone
        .setup()
        .set("auth.keystone.application_credential_id", id)
        .set("auth.keystone.application_credential_secret", secret)
        .set("auth.keystone.username", "nobody")
        .start()
        .await;

    let (id, secret) = credential("demo", &user, "demo", Value::Null).await;
    let free = with_token(&node, &keystone.token_of_credential(&id, &secret).await);
    let image = free.create_active(json!({}), "data").await;

    let rule = |method: &str, service: &str, path: &str| json!({"method": method, "service": service, "path": path});
    let rules = json!([
        rule("GET", "image", "/v2/images"),
        rule("GET", "image", "/v2/images/{image_id}"),
        rule("POST", "compute", "/v2/images"),
    ]);
    let (id, secret) = credential("demo", &user, "demo", rules).await;
    let bound = with_token(&node, &keystone.token_of_credential(&id, &secret).await);
    bound.list("").await.expect(200);
    bound.show(&image).await.expect(200);
    bound.download(&image).await.expect(401);
    bound.create(json!({"name": "x"})).await.expect(401);
    bound.remove(&image).await.expect(401);
    // An escaped slash counts as a path separator, in access rules as well as in routing.
    let path = format!("/v2/images/{image}%2Ffile");
    bound.get(&path).await.expect(401);
    // A valid service token bypasses the access rules. An invalid token or an ordinary user's token does not.
    let nova = keystone.token("glance", "service").await;
    let served = bound.with_header("x-service-token", &nova);
    assert_eq!(served.download(&image).await.expect(200).text(), "data");
    for junk in ["made-up", &keystone.token("demo", "demo").await] {
        let served = bound.with_header("x-service-token", junk);
        served.download(&image).await.expect(401);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn service_account_accepts_ids_or_names() {
    let keystone = shared_keystone().await;
    keystone.create_user("demo", "demo", &["member"]).await;
    let (user, project) = keystone
        .create_user("glance", "service", &["service"])
        .await;
    let own = keystone.token("glance", "service").await;
    let path = format!("/users/{user}/application_credentials");
    let body = json!({"application_credential": {"name": "of the node"}});
    let (_, created) = keystone.call(&own, Method::POST, &path, &[], body).await;
    let secret = created["application_credential"]["secret"]
        .as_str()
        .unwrap();
    let reported: [&[(&str, &str)]; 4] = [
        &[
            ("user_id", &user),
            ("username", "nobody"),
            ("project_id", &project),
            ("project_name", "none"),
        ],
        &[("user_domain_id", "default"), ("user_domain_name", "None")],
        &[
            ("project_domain_id", "default"),
            ("project_domain_name", "None"),
        ],
        &[
            ("application_credential_name", "of the node"),
            ("application_credential_secret", secret),
            ("user_domain_id", "default"),
            ("project_name", "none"),
        ],
    ];
    for keys in reported {
        let keys = keys.iter();
        let setup = keys.fold(keystone.setup(), |setup, (key, value)| {
            setup.set(&format!("auth.keystone.{key}"), *value)
        });
        let node = setup.start().await;
        let demo = with_token(&node, &keystone.token("demo", "demo").await);
        demo.list("").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn tokens_without_project_scope_are_denied() {
    let keystone = shared_keystone().await;
    let (user, _) = keystone.create_user("boss", "operators", &["admin"]).await;
    keystone.grant("/domains/default", &user, &["admin"]).await;
    keystone.grant("/system", &user, &["admin"]).await;
    let node = keystone.setup().start().await;
    let admin_user = with_token(&node, &keystone.token("boss", "operators").await);
    let id = admin_user
        .create_active(json!({"visibility": "public"}), "data")
        .await;
    for scope in [
        json!({"system": {"all": true}}),
        json!({"domain": {"id": "default"}}),
        Value::Null,
    ] {
        let token = keystone.token_for("boss", scope.clone()).await;
        let client = with_token(&node, &token);
        for response in [
            client.list("").await,
            client.show(&id).await,
            client.download(&id).await,
            client.create(json!({"name": "x"})).await,
            client.remove(&id).await,
        ] {
            // An unscoped token has no role, so the image may be hidden (404) instead of forbidden.
            let unseen = scope.is_null() && response.status == 404;
            assert!(
                unseen || response.status == 403,
                "{scope} {}",
                response.request_line
            );
        }
    }
    admin_user.show(&id).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn cached_tokens_work_during_keystone_outage() {
    let mut keystone = Keystone::start().await;
    keystone.create_user("demo", "demo", &["member"]).await;
    let tokens = [
        keystone.token("demo", "demo").await,
        keystone.token("demo", "demo").await,
    ];
    let setup = keystone
        .setup()
        .set("auth.allow_anonymous", true)
        .set("auth.keystone.timeout", "2s");
    keystone.kill();
    // The node starts even though Keystone is down.
    let node = setup.start().await;
    let [known, other] = tokens.each_ref().map(|token| with_token(&node, token));
    let refused = known.list("").await.expect(503);
    assert!(refused.header("retry-after").is_some());
    assert!(!refused.text().contains("127.0.0.1"), "{}", refused.text());
    keystone.restart().await;
    eventually("the token counts", async || {
        (known.list("").await.status == 200).then_some(())
    })
    .await;

    keystone.signal(Signal::STOP);
    let started = Instant::now();
    let responses = join_all((0..20).map(|_| other.list(""))).await;
    assert!(started.elapsed() < Duration::from_secs(20));
    for response in responses {
        response.expect(503);
    }
    known.list("").await.expect(200);
    // An unverifiable token is not treated as anonymous. Anonymous access is only for requests without a token.
    with_token(&node, "made-up").list("").await.expect(503);
    node.client().get("/v2/schemas/image").await.expect(200);
    keystone.signal(Signal::CONT);
    eventually("the other token counts", async || {
        (other.list("").await.status == 200).then_some(())
    })
    .await;

    // With new Fernet keys, every issued token is invalid, including the node's own.
    keystone.kill();
    keystone.invalidate_tokens();
    keystone.restart().await;
    let new = with_token(&node, &keystone.token("demo", "demo").await);
    new.create(json!({"name": "x"})).await.expect(201);
    node.wait_for_log("the identity service is available again")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn anonymous_callers_only_read_public_images() {
    let keystone = shared_keystone().await;
    keystone.create_user("boss", "operators", &["admin"]).await;
    let node = keystone
        .setup()
        .set("auth.allow_anonymous", true)
        .start()
        .await;
    let admin_user = with_token(&node, &keystone.token("boss", "operators").await);
    let public = admin_user
        .create_active(json!({"visibility": "public"}), "data")
        .await;
    let private = admin_user.create_active(json!({}), "data").await;
    for client in [node.client(), with_token(&node, "made-up")] {
        assert_eq!(client.list_all("").await, [public.as_str()]);
        client.show(&public).await.expect(200);
        client.show(&private).await.expect(404);
        client.download(&public).await.expect(403);
        client.create(json!({"name": "x"})).await.expect(403);
        client.remove(&public).await.expect(403);
        client.upload(&public, "other").await.expect(403);
        client.tag(&public, "t").await.expect(403);
        client
            .replace(&public, "name", json!("x"))
            .await
            .expect(403);
    }
    assert_eq!(
        admin_user.download(&public).await.expect(200).text(),
        "data"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn unified_limits_hold_under_concurrency() {
    let keystone = Keystone::start().await;
    let (_, project) = keystone.create_user("demo", "demo", &["member"]).await;
    keystone.create_user("other", "other", &["member"]).await;
    let (service, _) = keystone
        .create_user("glance", "service", &["service"])
        .await;
    let setup = keystone
        .setup()
        .set("limits.unified", true)
        // This quota would reject everything if unified limits did not replace it.
        .set("limits.user_storage_quota", "1B");
    keystone.grant("/system", &service, &["reader"]).await;
    let registered = [
        ("image_count_total", 0),
        ("image_count_uploading", 1),
        ("image_size_total", 5),
    ];
    let own = [("image_count_total", 4), ("image_size_total", 2)];
    keystone.set_limits(&registered, &project, &own).await;
    let node = setup.start().await;
    let demo = with_token(&node, &keystone.token("demo", "demo").await);
    let other = with_token(&node, &keystone.token("other", "other").await);

    // `demo` has its own limits, while `other` has only the registered defaults.
    let created = join_all(
        (0..12).map(|_| demo.create(json!({"disk_format": "raw", "container_format": "bare"}))),
    )
    .await;
    let count = |status: u16| {
        created
            .iter()
            .filter(|response| response.status == status)
            .count()
    };
    assert_eq!((count(201), count(413)), (4, 8));
    other.create(json!({"name": "x"})).await.expect(413);
    let usage = |size: u64, images: u64, uploading: u64| {
        json!({"usage": {
            "image_size_total": {"usage": size, "limit": 2},
            // This limit is not registered in Keystone.
            "image_stage_total": {"usage": 0, "limit": 0},
            "image_count_total": {"usage": images, "limit": 4},
            "image_count_uploading": {"usage": uploading, "limit": 1},
        }})
    };
    let shown = demo.get("/v2/info/usage").await.expect(200).json();
    assert_eq!(shown, usage(0, 4, 0));

    let ids: Vec<String> = created
        .iter()
        .filter(|response| response.status == 201)
        .map(|response| response.field("id"))
        .collect();
    // Only one upload may run at a time, so a second is rejected while the first is stalled.
    let (more, taken) = tokio::sync::mpsc::channel::<bytes::Bytes>(1);
    let pieces = futures_util::stream::unfold(taken, |mut taken| async {
        taken.recv().await.map(|piece| (piece, taken))
    });
    let call = demo.upload_request(&ids[0]).stream(pieces.boxed());
    let first = tokio::spawn(call.send());
    more.send(vec![1; 1 << 20].into()).await.unwrap();
    demo.wait_for_status(&ids[0], "saving").await;
    demo.upload(&ids[1], "x").await.expect(413);
    let shown = demo.get("/v2/info/usage").await.expect(200).json();
    assert_eq!(shown["usage"]["image_count_uploading"]["usage"], 1);
    drop(more);
    first.await.unwrap().expect(204);
    // The size limit is enforced to the byte.
    demo.upload(&ids[1], vec![0; (1 << 20) + 1])
        .await
        .expect(413);
    demo.upload(&ids[1], vec![0; 1 << 20]).await.expect(204);
    demo.upload(&ids[2], "x").await.expect(413);
    let shown = demo.get("/v2/info/usage").await.expect(200).json();
    assert_eq!(shown, usage(2, 4, 0));
    // Deleting an image frees its quota.
    demo.remove(&ids[1]).await.expect(204);
    demo.upload(&ids[2], vec![0; 1 << 20]).await.expect(204);
    demo.create_queued(json!({})).await;
    demo.create(json!({"name": "x"})).await.expect(413);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn signature_checks_and_key_deletion_work_with_barbican() {
    let keystone = Keystone::start().await;
    let barbican = Barbican::start(&keystone).await;
    keystone
        .create_user("demo", "demo", &["member", "creator"])
        .await;
    let token = keystone.token("demo", "demo").await;
    let node = keystone.setup().start().await;
    let demo = with_token(&node, &token);

    let vectors: Value =
        serde_json::from_str(include_str!("../signatures/vectors.json")).expect("JSON");
    let vector = &vectors["good"][0];
    let pem = vector["certificate"].as_str().expect("a certificate");
    let certificate = barbican.store_secret(&token, "certificate", pem).await;
    let signed = demo
        .create_queued(json!({
            "img_signature": vector["signatures"]["SHA-256"],
            "img_signature_hash_method": "SHA-256",
            "img_signature_key_type": "RSA-PSS",
            "img_signature_certificate_uuid": certificate,
        }))
        .await;
    let refused = demo.upload(&signed, "other data").await.expect(400);
    assert!(refused.text().contains("Signature verification failed"));
    let data = vectors["data"].as_str().expect("data").to_owned();
    demo.upload(&signed, data).await.expect(204);
    demo.wait_for_status(&signed, "active").await;

    let key = barbican.store_secret(&token, "passphrase", "a key").await;
    barbican.secret(&token, &key).await.expect(200);
    let volume = demo
        .create_queued(json!({
            "cinder_encryption_key_id": key,
            "cinder_encryption_key_deletion_policy": "on_image_deletion",
        }))
        .await;
    demo.remove(&volume).await.expect(204);
    barbican.secret(&token, &key).await.expect(404);
    // No other secret was deleted.
    barbican.secret(&token, &certificate).await.expect(200);

    // A key that has a consumer is kept.
    let key = barbican.store_secret(&token, "passphrase", "a key").await;
    barbican.add_consumer(&token, &key).await;
    let properties = json!({
        "cinder_encryption_key_id": key,
        "cinder_encryption_key_deletion_policy": "on_image_deletion",
    });
    let image = demo.create_queued(properties).await;
    demo.remove(&image).await.expect(204);
    node.wait_for_log("because it has consumers").await;
    barbican.secret(&token, &key).await.expect(200);

    // An image with the standard properties is a consumer itself, so a key goes only with the last of its images.
    let key = barbican.store_secret(&token, "passphrase", "a key").await;
    let properties = json!({
        "container_format": "luks", "visibility": "private", "os_encrypt_format": "LUKSv1",
        "os_encrypt_key_id": key, "os_encrypt_key_deletion_policy": "on_image_deletion",
    });
    let first = demo.create_queued(properties.clone()).await;
    let second = demo.create_queued(properties.clone()).await;
    for (image, status) in [(first, 200), (second, 404)] {
        demo.remove(&image).await.expect(204);
        barbican.secret(&token, &key).await.expect(status);
    }

    // Barbican itself would allow either admin to delete any of these keys.
    let mut tokens = Vec::new();
    for (admin, project) in [("operator", "operators"), ("helper", "demo")] {
        keystone
            .create_user(admin, project, &["admin", "member"])
            .await;
        tokens.push(keystone.token(admin, project).await);
    }
    let (operator, helper) = (&tokens[0], &tokens[1]);
    for (maker, admin, status) in [
        (operator, operator, 200),
        (operator, helper, 200),
        (&token, helper, 404),
    ] {
        let key = barbican.store_secret(maker, "passphrase", "a key").await;
        let properties = json!({
            "cinder_encryption_key_id": key,
            "cinder_encryption_key_deletion_policy": "on_image_deletion",
        });
        let image = demo.create_queued(properties).await;
        with_token(&node, admin).remove(&image).await.expect(204);
        barbican.secret(maker, &key).await.expect(status);
    }
    drop(node);
    check_service_key_deletion(&keystone, &barbican).await;
}

/// Checks that the service account deletes a key only on behalf of a user who could have deleted it. Images are deleted
/// both while the key manager is up and while it is down, and each time a kill makes the node lose the users' tokens.
async fn check_service_key_deletion(keystone: &Keystone, barbican: &Barbican) {
    keystone.create_user("glance", "service", &["admin"]).await;
    keystone
        .create_user("fellow", "demo", &["member", "creator"])
        .await;
    keystone
        .create_user("stranger", "far", &["member", "creator"])
        .await;
    let owner = keystone.token("demo", "demo").await;
    let fellow = keystone.token("fellow", "demo").await;
    let stranger = keystone.token("stranger", "far").await;
    let mut node = keystone
        .setup()
        .set("key_manager.use_service_account", true)
        .set("key_manager.http_request_max_retries", 0)
        .set("workers.reaper.keep_deleted", "1h")
        .set("workers.reaper.interval", "50ms")
        .start()
        .await;
    let mut keys = Vec::new();
    for (entitled, next_endpoint) in [(&fellow, "http://127.0.0.1:1"), (&owner, "")] {
        for (token, status) in [(entitled, 404), (&stranger, 200)] {
            let key = barbican.store_secret(&owner, "passphrase", "a key").await;
            let properties = json!({
                "cinder_encryption_key_id": key,
                "cinder_encryption_key_deletion_policy": "on_image_deletion",
            });
            let client = with_token(&node, token);
            let image = client.create_active(properties, "data").await;
            client.remove(&image).await.expect(204);
            barbican.secret(&owner, &key).await.expect(200);
            keys.push((key, status));
        }
        node.kill();
        node.configure("key_manager.endpoint", next_endpoint);
        if next_endpoint.is_empty() {
            node.configure("workers.reaper.keep_deleted", "1ms");
        }
        node.restart().await;
    }
    let refused = |status: &Value| status["report"].to_string().matches("refuses").count();
    node.wait_for_worker("purger", |worker| {
        worker["report"]["healed"] == 2 && refused(worker) == 2
    })
    .await;
    for (key, status) in keys {
        barbican.secret(&owner, &key).await.expect(status);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn location_that_is_added_counts_against_unified_limits() {
    let keystone = Keystone::start().await;
    let (_, project) = keystone.create_user("demo", "demo", &["member"]).await;
    let (service, _) = keystone
        .create_user("glance", "service", &["service"])
        .await;
    keystone.grant("/system", &service, &["reader"]).await;
    let registered = [
        ("image_count_total", 9),
        ("image_count_uploading", 9),
        ("image_size_total", 9),
    ];
    let own = [("image_size_total", 1)];
    keystone.set_limits(&registered, &project, &own).await;
    let node = keystone
        .setup()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("limits.unified", true)
        // This quota would reject everything if unified limits did not replace it.
        .set("limits.user_storage_quota", "1B")
        .start()
        .await;
    let origin = Origin::start().await;
    origin.put("fits", vec![1; 1 << 20]);
    origin.put("more", vec![1; (1 << 20) + 1]);
    let demo = with_token(&node, &keystone.token("demo", "demo").await);
    let patch = async |id: &str, name: &str| {
        let location = json!({"url": origin.url(name), "metadata": {}});
        let add = json!([{"op": "add", "path": "/locations/-", "value": location}]);
        demo.patch(id, add).await
    };
    let post = async |id: &str, name: &str| {
        let path = format!("/v2/images/{id}/locations");
        let body = json!({"url": origin.url(name)});
        demo.post(&path, body).await.expect(202);
        demo.wait_for_task(id).await["status"].clone()
    };
    let id = demo.create_queued(json!({})).await;
    patch(&id, "more").await.expect(413);
    assert_eq!(post(&id, "more").await, "failure");
    patch(&id, "fits").await.expect(200);
    demo.remove(&id).await.expect(204);
    let id = demo.create_queued(json!({})).await;
    assert_eq!(post(&id, "fits").await, "success");
    let other = demo.create_queued(json!({})).await;
    patch(&other, "fits").await.expect(413);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn remote_region_import_uses_caller_identity() {
    let keystone = Keystone::start().await;
    keystone.create_user("demo", "demo", &["member"]).await;
    keystone.create_user("other", "other", &["member"]).await;
    let remote = keystone.setup().start().await;
    let node = keystone
        .setup()
        .set("import.methods", vec!["glance-download"])
        .set("import.uri_filter.allowed_hosts", vec!["127.0.0.1"])
        .set("import.uri_filter.allowed_ports", Vec::<toml::Value>::new())
        .start()
        .await;
    for (region, node) in [("RegionOne", &node), ("RegionTwo", &remote)] {
        let url = format!("http://{}", node.address());
        keystone.add_image_endpoint("public", region, &url).await;
    }
    let token = keystone.token("demo", "demo").await;
    let source = with_token(&remote, &token)
        .create_active(json!({"os_distro": "debian"}), "data")
        .await;
    let import = json!({"method": {
        "name": "glance-download", "glance_region": "RegionTwo", "glance_image_id": source,
    }});
    let demo = with_token(&node, &token);
    let id = demo.create_queued(json!({})).await;
    demo.import(&id, import.clone()).await.expect(202);
    assert_eq!(demo.wait_for_task(&id).await["status"], "success");
    assert_eq!(demo.show(&id).await.field("os_distro"), "debian");
    assert_eq!(demo.download(&id).await.expect(200).text(), "data");
    // The remote image is not visible to another project.
    let other = with_token(&node, &keystone.token("other", "other").await);
    let id = other.create_queued(json!({})).await;
    other.import(&id, import).await.expect(202);
    let task = other.wait_for_task(&id).await;
    assert_eq!(task["status"], "failure");
    assert_eq!(task["message"], "The source responded with status 404.");
}

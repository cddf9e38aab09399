//! Tests for `glimpse replicate` and the `site-replicator` worker over HTTPS, logging in to a real Keystone.

use std::fs;

use glimpse_tests::{
    Client, Fault, FaultProxy, PASSWORD, TestCertificate, command, eventually, random_bytes,
    sites::{comparable_image, to_site, wait_for_backlog},
};
use reqwest::Method;
use serde_json::{Value, json};

use super::{shared_keystone, with_token};

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn replication_renews_tokens_for_each_site() {
    let keystone = shared_keystone().await;
    let (reader, _) = keystone.create_user("fetcher", "sites", &["admin"]).await;
    let (writer, _) = keystone.create_user("bringer", "sites", &["admin"]).await;
    keystone.create_user("watcher", "sites", &["admin"]).await;
    let path = format!("/users/{writer}/application_credentials");
    let body = json!({"application_credential": {"name": "sites"}});
    let token = keystone.token("bringer", "sites").await;
    let (_, created) = keystone.call(&token, Method::POST, &path, &[], body).await;
    let created = &created["application_credential"];

    let setup = || keystone.setup().set("auth.keystone.token_cache_time", "1s");
    let remote = setup();
    let certificate = TestCertificate::generate();
    let (cert, key) = certificate.write(remote.folder());
    let remote = remote
        .set("api.tls.cert", cert.to_str().unwrap())
        .set("api.tls.key", key.to_str().unwrap())
        .start()
        .await;
    let proxy = FaultProxy::start(remote.address(), Fault::Cut, 0, 0).await;
    let secure = proxy.url().replace("http:", "https:");
    keystone.add_image_endpoint("public", "Far", &secure).await;
    let clouds = remote.folder().join("clouds.yaml");
    let text = json!({"clouds": {
        "near": {"region_name": "Near", "auth": {
            "auth_url": keystone.url(), "username": "fetcher", "project_name": "sites", "password": PASSWORD,
        }},
        "far": {"region_name": "Far", "cacert": cert, "auth_type": "v3applicationcredential", "auth": {
            "auth_url": keystone.url(),
            "application_credential_id": created["id"],
            "application_credential_secret": created["secret"],
        }},
    }});
    fs::write(&clouds, text.to_string()).unwrap();
    let local = to_site(setup(), "", &format!(", credentials = {clouds:?}"));
    let local = local.start().await;
    let plain = format!("http://{}", local.address());
    keystone.add_image_endpoint("public", "Near", &plain).await;
    let watcher = keystone.token("watcher", "sites").await;
    let here = with_token(&local, &watcher);
    let there = Client::with_tls(&format!("https://{}", remote.address()), &certificate, None);
    let (anybody, there) = (there.clone(), there.with_header("x-auth-token", &watcher));

    let kept = here
        .create_active(json!({"os_distro": "debian"}), "data")
        .await;
    wait_for_backlog(&local, 0).await;
    assert_eq!(
        comparable_image(&there, &kept).await,
        comparable_image(&here, &kept).await
    );

    // Cut the link in the middle of an upload. While the command waits to retry, invalidate all tokens of both of its
    // users.
    let data = random_bytes(2 * MIB, 1);
    let id = here.create_active(json!({}), data.clone()).await;
    proxy.fail_after(Fault::Cut, MIB as u64);
    let until = proxy.bytes_forwarded() + MIB as u64 / 2;
    let args = [
        "replicate",
        "livecopy",
        "near",
        "far",
        "--resumable-size",
        "1MiB",
    ];
    let running = command(remote.folder(), &args, &[]).spawn().unwrap();
    eventually("data to cross", async || {
        (proxy.bytes_forwarded() > until).then_some(())
    })
    .await;
    let admin = keystone.admin_token().await;
    for (user, name, site) in [
        (reader, "fetcher", local.client()),
        (writer, "bringer", anybody),
    ] {
        // The node caches this token later than the command's, so once this one is rejected, the command's is too.
        let later = site.with_header("x-auth-token", &keystone.token(name, "sites").await);
        later.list("").await.expect(200);
        let path = format!("/users/{user}");
        let change = json!({"user": {"password": PASSWORD}});
        keystone
            .call(&admin, Method::PATCH, &path, &[], change)
            .await;
        eventually("tokens to end", async || {
            (later.list("").await.status == 401).then_some(())
        })
        .await;
        // Keystone's timestamps have one-second resolution, so it also revokes tokens issued in the same second.
        eventually("a new token to hold", async || {
            let new = site.with_header("x-auth-token", &keystone.token(name, "sites").await);
            (new.list("").await.status == 200).then_some(())
        })
        .await;
    }
    proxy.end_outage();
    let output = running.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(there.download(&id).await.body == data);

    here.remove(&kept).await.expect(204);
    wait_for_backlog(&local, 0).await;
    there.show(&kept).await.expect(404);
    let secret = created.get("secret").and_then(Value::as_str).unwrap();
    let message = local.complete_log().await + &String::from_utf8_lossy(&output.stderr);
    assert!(!message.contains(secret) && !message.contains(PASSWORD) && !message.contains("gAAAA"));
}

//! Tests for multi-tenant Swift with a real Keystone, where each image is stored in its owner's account.

use bytes::Bytes;
use glimpse_tests::{
    Client, Fault, FaultProxy, Node, PASSWORD, RawConnection, Setup, eventually, free_port,
    random_bytes,
};
use reqwest::Method;
use serde_json::{Value, json};

use crate::{
    helpers::{
        MIB, add_location, assert_serves, import_to_all_stores, location, restart_with_cold_cache,
        small_data, uploading_to, wait_for_store_state,
    },
    keystone::shared_swift,
};

/// A user who has logged in to a project.
pub struct User {
    pub id: String,
    pub project: String,
    pub token: String,
    name: String,
    /// The URL of the project's Swift account.
    pub url: String,
    account: Client,
}

impl User {
    /// Creates a user in a project with the same name.
    pub async fn new(name: &str, roles: &[&str]) -> Self {
        Self::login(name, name, roles).await
    }

    async fn login(project: &str, name: &str, roles: &[&str]) -> Self {
        let swift = shared_swift().await;
        let (id, project_id) = swift.keystone.create_user(name, project, roles).await;
        let token = swift.keystone.token(name, project).await;
        Self {
            id,
            name: name.to_owned(),
            url: swift.url(&project_id),
            account: swift.account(&project_id, &token),
            project: project_id,
            token,
        }
    }

    /// Returns the configuration for a node whose `swift` store logs in as this user. `keys` holds extra driver
    /// settings.
    pub async fn setup(&self, mut keys: Value) -> Setup {
        let keystone = &shared_swift().await.keystone;
        keys["auth_url"] = json!(keystone.url());
        keys["user"] = json!(format!("{0}:{0}", self.name));
        keys["key"] = json!(PASSWORD);
        keys["multi_tenant"] = json!(true);
        let store = json!({
            "name": "swift", "type": "swift", "part_size": "1MiB", "probe_interval": "1s", "swift": keys,
        });
        (keystone.setup())
            // This Keystone has one thread, for which Swift and the other tests also wait.
            .set("auth.keystone.timeout", "60s")
            .set("api.show_multiple_locations", true)
            .set("workers.max_backoff", "1s")
            .set("workers.reaper.interval", "100ms")
            .with_store(toml::Table::try_from(store).unwrap())
    }

    /// Returns this user's client for `node`, with uploads going to the `swift` store.
    pub fn client_for(&self, node: &Node) -> Client {
        uploading_to(&node.client(), "swift").with_header("x-auth-token", &self.token)
    }

    /// Returns the location URL of an image in this user's project.
    pub fn location(&self, id: &str) -> String {
        format!("swift+{}/glance_{id}/{id}", self.url)
    }

    /// Waits until the image's container has been deleted.
    pub async fn wait_for_container_removal(&self, id: &str) {
        eventually("the container is gone", async || {
            (self.account.get(&format!("/glance_{id}")).await.status == 404).then_some(())
        })
        .await;
    }

    /// Waits until the image's container has the given ACL for `right`, which is `read` or `write`.
    pub async fn wait_for_acl(&self, id: &str, right: &str, acl: &str) {
        eventually(&format!("{acl:?} may {right}"), async || {
            let response = self.account.get(&format!("/glance_{id}")).await.expect(200);
            let reported = response.header(&format!("x-container-{right}"));
            (reported.unwrap_or_default() == acl).then_some(())
        })
        .await;
    }

    async fn put(&self, path: &str, headers: &[(&str, &str)], body: &str) {
        let mut request = self.account.call("PUT", path);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let request = request.header("content-length", &body.len().to_string());
        request.body(body.to_owned()).send().await.expect(201);
    }

    async fn keystone_request(&self, method: Method, path: &str, body: Value) -> Value {
        let keystone = &shared_swift().await.keystone;
        keystone.call(&self.token, method, path, &[], body).await.1
    }

    /// Returns the Keystone path of the only trust that this user has created.
    async fn trust_path(&self) -> String {
        let path = format!("/OS-TRUST/trusts?trustor_user_id={}", self.id);
        let all = &self.keystone_request(Method::GET, &path, Value::Null).await["trusts"];
        assert_eq!(all.as_array().unwrap().len(), 1);
        format!("/OS-TRUST/trusts/{}", all[0]["id"].as_str().unwrap())
    }
}

/// Returns data that spans two segments, whose boundary lies within the range that [`assert_serves`] requests.
pub fn two_segment_data() -> Bytes {
    random_bytes(2 * MIB, rand::random())
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn swift_access_uses_any_project_members_keystone_trust() {
    let service = User::new("trustee", &["member"]).await;
    let first = User::login("team", "first", &["admin"]).await;
    let second = User::login("team", "second", &["member"]).await;
    let setup = service.setup(json!({})).await.set("log.level", "trace");
    let mut node = setup.start().await;
    let data = two_segment_data();

    // An application credential cannot create a trust, so it depends on trusts that other users have created.
    let path = format!("/users/{}/application_credentials", second.id);
    let body = json!({"application_credential": {"name": "robot", "secret": "s"}});
    let created = second.keystone_request(Method::POST, &path, body).await;
    let credential = created["application_credential"]["id"].as_str().unwrap();
    let token = (shared_swift().await.keystone)
        .token_of_credential(credential, "s")
        .await;
    let robot =
        |node: &Node| uploading_to(&node.client(), "swift").with_header("x-auth-token", &token);
    let id = robot(&node).create_queued(json!({})).await;
    robot(&node).upload(&id, "data").await.expect(503);
    robot(&node).wait_for_status(&id, "queued").await;
    let imported = import_to_all_stores(
        &node.client().with_header("x-auth-token", &first.token),
        &small_data(),
    )
    .await;
    robot(&node).upload(&id, data.clone()).await.expect(204);
    assert_eq!(location(&robot(&node), &id).await, first.location(&id));
    let object = first.account.get(&format!("/glance_{id}/{id}")).await;
    assert!(object.expect(200).body == data);

    // The trust is stored in Keystone, so it survives a restart. It delegates no more roles than necessary.
    restart_with_cold_cache(&mut node).await;
    assert_serves(&robot(&node), &id, &data).await;
    first.client_for(&node).tag(&id, "again").await.expect(204);
    let trust = first.trust_path().await;
    let given = first
        .keystone_request(Method::GET, &trust, Value::Null)
        .await;
    let roles = given["trust"]["roles"].to_string();
    assert!(
        roles.contains("member") && !roles.contains("admin"),
        "{roles}"
    );

    first
        .keystone_request(Method::DELETE, &trust, Value::Null)
        .await;
    eventually("the node has no way in", async || {
        let id = robot(&node).create_queued(json!({})).await;
        (robot(&node).upload(&id, "data").await.status == 503).then_some(())
    })
    .await;
    for id in [id, imported] {
        second.client_for(&node).remove(&id).await.expect(204);
        second.wait_for_container_removal(&id).await;
    }
    // All tokens start with this prefix, so this checks for any token.
    let log = node.complete_log().await;
    assert!(!log.contains(&token[..6]) && !log.contains(PASSWORD));
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn ossn_0025_acls_follow_image_visibility() {
    let service = User::new("sharer", &["member"]).await;
    let owner = User::new("sharing", &["admin"]).await;
    let address = service.url.split('/').nth(2).unwrap();
    let proxy = FaultProxy::start(address.to_owned(), Fault::Cut, 0, 0).await;
    let endpoint = format!("{}/v1/KEY_{}", proxy.url(), service.project);
    let keys = json!({"endpoint": endpoint, "admin_tenants": ["a", "b"], "public_acl": true});
    let mut node = service.setup(keys).await.start().await;
    let client = owner.client_for(&node);
    let id = client.create_active(json!({}), small_data()).await;
    owner.wait_for_acl(&id, "write", "a:*,b:*").await;
    let member = Client::new(&owner.url).with_header("x-auth-token", &service.token);
    let object = format!("/glance_{id}/{id}");
    member.get(&object).await.expect(403);
    client.share(&id, &service.project).await.expect(200);
    owner
        .wait_for_acl(&id, "read", &format!("{}:*", service.project))
        .await;
    member.get(&object).await.expect(200);

    proxy.fail_after(Fault::Cut, 0);
    wait_for_store_state(&node, "swift", false).await;
    let membership = format!("/v2/images/{id}/members/{}", service.project);
    client.delete(&membership).await.expect(204);
    node.kill();
    node.restart().await;
    wait_for_store_state(&node, "swift", false).await;
    proxy.end_outage();
    owner.wait_for_acl(&id, "read", "").await;

    let client = owner.client_for(&node);
    client
        .replace(&id, "visibility", json!("public"))
        .await
        .expect(200);
    owner.wait_for_acl(&id, "read", "*:*").await;
    client.post_action(&id, "deactivate").await.expect(204);
    owner.wait_for_acl(&id, "read", "").await;

    // By default, a public image gets no read ACL.
    let keys = json!({"admin_tenants": ["a"]});
    // In a cluster, the ACLs are updated by a singleton task.
    let setup = service.setup(keys).await.member(&[free_port()], 0);
    let node = setup.start().await;
    let public = json!({"visibility": "public"});
    let id = owner
        .client_for(&node)
        .create_active(public, small_data())
        .await;
    // One request sets both ACLs, so once the write ACL is there, the read ACL is final.
    owner.wait_for_acl(&id, "write", "a:*").await;
    owner.wait_for_acl(&id, "read", "").await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn killed_upload_leaves_no_container() {
    let service = User::new("sweeper", &["member"]).await;
    let owner = User::new("swept", &["member"]).await;
    let setup = service.setup(json!({})).await;
    let mut node = setup
        .set("workers.reaper.orphan_grace", "1ms")
        .start()
        .await;
    let client = owner.client_for(&node);
    let begin = async || {
        let id = client.create_queued(json!({})).await;
        let mut upload = RawConnection::connect(&node.address()).await;
        let head = format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nx-image-meta-store: swift\r\nx-auth-token: {}\r\n\
             content-type: application/octet-stream\r\ncontent-length: 9999999\r\n\r\n",
            owner.token
        );
        assert!(upload.send(head).await && upload.send(random_bytes(3 * MIB, 1)).await);
        eventually("both segments", async || {
            let listing = owner.account.get(&format!("/glance_{id}")).await;
            (listing.text().matches(&id).count() == 2).then_some(())
        })
        .await;
        (id, upload)
    };
    let ((queued, _one), (deleted, _other)) = tokio::join!(begin(), begin());
    // Simulate two more killed uploads: one before its first segment was stored, and one before its location was
    // recorded.
    let empty = client.create_queued(json!({})).await;
    let orphan = client.create_queued(json!({})).await;
    let kept = client.create_active(json!({}), small_data()).await;
    let object = format!("/glance_{kept}/{kept}");
    let head = owner.account.get(&object).await;
    let note = "x-object-meta-glimpse-put";
    let mark = head.header(note).unwrap().replace(&kept, &orphan);
    client.remove(&orphan).await.expect(204);
    // The node may clean up after `deleted` before it is killed. `missed` simulates the case in which it did not.
    let missed = client.create_queued(json!({})).await;
    let listing = owner
        .account
        .get(&format!("/glance_{deleted}"))
        .await
        .json();
    let segment = format!("/glance_{deleted}/{}", listing[0]["name"].as_str().unwrap());
    client.remove(&missed).await.expect(204);
    client.remove(&deleted).await.expect(204);
    node.kill();
    for id in [&empty, &orphan, &missed, "unknown"] {
        owner.put(&format!("/glance_{id}"), &[], "").await;
    }
    owner
        .put(&segment.replace(&deleted, &missed), &[], "data")
        .await;
    owner
        .put(
            &format!("/glance_{orphan}/{orphan}"),
            &[(note, &mark)],
            "data",
        )
        .await;

    node.configure("workers.reaper.sweep_interval", "1s");
    node.restart().await;
    for id in [&queued, &deleted, &missed, &empty, &orphan] {
        owner.wait_for_container_removal(id).await;
    }
    owner
        .client_for(&node)
        .wait_for_status(&queued, "queued")
        .await;
    owner.account.get(&object).await.expect(200);
    owner.account.get("/glance_unknown").await.expect(200);
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn swift_symlinks_cannot_expose_data_outside_image_container() {
    let service = User::new("reseller", &["admin", "ResellerAdmin"]).await;
    let thief = User::new("thief", &["member"]).await;
    let node = service
        .setup(json!({"use_trusts": false}))
        .await
        .start()
        .await;
    let check = node.command(&["store", "check", "swift"]).await;
    assert_eq!(check.code, Some(0), "{}", check.stdout);
    let admin = service.client_for(&node);
    let client = thief.client_for(&node);
    for user in [&service, &thief] {
        user.put("/private", &[], "").await;
        user.put("/private/secret", &[], "secret").await;
    }
    let own = admin
        .create_active(json!({"owner": thief.project}), small_data())
        .await;
    assert_eq!(location(&admin, &own).await, thief.location(&own));

    // Images registered by location have no hash, so substituted data would not fail verification.
    let taken_over = async || {
        let id = client.create_queued(json!({})).await;
        let object = format!("/glance_{id}/{id}");
        thief.put(&format!("/glance_{id}"), &[], "").await;
        thief.put(&object, &[], "honest").await;
        add_location(&client, &id, "swift", &thief.location(&id))
            .await
            .expect(400);
        add_location(&admin, &id, "swift", &thief.location(&id))
            .await
            .expect(200);
        (id, object)
    };
    let account = format!("KEY_{}", service.project);
    let link = [
        ("x-symlink-target", "private/secret"),
        ("x-symlink-target-account", &account),
    ];
    let (linked, object) = taken_over().await;
    thief.put(&object, &link, "").await;
    let (dynamic, object) = taken_over().await;
    thief.put(&format!("{object}-1"), &link, "").await;
    thief.put(&format!("{object}-2"), &[], "filler").await;
    thief
        .put(
            &object,
            &[("x-object-manifest", &format!("{}-", &object[1..]))],
            "",
        )
        .await;
    let (outward, object) = taken_over().await;
    let manifest = r#"[{"path": "/private/secret"}]"#;
    thief
        .put(&format!("{object}?multipart-manifest=put"), &[], manifest)
        .await;
    for (id, expected) in [(linked, None), (dynamic, Some("filler")), (outward, None)] {
        let response = client
            .call("GET", &format!("/v2/images/{id}/file"))
            .try_send()
            .await
            .ok();
        let data = response.filter(|response| response.status == 200);
        assert_eq!(data.map(|response| response.text()).as_deref(), expected);
        client.remove(&id).await.expect(204);
        thief.wait_for_container_removal(&id).await;
    }
    for user in [&service, &thief] {
        user.account.get("/private/secret").await.expect(200);
    }
}

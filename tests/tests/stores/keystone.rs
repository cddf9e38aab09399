//! Tests for a Swift store that logs in to a real Keystone.

use glimpse_tests::{Client, Keystone, PASSWORD, Swift, eventually};
use reqwest::Method;
use serde_json::json;
use tokio::sync::OnceCell;

use crate::{
    backend::TestBackend,
    helpers::{
        MIB, assert_serves, finish_upload, multipart_data, restart_with_cold_cache, setup,
        small_data, start_stalled_upload, uploading_to, wait_for_store_state,
    },
};

/// Returns the Swift shared by tests that do not disrupt it, because starting one takes seconds. It stops when this
/// process exits.
pub async fn shared_swift() -> &'static Swift {
    static SHARED: OnceCell<Swift> = OnceCell::const_new();
    SHARED
        .get_or_init(async || Swift::start_with_keystone(Keystone::start().await).await)
        .await
}

/// A Keystone user who is a member of a project with the same name.
pub struct Tenant<'a> {
    swift: &'a Swift,
    name: &'a str,
    user: String,
    project: String,
}

impl<'a> Tenant<'a> {
    pub async fn new(swift: &'a Swift, name: &'a str) -> Self {
        let (user, project) = swift.keystone.create_user(name, name, &["member"]).await;
        Self {
            swift,
            name,
            user,
            project,
        }
    }

    /// Creates a container in the tenant's account, with a store configuration that uses the tenant's password.
    pub async fn create_container(&self) -> TestBackend {
        let url = self.swift.keystone.url();
        let user = format!("{0}:{0}", self.name);
        let keys = json!({"auth_url": url, "user": user, "key": PASSWORD});
        TestBackend::create_container(self.login().await, keys).await
    }

    /// Returns a client for the tenant's account with a new token.
    async fn login(&self) -> Client {
        let token = self.swift.keystone.token(self.name, self.name).await;
        self.swift.account(&self.project, &token)
    }
}

async fn is_refused(account: &Client) -> bool {
    account.get("").await.status == 401
}

async fn assert_stores_image(backend: &TestBackend) {
    let mut node = setup([backend]).start().await;
    let data = small_data();
    let id = uploading_to(&node.client(), "swift")
        .create_active(json!({}), data.clone())
        .await;
    backend.wait_for_objects_of(&id, true).await;
    assert_serves(&restart_with_cold_cache(&mut node).await, &id, &data).await;
    node.client().remove(&id).await.expect(204);
    backend.wait_until_empty().await;
}

/// Starts a node with a store that it cannot use, and returns the body of `/ready`.
async fn readiness_with_broken_store(backend: &TestBackend) -> String {
    let node = setup([backend]).start().await;
    wait_for_store_state(&node, "swift", false).await;
    node.admin().get("/ready").await.text()
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn swift_login_accepts_password_or_application_credential() {
    let tenant = Tenant::new(shared_swift().await, "logins").await;
    let mut backend = tenant.create_container().await;
    assert_stores_image(&backend).await;
    backend.set_key("key", "a secret");
    assert!(readiness_with_broken_store(&backend).await.contains("401"));

    let keystone = &tenant.swift.keystone;
    let token = keystone.token("logins", "logins").await;
    let path = format!("/users/{}/application_credentials", tenant.user);
    let body = json!({"application_credential": {"name": "node", "secret": "a secret"}});
    let (_, created) = keystone.call(&token, Method::POST, &path, &[], body).await;
    let id = created["application_credential"]["id"].as_str().unwrap();
    backend.set_key("user", "");
    backend.set_key("application_credential_id", id);
    assert_stores_image(&backend).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn swift_endpoint_is_selected_from_catalog() {
    let swift = shared_swift().await;
    let tenant = Tenant::new(swift, "regions").await;
    for (interface, region, project) in [
        ("internal", "RegionOne", "wrong"),
        ("public", "RegionTwo", "wrong"),
        ("internal", "RegionTwo", tenant.project.as_str()),
    ] {
        let url = swift.url(project);
        swift
            .keystone
            .add_service_endpoint("archive", interface, region, &url)
            .await;
    }
    let mut backend = tenant.create_container().await;
    backend.set_key("service_type", "archive");
    backend.set_key("interface", "internal");
    assert!(
        readiness_with_broken_store(&backend)
            .await
            .contains("2 matching endpoints")
    );
    backend.set_key("region", "RegionTwo");
    assert_stores_image(&backend).await;
}

/// Runs an upload that stores one segment before `meanwhile` and two segments after it.
async fn upload_across(tenant: &Tenant<'_>, backend: &TestBackend, meanwhile: impl AsyncFnOnce()) {
    let mut node = setup([backend]).start().await;
    let data = multipart_data();
    let (id, upload) = start_stalled_upload(&node, "swift", &data, 8 * MIB).await;
    backend.wait_for_objects_of(&id, true).await;
    // This token is newer than the node's, so once it is rejected, the node's is too.
    let witness = tenant.login().await;
    // Use the token now, so that Swift's cache entry for it is also newer than the node's.
    witness.get("").await;
    meanwhile().await;
    // A token issued in the same second as a revocation is revoked too.
    eventually("old tokens are refused and new ones are not", async || {
        (is_refused(&witness).await && !is_refused(&tenant.login().await).await).then_some(())
    })
    .await;
    finish_upload(upload, &data[8 * MIB..], 204).await;
    assert_serves(&restart_with_cold_cache(&mut node).await, &id, &data).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn upload_survives_swift_token_revocation() {
    let tenant = Tenant::new(shared_swift().await, "revoked").await;
    // Setting a password revokes all of the user's tokens.
    upload_across(&tenant, &tenant.create_container().await, async || {
        let keystone = &tenant.swift.keystone;
        let path = format!("/users/{}", tenant.user);
        let admin = keystone.admin_token().await;
        let body = json!({"user": {"password": PASSWORD}});
        keystone.call(&admin, Method::PATCH, &path, &[], body).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn upload_survives_store_token_expiry() {
    let mut swift = Swift::start_with_keystone(Keystone::start().await).await;
    let tenant = Tenant::new(&swift, "expired").await;
    let backend = tenant.create_container().await;
    let name = "expired";
    let user = tenant.user;
    let project = tenant.project;
    // Shorten the tokens only after the setup, which can take longer than that on freshly started servers.
    swift.keystone.shorten_tokens(10).await;
    let tenant = Tenant {
        swift: &swift,
        name,
        user,
        project,
    };
    upload_across(&tenant, &backend, async || {}).await;
}

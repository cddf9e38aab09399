//! Tests what `glimpse doctor` says about the rights of a host's login.

use std::fs;

use glimpse_tests::mock_server;
use serde_json::json;

use super::{Instances, SEED_ALL};
use crate::{
    auth::keystone::{MockKeystone, token_body},
    edge::wait_for_offline_state,
};

const PROBLEM: &str = "can change other projects' images";

/// Returns the doctor's notes on a host whose login has these roles, and whose upstream has this policy file.
async fn doctor_notes(roles: &[&str], policy: &str) -> String {
    let roles = Vec::from_iter(roles.iter().map(|name| json!({"id": name, "name": name})));
    let token = token_body(json!({"roles": roles})).to_string();
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token);
    let log_in = move |_: &str, _: &str| (201, token.clone());
    let auth_url = mock_server("x-subject-token: token", log_in).await;

    let setup = keystone.setup().with_policy(policy);
    let upstream = setup.start().await;

    let nova = Instances::new();
    let setup = nova.edge_setup(&upstream.url(), SEED_ALL);
    let clouds = setup.folder().join("clouds.yaml");
    let auth = json!({"auth_url": auth_url, "username": "edge", "password": "secret", "project_name": "hosts"});
    let text = json!({"clouds": {"host": {"auth": auth}}}).to_string();
    fs::write(&clouds, text).unwrap();
    let edge = setup
        .set("edge.nova.credentials", clouds.to_str().unwrap())
        .set("edge.nova.cloud", "host")
        .start()
        .await;

    wait_for_offline_state(&edge, false).await;
    edge.command_ok(&["doctor", "configuration"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_login_that_can_change_other_projects_images() {
    let admins = "context_is_admin: role:admin or role:image-host or role:operator";
    for (role, policy, expected) in [
        ("Admin", "{}", "has the role admin"),
        ("service", "{}", "has the role service"),
        ("image-host", admins, "remove image-host from"),
        ("operator", admins, "policy makes it an admin"),
    ] {
        let notes = doctor_notes(&[role], policy).await;
        assert!(notes.contains(PROBLEM), "{role}: {notes}");
        assert!(notes.contains(expected), "{role}: {notes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_accepts_a_login_that_only_reads_other_projects_images() {
    let notes = doctor_notes(&["image-host", "member", "reader"], "{}").await;
    assert!(!notes.contains(PROBLEM), "{notes}");
}

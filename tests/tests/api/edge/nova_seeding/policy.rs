//! Tests that an edge leaves an image to Nova if the policy denies its data to a user who could boot it.

use std::fs;

use glimpse_tests::{Node, Persona, Setup, mock_server, wait_until};
use serde_json::json;

use super::{Instances, SEED_ALL, wait_for_state};
use crate::auth::keystone::{MockKeystone, token_body};

const LICENSED: &str = "role:admin or role:licensed or not 'paid':%(name)s";

fn write_rule(folder: &std::path::Path, rule: &str) -> String {
    let file = folder.join("policy.yaml");
    fs::write(&file, json!({"download_image": rule}).to_string()).unwrap();
    file.to_str().unwrap().to_owned()
}

async fn start_with_rule(setup: Setup, rule: &str) -> Node {
    let file = write_rule(setup.folder(), rule);
    let setup = setup.set("auth.policy_file", file);
    setup.set("auth.reread_interval", "50ms").start().await
}

#[tokio::test]
async fn list_marks_the_images_that_some_member_may_not_download() {
    let node = start_with_rule(Setup::trusted(), "@").await;
    let admin = node.client_of(&Persona::admin());
    for (name, visibility) in [
        ("community", "community"),
        ("paid", "public"),
        ("private", "private"),
        ("public", "public"),
        ("shared", "shared"),
    ] {
        let attributes = json!({"name": name, "owner": "tenant", "visibility": visibility});
        admin.create_active(attributes, "data").await;
    }

    let host = node.client_of(&Persona::new("hosts", &["image-host"]));
    let host = host.with_header("glimpse-access", "?1");
    let all = "community paid private public shared";
    for (rule, expected) in [
        (LICENSED, "paid"),
        ("role:member", ""),
        ("role:member and not role:trial", all),
        ("project_id:%(owner)s", "community paid public shared"),
        ("not user_id:someone", all),
        (
            "project_id:%(owner)s or project_id:%(member_id)s",
            "community paid public",
        ),
        ("not project_id:other", all),
    ] {
        write_rule(node.folder(), rule);
        wait_until(rule, async || {
            let list = host.list("visibility=all&sort=name:asc").await.json();
            let images = list["images"].as_array().unwrap().iter();
            let marked = images.filter(|image| image["os_glance_download_restricted"] == true);
            let names = Vec::from_iter(marked.map(|image| image["name"].as_str().unwrap()));
            names.join(" ") == expected
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restricted_image_is_left_to_nova_although_the_login_may_download_it() {
    // This login can also publish the images.
    let token = token_body(json!({"roles": [{"id": "admin", "name": "admin"}]})).to_string();
    let keystone = MockKeystone::start().await;
    keystone.respond_with("200 OK", &token);
    let log_in = move |_: &str, _: &str| (201, token.clone());
    let auth_url = mock_server("x-subject-token: token", log_in).await;
    let upstream = start_with_rule(keystone.setup(), LICENSED).await;
    let admin = upstream.client().with_header("x-auth-token", "token");
    let public = |name: &str| json!({"name": name, "visibility": "public"});
    let paid = admin.create_active(public("paid"), "paid").await;
    let free = admin.create_active(public("free"), "free").await;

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
    wait_for_state(&edge, &free, "seeded", "").await;
    wait_for_state(&edge, &paid, "skipped", "download_image").await;
    assert!(!nova.entry(&paid).exists());

    write_rule(upstream.folder(), "role:admin or 'paid':%(name)s");
    wait_for_state(&edge, &paid, "seeded", "").await;
    wait_until("the newly restricted image is withdrawn", async || {
        !nova.entry(&free).exists()
    })
    .await;
}

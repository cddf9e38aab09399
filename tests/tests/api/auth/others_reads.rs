//! Tests that the responses to a tenant do not depend on what another project has read.

use glimpse_tests::{Client, Node, Persona, Setup, random_bytes, wait_until};
use serde_json::{Value, json};

use crate::edge::edge_setup;

const MIB: usize = 1 << 20;

fn boot_set_path(id: &str) -> String {
    format!("/v2/images/{id}/glimpse/v1/bootset?form=ranges")
}

async fn boot_set(client: &Client, id: &str) -> Value {
    client.get_json(&boot_set_path(id)).await
}

async fn report(client: &Client, id: &str, boot: Value) -> Value {
    let response = client.post(&boot_set_path(id), boot).await;
    response.expect(200).json()
}

async fn publish(node: &Node, mut attributes: Value) -> String {
    attributes["visibility"] = json!("public");
    let admin = node.client_of(&Persona::admin());
    admin
        .create_active(attributes, random_bytes(4 * MIB, 1))
        .await
}

#[tokio::test]
async fn only_an_admin_sees_a_cache_hit() {
    let node = Setup::trusted().start().await;
    let first = edge_setup(&node.url()).start().await;
    let second = edge_setup(&first.url()).start().await;
    let id = publish(&node, json!({})).await;

    for server in [&node, &first, &second] {
        for persona in [Persona::member("alpha"), Persona::member("beta")] {
            let tenant = server.client_of(&persona);
            let path = format!("/v2/images/{id}/file");
            for response in [
                tenant.download(&id).await.expect(200),
                tenant.range(&id, "bytes=0-9").await.expect(206),
                tenant.call("HEAD", &path).send().await.expect(200),
            ] {
                assert_eq!(response.header("cache-status"), None);
            }
        }
        let admin = server.client_of(&Persona::admin());
        let response = admin.range(&id, "bytes=0-9").await.expect(206);
        assert!(response.header("cache-status").unwrap().ends_with("; hit"));
    }
}

#[tokio::test]
async fn tenant_gets_only_the_boots_of_its_own_project() {
    let node = Setup::trusted().start().await;
    let [alpha, beta] = ["alpha", "beta"].map(|name| node.client_of(&Persona::member(name)));
    let host = node.client_of(&Persona::new("hosts", &["image-host"]));
    let booted = publish(&node, json!({"name": "one"})).await;
    let unused = publish(&node, json!({"name": "another"})).await;
    let nothing = boot_set(&beta, &unused).await;

    for _ in 0..4 {
        report(&alpha, &booted, json!({"ranges": [0, 128]})).await;
    }
    let running = json!({"id": 1, "is_running": true, "ranges": [0, 200]});
    report(&alpha, &booted, running).await;
    let seen_by_alpha = boot_set(&alpha, &booted).await;
    assert_eq!(seen_by_alpha["provisional"], json!([0, 200]));
    assert_eq!(boot_set(&host, &booted).await, seen_by_alpha);

    assert_eq!(boot_set(&beta, &booted).await, nothing);
    let lists = format!("/v2/images/{booted}/glimpse/v1/bootset");
    assert_eq!(beta.get(&lists).await.json(), json!({"boots": []}));

    // These boots add nothing to those of the other project.
    for boot in [
        json!({"id": 1, "is_running": true, "ranges": [0, 4]}),
        json!({"id": 1, "ranges": [0, 8]}),
    ] {
        let expected = report(&beta, &unused, boot.clone()).await;
        assert_eq!(report(&beta, &booted, boot).await, expected);
    }
    assert_eq!(boot_set(&alpha, &booted).await, seen_by_alpha);
}

#[tokio::test]
async fn tenant_inherits_only_the_boots_of_its_own_project() {
    let node = Setup::trusted().start().await;
    let [alpha, beta] = ["alpha", "beta"].map(|name| node.client_of(&Persona::member(name)));
    let parent = publish(&node, json!({})).await;
    let child = publish(&node, json!({"base_image_ref": parent})).await;

    // Both boots have the same size, by which a node recognizes a set that it has derived.
    for (client, ranges) in [(&alpha, json!([0, 8])), (&beta, json!([64, 8]))] {
        assert_eq!(boot_set(client, &child).await["provisional"], json!([]));
        report(client, &parent, json!({"ranges": ranges})).await;
        wait_until("the image inherits the project's own boot", async || {
            boot_set(client, &child).await["provisional"] == ranges
        })
        .await;
    }
}

#[tokio::test]
async fn prefetch_does_not_show_the_size_of_another_projects_boot() {
    let node = Setup::trusted().start().await;
    let edge = edge_setup(&node.url()).start().await;
    let id = publish(&node, json!({})).await;
    let alpha = Persona::member("alpha");
    report(&node.client_of(&alpha), &id, json!({"ranges": [0, 128]})).await;

    let path = format!("/v2/images/{id}/glimpse/v1/prefetch?only=bootset");
    for (persona, total) in [
        (alpha, 2 * MIB),
        (Persona::member("beta"), 0),
        (Persona::admin(), 2 * MIB),
    ] {
        let client = edge.client_of(&persona);
        let lines = client.call("POST", &path).send().await.expect(200).text();
        let last: Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
        assert_eq!(last, json!({"done": total, "total": total, "end": "ok"}));
    }
}

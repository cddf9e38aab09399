//! Tests that false reports cannot crowd compute hosts out of the nodes' list of edges.

use glimpse_tests::{Client, Node, Setup, wait_until};
use serde_json::{Value, json};

use super::{COMPUTE, Host, client_in, start_node};

/// The number of edges without a login that a node lists.
const MAX_EDGES_WITHOUT_KEY: usize = 100;

/// Sends a false report twice, as a real edge would in time.
async fn send_false_report(client: &Client, id: &str) {
    let report = json!({
        "id": id, "name": id, "host": "compute-1", "version": "1", "problems": [], "problem_count": 0,
    });
    for _ in 0..2 {
        let body = json!({"tickets": {}, "edge": report});
        client.post("/v2/glimpse/v1/events", body).await.expect(200);
    }
}

/// Returns the number of listed edges whose field `project` has this value.
async fn count_edges(node: &Node, project: Value) -> usize {
    let list = node.admin().get_json("/console/api/edges").await;
    let edges = list["edges"].as_array().unwrap().iter();
    edges.filter(|edge| edge["project"] == project).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_host_is_listed_under_its_project_after_flood() {
    let node = start_node(Setup::new()).await;
    let stranger = node.client();
    let forged = stranger.with_header(
        "glimpse-subscriber",
        &format!("{}.{COMPUTE}", "0".repeat(64)),
    );
    for number in 0..MAX_EDGES_WITHOUT_KEY {
        send_false_report(&stranger, &format!("anonymous {number}")).await;
        send_false_report(&forged, &format!("forged {number}")).await;
    }
    assert_eq!(count_edges(&node, Value::Null).await, MAX_EDGES_WITHOUT_KEY);
    assert_eq!(count_edges(&node, json!(COMPUTE)).await, 0);

    // There is no image, so no download can have given the host its key.
    let _host = Host::start(&node).await;
    wait_until("the host is listed", async || {
        count_edges(&node, json!(COMPUTE)).await == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn report_of_tenant_is_listed_under_its_own_project() {
    let node = start_node(Setup::new()).await;
    let tenant = client_in("tenant", &node);
    let id = tenant.create_active(json!({}), "data").await;
    let download = tenant
        .with_header("glimpse-ticket", "?1")
        .download(&id)
        .await
        .expect(200);
    let key = download.header("glimpse-subscriber").unwrap();

    send_false_report(
        &node.client().with_header("glimpse-subscriber", key),
        "false",
    )
    .await;
    assert_eq!(count_edges(&node, json!("tenant")).await, 1);
    assert_eq!(count_edges(&node, json!(COMPUTE)).await, 0);
}

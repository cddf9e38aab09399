//! Checks every cell of the table in `docs/reference/edge.md` that says which callers may read what at an edge.

use glimpse_tests::{Client, Fault, Persona, eventually, wait_until};
use serde_json::json;

use super::{
    MIB, UpstreamNode, chunk_start_range, owner_client, wait_for_download_status,
    wait_for_offline_state,
};

/// When a caller's access is revoked, relative to the outage.
#[derive(Clone, Copy, PartialEq)]
enum RevocationTime {
    Never,
    Before,
    During,
}

/// One row of the table: the caller, what is revoked and when, and the expected statuses.
///
/// `before` is the status before any outage, or `None` if the caller makes no request then. `statuses` holds the status
/// during an outage, during a second outage with no request from the caller in between, and after the link is restored.
struct Row {
    name: &'static str,
    who: Persona,
    revoked: (&'static str, RevocationTime),
    before: Option<u16>,
    statuses: [u16; 3],
}

fn access_table_rows() -> Vec<Row> {
    let member = || Persona::member("member");
    let row = |name, who, revoked, before, statuses| Row {
        name,
        who,
        revoked,
        before,
        statuses,
    };
    let kept = ("", RevocationTime::Never);
    vec![
        row("authorized", member(), kept, Some(200), [200, 200, 200]),
        row(
            "has access, but made no earlier request",
            member(),
            kept,
            None,
            [503, 503, 200],
        ),
        row(
            "in another project",
            Persona::member("other"),
            kept,
            Some(404),
            [503, 503, 404],
        ),
        row(
            "may see the image, but not download it",
            Persona::reader("owner"),
            kept,
            Some(403),
            [503, 503, 403],
        ),
        row(
            "image deactivated before the outage",
            member(),
            ("deactivate", RevocationTime::Before),
            Some(403),
            [503, 503, 403],
        ),
        row(
            "image deleted before the outage",
            member(),
            ("delete", RevocationTime::Before),
            Some(404),
            [503, 503, 404],
        ),
        row(
            "membership removed before the outage",
            member(),
            ("unshare", RevocationTime::Before),
            Some(404),
            [503, 503, 404],
        ),
        row(
            "image deactivated during the outage",
            member(),
            ("deactivate", RevocationTime::During),
            Some(200),
            [200, 503, 403],
        ),
        row(
            "image deleted during the outage",
            member(),
            ("delete", RevocationTime::During),
            Some(200),
            [200, 503, 404],
        ),
        row(
            "membership removed during the outage",
            member(),
            ("unshare", RevocationTime::During),
            Some(200),
            [200, 503, 404],
        ),
    ]
}

async fn revoke(admin: &Client, id: &str, how: &str) {
    let done = match how {
        "deactivate" => admin.post_action(id, how).await,
        "delete" => admin.remove(id).await,
        _ => {
            admin
                .delete(&format!("/v2/images/{id}/members/member"))
                .await
        }
    };
    done.expect(204);
}

async fn assert_table_holds(upstream: UpstreamNode, authorization_ttl: &str) {
    let edge = upstream
        .edge_setup()
        .set("edge.authorization_ttl", authorization_ttl)
        .start()
        .await;
    let admin = upstream.admin();
    let mut cases = Vec::new();
    for row in access_table_rows() {
        let (id, _) = upstream.upload_image(1000, cases.len() as u64).await;
        let client = edge.client_of(&row.who);
        admin.share(&id, "member").await.expect(200);
        owner_client(&edge).download(&id).await.expect(200);
        if let (how, RevocationTime::Before) = row.revoked {
            client.download(&id).await.expect(200);
            revoke(&admin, &id, how).await;
        }
        if let Some(status) = row.before {
            wait_for_download_status(&client, &id, status).await;
        }
        cases.push((row, id, client));
    }
    let column = async |at: usize| {
        for (row, id, client) in &cases {
            let response = client.download(id).await;
            assert_eq!(
                response.status, row.statuses[at],
                "{}, column {at}",
                row.name
            );
            assert_eq!(
                response.header("glimpse-offline").is_some(),
                at < 2,
                "{}",
                row.name
            );
            if at < 2 {
                assert_eq!(
                    client.show(id).await.status,
                    row.statuses[at],
                    "{}",
                    row.name
                );
            }
        }
    };
    upstream.cut_link(&edge).await;
    for (row, id, _) in cases
        .iter()
        .filter(|(row, ..)| row.revoked.1 == RevocationTime::During)
    {
        revoke(&admin, id, row.revoked.0).await;
    }
    column(0).await;
    upstream.restore_link(&edge).await;
    // Seven authorizations remain: the caller whose access was confirmed, and the owners of images that are neither
    // deleted nor deactivated.
    edge.wait_for_metric("edge_rights", |value| value == 7.0)
        .await;
    upstream.cut_link(&edge).await;
    column(1).await;
    upstream.restore_link(&edge).await;
    column(2).await;
}

#[tokio::test]
async fn offline_edge_authorizes_as_documented_with_glimpse_upstream() {
    assert_table_holds(UpstreamNode::start().await, "10m").await;
}

#[tokio::test]
async fn offline_edge_authorizes_as_documented_without_chunk_api() {
    assert_table_holds(UpstreamNode::without_chunk_api().await, "200ms").await;
}

#[test]
fn offline_access_table_matches_documentation() {
    let document = include_str!("../../../../docs/reference/edge.md");
    for Row {
        name,
        before,
        statuses: [during, again, after],
        ..
    } in access_table_rows()
    {
        let before = before.map_or("-".to_owned(), |status| status.to_string());
        let line = format!("| {name} | {before} | {during} | {after} | {again} |");
        assert!(document.contains(&line), "{line}");
    }
}

#[tokio::test]
async fn authorization_expires_after_offline_grace() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("edge.authorization_ttl", "1ms")
        .set("edge.offline_grace", "1s")
        .start()
        .await;
    let (id, _) = upstream.upload_image(1000, 1).await;
    owner_client(&edge).download(&id).await.expect(200);
    upstream.cut_link(&edge).await;
    wait_for_download_status(&owner_client(&edge), &id, 503).await;
}

#[tokio::test]
async fn offline_edge_serves_only_cached_images() {
    let upstream = UpstreamNode::start().await;
    let setup = upstream
        .edge_setup()
        .set("edge.authorization_ttl", "1ms")
        .set("edge.health_timeout", "3s");
    let ((id, data), (other, _)) = (
        upstream.upload_image(3 * MIB, 2).await,
        upstream.upload_image(9, 3).await,
    );
    let edge = setup.start().await;
    let client = owner_client(&edge);
    upstream
        .admin()
        .replace(&id, "name", json!("held one"))
        .await
        .expect(200);
    client.range(&id, &chunk_start_range(1)).await.expect(206);
    let (whole, _) = upstream.upload_image(9, 7).await;
    client.download(&whole).await.expect(200);
    client
        .call("HEAD", &format!("/v2/images/{other}/file"))
        .send()
        .await
        .expect(200);
    let schema = client.get("/v2/schemas/image").await.expect(200).body;
    // The link stalls silently, so the edge finds out only during the request.
    upstream.link.fail_after(Fault::Stall, 0);
    let part = client.range(&id, &chunk_start_range(1)).await.expect(206);
    assert_eq!(part.body, data[MIB..][..100]);
    assert!(part.header("age").is_some() && part.header("glimpse-offline").is_some());
    wait_for_offline_state(&edge, true).await;
    assert_eq!(client.show(&id).await.expect(200).field("name"), "held one");
    assert_eq!(client.get("/v2/schemas/image").await.body, schema);
    let list = client.list("name=held+one&limit=20").await.expect(200);
    assert!(list.ids("images") == [id.as_str()] && list.header("glimpse-offline").is_some());
    for query in ["name=eq:held+one", "name=in:a,%22held+one%22"] {
        assert_eq!(client.list(query).await.ids("images"), [id.as_str()]);
    }
    let all = client.list("").await.json()["images"].take();
    let held = |id: &str| {
        all.as_array()
            .unwrap()
            .iter()
            .find(|one| one["id"] == id)
            .map(|one| one["glimpse_held"].as_str())
    };
    assert_eq!(
        [held(&id), held(&whole), held(&other)],
        [Some(Some("part")), Some(Some("all")), None]
    );
    for query in [
        "name=held+one&os_hidden=true".to_owned(),
        format!("name=held+one&marker={id}"),
        format!("name=eq:{}", &id[..8]),
    ] {
        assert_eq!(client.list(&query).await.expect(200).ids("images"), [""; 0]);
    }
    for refused in [
        client.list("name=another").await,
        client.list("tag=another").await,
        client.list(&format!("id={other}")).await,
        client.range(&id, &chunk_start_range(2)).await,
        client.download(&id).await,
        client.download(&other).await,
        client.create(json!({})).await,
        client.remove(&id).await,
        edge.client().list("").await,
        edge.client().get("/v2/schemas/image").await,
    ] {
        let refused = refused.expect(503);
        assert!(
            refused.header("retry-after").is_some()
                && refused.text().contains("upstream is unreachable")
        );
    }
    edge.admin().get("/ready").await.expect(200);
    upstream.restore_link(&edge).await;
    assert_eq!(client.list_all("").await.len(), 3);
}

#[tokio::test]
async fn offline_restart_preserves_authorization_state() {
    let upstream = UpstreamNode::start().await;
    let mut edge = upstream.edge_setup().start().await;
    let ((kept, data), (gone, _)) = (
        upstream.upload_image(2 * MIB, 4).await,
        upstream.upload_image(9, 5).await,
    );
    for id in [&kept, &gone] {
        owner_client(&edge).download(id).await.expect(200);
    }
    edge.stop().await;
    edge.restart().await;
    upstream.admin().remove(&gone).await.expect(204);
    wait_until("the revocation is on the disk", || async {
        let saved = std::fs::read_to_string(edge.data_dir().join("edge/RIGHTS")).unwrap();
        !saved.contains(&gone)
    })
    .await;
    upstream.cut_link(&edge).await;
    edge.kill();
    edge.restart().await;
    wait_for_offline_state(&edge, true).await;
    assert!(owner_client(&edge).download(&kept).await.expect(200).body == data);
    owner_client(&edge).download(&gone).await.expect(503);
    edge.client_of(&Persona::member("other"))
        .download(&kept)
        .await
        .expect(503);
}

#[tokio::test]
async fn failed_save_of_authorizations_is_retried() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (id, _) = upstream.upload_image(9, 6).await;
    let file = edge.data_dir().join("edge/RIGHTS");
    eventually("a directory blocks the file", async || {
        std::fs::remove_file(&file).ok()?;
        std::fs::create_dir(&file).ok()
    })
    .await;
    owner_client(&edge).download(&id).await.expect(200);
    edge.wait_for_log("cannot save the edge's state").await;
    std::fs::remove_dir(&file).unwrap();
    eventually("the authorization is saved", async || {
        let saved = std::fs::read_to_string(&file).ok()?;
        saved.contains(&id).then_some(())
    })
    .await;
}

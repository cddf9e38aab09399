//! Tests block deltas on compressed qcow2 files made by the real `qemu-img`.

use glimpse_tests::{compressed_qcow2, random_bytes};
use serde_json::json;

use super::{MIB, UpstreamNode, link_share, owner_client};

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn compressed_snapshot_gets_deltas_against_its_parent() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let client = owner_client(&upstream.node);
    let mut disk = Vec::from_iter(random_bytes(16 * MIB, 1).iter().map(|byte| byte & 0x3f));
    let attributes = json!({"name": "debian", "disk_format": "qcow2"});
    let parent = client
        .create_active(attributes, compressed_qcow2(&disk))
        .await;
    owner_client(&edge).download(&parent).await.expect(200);

    // Each changed cluster gets shorter, which moves all later ones in the file.
    for part in disk.chunks_mut(2 * MIB) {
        part[8192..12_288].fill(7);
    }
    let snapshot = compressed_qcow2(&disk);
    let attributes =
        json!({"name": "web server", "disk_format": "qcow2", "base_image_ref": parent});
    let share = link_share(&upstream, &edge, attributes.clone(), snapshot.clone()).await;
    assert!(share < 0.2, "{share}");
    assert_eq!(edge.metric("delta_fallbacks_total").await, 0.0);

    // A receiver that does not ask for unaligned blocks cannot read them.
    let id = client.create_active(attributes, snapshot).await;
    for (parameter, is_delta) in [("&unaligned=1", true), ("", false)] {
        let path = format!("/v2/images/{id}/glimpse/v1/chunks?at=3&base={parent}{parameter}");
        let frame = client.get(&path).await.expect(200);
        assert_eq!(frame.body.len() < MIB / 2, is_delta, "{parameter}");
    }
}

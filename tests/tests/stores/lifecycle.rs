//! Tests the life cycle of an image in one store, from upload to deletion.

use futures_util::stream;
use glimpse_tests::{Origin, md5_hex, random_bytes};
use serde_json::json;

use crate::{
    backend::{TestBackend, run, run_tool},
    helpers::{
        MIB, add_location, assert_read_once, assert_serves, bytes_read_from, multipart_data,
        restart_with_cold_cache, setup, small_data, uploading_to,
    },
};

async fn check_lifecycle(backend: TestBackend) {
    let mut node = setup([&backend]).start().await;
    let client = uploading_to(&node.client(), backend.kind);
    let mut images = Vec::new();
    for make in [small_data, multipart_data] {
        let (sized, chunked) = (make(), make());
        images.push((client.create_active(json!({}), sized.clone()).await, sized));
        let id = client.create_queued(json!({})).await;
        let pieces = stream::iter([chunked.clone()]);
        client.upload_chunked(&id, pieces).await.expect(204);
        images.push((id, chunked));
    }
    let total: usize = images.iter().map(|(_, data)| data.len()).sum();
    let written = node
        .metric_with_labels("store_bytes_total", &[backend.kind, "write"])
        .await;
    assert_eq!(written as usize, total);

    let client = restart_with_cold_cache(&mut node).await;
    for (id, data) in &images {
        let image = client.show(id).await;
        assert_eq!(image.field("stores"), backend.kind);
        assert_eq!(image.field("checksum"), md5_hex(data));
        backend.wait_for_objects_of(id, true).await;
        assert_serves(&client, id, data).await;
        client.remove(id).await.expect(204);
    }
    assert_read_once(&node, backend.kind, total).await;
    backend.wait_until_empty().await;
    assert_eq!(node.metric("store_failures_total").await, 0.0);
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn image_lifecycle_works_on_rbd() {
    check_lifecycle(TestBackend::rbd().await).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn image_lifecycle_works_on_s3() {
    check_lifecycle(TestBackend::s3().await).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn image_lifecycle_works_on_swift() {
    check_lifecycle(TestBackend::swift().await).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn long_cold_download_reads_each_chunk_once() {
    let backend = TestBackend::s3().await;
    let mut node = setup([&backend]).start().await;
    // The image spans several requests. One would begin with a chunk of zeros, which is never read.
    let mut data = random_bytes(100 * MIB + 7, 1).to_vec();
    data[48 * MIB..49 * MIB].fill(0);
    let data = bytes::Bytes::from(data);
    let client = uploading_to(&node.client(), backend.kind);
    let id = client.create_active(json!({}), data.clone()).await;
    let client = restart_with_cold_cache(&mut node).await;
    assert!(client.download(&id).await.expect(200).body == data);
    assert_read_once(&node, backend.kind, data.len() - MIB).await;
    client.remove(&id).await.expect(204);
    backend.wait_until_empty().await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn qemu_reads_cold_image_from_each_store() {
    let backends = TestBackend::create_all().await;
    let mut node = setup(&backends).http_store("web").start().await;
    let [raw, qcow2] = ["raw", "qcow2"].map(|name| node.folder().join(name).display().to_string());
    std::fs::write(&raw, random_bytes(6 * MIB, 1)).unwrap();
    run("qemu-img", &["convert", "-O", "qcow2", &raw, &qcow2]).await;
    let origin = Origin::start().await;
    let data = std::fs::read(&qcow2).unwrap();
    origin.put("image", &data);
    for kind in ["rbd", "s3", "swift", "local", "web"] {
        let client = uploading_to(&node.client(), kind);
        let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
        match kind {
            "web" => add_location(&client, &id, kind, &origin.url("image"))
                .await
                .expect(200),
            _ => client.upload(&id, data.clone()).await.expect(204),
        };
        restart_with_cold_cache(&mut node).await;
        let url = format!("http://{}/v2/images/{id}/file", node.address());
        run("qemu-img", &["compare", "-f", "qcow2", &url, &raw]).await;
        assert!(bytes_read_from(&node, kind).await >= 6 * MIB, "{kind}");
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn store_details_identify_backends() {
    let backends = TestBackend::create_all().await;
    let [rbd, _, swift] = &backends;
    let node = setup(&backends).start().await;
    // The node learns the Ceph cluster's ID only after it has connected.
    uploading_to(&node.client(), "rbd")
        .create_active(json!({}), small_data())
        .await;
    let all = node.client().get("/v2/info/stores/detail").await.json();
    let of = |kind: &str| {
        let mut stores = all["stores"].as_array().unwrap().iter();
        &stores.find(|store| store["type"] == kind).unwrap()["properties"]
    };
    assert_eq!(of("rbd")["fsid"], run_tool("ceph-conf fsid").await);
    assert_eq!(of("rbd")["pool"], rbd.name);
    assert_eq!(of("rbd")["chunk_size"], 4 * MIB);
    assert_eq!(of("s3")["s3_store_large_object_chunk_size"], 5 * MIB);
    assert_eq!(of("swift")["container"], swift.name);
}

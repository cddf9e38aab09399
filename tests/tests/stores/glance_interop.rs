//! Tests a node and Glance on the same RBD pool, S3 bucket and Swift container. Each must serve and delete what the
//! other has written.
//!
//! The `exchange` stage installs Glance and sets `GLIMPSE_REFERENCE` to its Python environment.

use std::{path::Path, process::Command};

use bytes::Bytes;
use futures_util::{future::join_all, stream};
use glimpse_tests::{Client, Persona, Script};
use serde_json::json;

use crate::{
    backend::{TestBackend, server_variable},
    helpers::{
        MIB, add_location, assert_serves, location, multipart_data, setup, small_data, uploading_to,
    },
    keystone::{Tenant, shared_swift},
    tenants::{User, two_segment_data},
};

/// Starts Glance with stores of the same names as the node's, configured so that [`multipart_data`] data spans several parts
/// there too.
async fn start_glance(folder: &Path, [rbd, s3, swift]: &[TestBackend; 3]) -> (Script, Client) {
    let [url, user, key, container] =
        ["auth_url", "user", "key", "container"].map(|key| swift.key(key));
    let login = format!("[ref1]\nauth_address = {url}\nuser = {user}\nkey = {key}\n");
    let logins = folder.join("swift.conf").display().to_string();
    std::fs::write(&logins, login).unwrap();
    let [ceph_conf, user, pool] = ["ceph_conf", "user", "pool"].map(|key| rbd.key(key));
    let [host, access, secret, bucket] =
        ["endpoint", "access_key", "secret_key", "bucket"].map(|key| s3.key(key));
    let stores = format!(
        "
[DEFAULT]
enabled_backends = store1:file,rbd:rbd,s3:s3,swift:swift
[rbd]
rbd_store_ceph_conf = {ceph_conf}
rbd_store_user = {user}
rbd_store_pool = {pool}
[s3]
s3_store_host = {host}
s3_store_access_key = {access}
s3_store_secret_key = {secret}
s3_store_bucket = {bucket}
s3_store_bucket_url_format = path
s3_store_large_object_size = 5
s3_store_large_object_chunk_size = 5
[swift]
default_swift_reference = ref1
swift_store_config_file = {logins}
swift_store_container = {container}
swift_store_large_object_size = 5
swift_store_large_object_chunk_size = 5
"
    );
    start_glance_with_stores(folder, &stores).await
}

/// Starts Glance with `stores` appended to its configuration.
async fn start_glance_with_stores(folder: &Path, stores: &str) -> (Script, Client) {
    let mut serve = Command::new("python3");
    serve
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("differential/serve.py"))
        .arg(server_variable("GLIMPSE_REFERENCE"))
        .arg(folder)
        .arg(stores);
    let (script, url) = Script::start(&mut serve).await;
    (script, Client::new(&url))
}

/// Splits data into small pieces, because Glance's HTTP server does not accept large chunks.
fn split_body(data: &Bytes) -> Vec<Bytes> {
    data.chunks(64 << 10).map(Bytes::copy_from_slice).collect()
}

async fn upload(writer: &Client, id: &str, kind: &str, data: &Bytes) {
    // Use a chunked upload here. When Glance knows the size, it declares the last Swift segment as full-sized, however
    // short that segment is.
    let response = if kind == "swift" && data.len() > MIB {
        writer
            .upload_chunked(id, stream::iter(split_body(data)))
            .await
    } else {
        writer.upload(id, data.clone()).await
    };
    response.expect(204);
}

/// Uploads an image through `writer`, then registers it with `reader` by location, under the same ID.
async fn hand_over(
    writer: &Client,
    reader: &Client,
    backend: &TestBackend,
    data: &Bytes,
) -> String {
    let (writer, id) = (
        uploading_to(writer, backend.kind),
        writer.create_queued(json!({})).await,
    );
    upload(&writer, &id, backend.kind, data).await;
    backend.wait_for_objects_of(&id, true).await;
    let url = match backend.kind {
        // Neither service accepts a `swift+config` URL from a client.
        "swift" => backend.url(&id).await,
        _ => location(&writer, &id).await,
    };
    reader.create_queued(json!({"id": id})).await;
    let image = add_location(reader, &id, backend.kind, &url)
        .await
        .expect(200);
    assert_eq!(image.json()["size"], data.len(), "{url}");
    id
}

#[tokio::test]
#[ignore = "needs Ceph, Swift and the reference: cargo xtask test --stage exchange"]
async fn store_objects_are_interchangeable_with_glance() {
    // Glance can log in to Swift only through Keystone.
    let swift = async {
        Tenant::new(shared_swift().await, "exchange")
            .await
            .create_container()
            .await
    };
    let backends: [TestBackend; 3] =
        tokio::join!(TestBackend::rbd(), TestBackend::s3(), swift).into();
    let node = setup(&backends).start().await;
    let (_script, theirs) = start_glance(node.folder(), &backends).await;
    let ours = node.client();
    let theirs = theirs.as_persona(&Persona::admin());
    let both_ways = async |backend| {
        for make in [small_data, multipart_data] {
            let data = make();
            let id = hand_over(&theirs, &ours, backend, &data).await;
            let spelling = location(&theirs, &id).await;
            assert_eq!(location(&ours, &id).await, spelling);
            assert_serves(&ours, &id, &data).await;
            ours.remove(&id).await.expect(204);
            backend.wait_until_empty().await;

            let next = hand_over(&ours, &theirs, backend, &data).await;
            assert_eq!(location(&ours, &next).await, spelling.replace(&id, &next));
            // Glance does not support range requests for these stores.
            assert!(theirs.download(&next).await.expect(200).body == data);
            theirs.remove(&next).await.expect(204);
            backend.wait_until_empty().await;
        }
    };
    join_all(backends.iter().map(both_ways)).await;

    // Glance also reads and deletes nested manifests, which the three parts get under this limit.
    let [.., mut swift] = backends;
    swift.store["swift"]["max_manifest_segments"] = json!(2);
    let nesting = setup([&swift]).start().await;
    let data = multipart_data();
    let id = hand_over(&nesting.client(), &theirs, &swift, &data).await;
    swift.wait_for_objects_of("-90002", true).await;
    assert!(theirs.download(&id).await.expect(200).body == data);
    theirs.remove(&id).await.expect(204);
    swift.wait_until_empty().await;
}

#[tokio::test]
#[ignore = "needs Ceph, Swift and the reference: cargo xtask test --stage exchange"]
async fn multi_tenant_swift_is_interchangeable_with_glance() {
    let service = User::new("exchanger", &["member"]).await;
    let owner = User::new("exchanging", &["admin"]).await;
    let keys = json!({"public_acl": true});
    let node = service.setup(keys).await.start().await;
    let stores = "
[DEFAULT]
enabled_backends = store1:file,swift:swift
[swift]
swift_store_multi_tenant = true
swift_store_container = glance
swift_store_use_trusts = false
swift_store_create_container_on_put = true
swift_store_large_object_size = 1
swift_store_large_object_chunk_size = 1
";
    let (_script, theirs) = start_glance_with_stores(node.folder(), stores).await;
    let catalog = json!([{"type": "object-store", "endpoints": [{"publicURL": owner.url}]}]);
    let theirs = uploading_to(&theirs, "swift")
        .as_persona(&Persona::new(
            &owner.project,
            &["admin", "member", "reader"],
        ))
        .with_header("x-auth-token", &owner.token)
        .with_header("x-service-catalog", &catalog.to_string());
    let ours = owner.client_for(&node);
    for (writer, reader, has_ranges) in [(&ours, &theirs, false), (&theirs, &ours, true)] {
        for data in [small_data(), two_segment_data()] {
            let id = writer
                .create_queued(json!({"visibility": "community"}))
                .await;
            upload(writer, &id, "swift", &data).await;
            owner.wait_for_acl(&id, "read", "*:*").await;
            let url = location(writer, &id).await;
            assert_eq!(url, owner.location(&id));
            reader.create_queued(json!({"id": id})).await;
            add_location(reader, &id, "swift", &url).await.expect(200);
            if has_ranges {
                assert_serves(reader, &id, &data).await
            } else {
                assert!(reader.download(&id).await.expect(200).body == data)
            }
            reader.remove(&id).await.expect(204);
            owner.wait_for_container_removal(&id).await;
        }
    }
}

//! Tests of the `swift` driver with large objects created by other software, and with logins that need no Keystone.

use std::{fs, mem, time::Duration};

use bytes::Bytes;
use glimpse_store::{
    Capacity, StoreError,
    testing::{collect, list, sample},
};
use glimpse_tests::eventually;
use http::Method;
use serde_json::{Value, json};

use crate::{
    MIB, assert_object_contains, env,
    http_server::{self, Reply, Request},
    proxy::{Fault, FaultTarget, Proxy},
    round_trip,
    test_container::{Driver, GATEWAY, SWIFT, TestContainer, send},
    upload,
};

/// Uploads the segments `image-00001` to `image-00003`, named as Glance names them, and returns their data.
async fn put_segments(container: &TestContainer) -> Bytes {
    send(container.request(Method::PUT, "")).await;
    let data = sample(2 * MIB + 5, 0);
    for (number, segment) in (1..).zip(data.chunks(MIB)) {
        let request = container.request(Method::PUT, &format!("/image-{number:05}"));
        send(request.body(segment.to_vec())).await;
    }
    data
}

async fn put_dynamic(container: &TestContainer, name: &str, prefix: &str) {
    let request = container
        .request(Method::PUT, name)
        .header("content-length", 0);
    send(request.header("x-object-manifest", format!("{}/{prefix}", container.name))).await;
}

async fn assert_read_and_delete(container: TestContainer, data: &Bytes) {
    let store = container.store();
    let [image] = &list(&*store).await[..] else {
        panic!("segments are listed");
    };
    assert_eq!(image.size, data.len() as u64);
    assert!(store.stat(&image.url).await.unwrap().foreign);
    assert_eq!(store.attempts(None).await.unwrap(), []);
    assert_object_contains(&*store, &image.url, data).await;
    for start in [1, MIB - 2, MIB, 2 * MIB + 1] {
        let got = collect(&*store, &image.url, start as u64..start as u64 + 4).await;
        assert_eq!(got.unwrap(), data[start..][..4]);
    }
    store.delete(&image.url).await.unwrap();
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn glance_dynamic_large_objects_are_supported() {
    for server in [SWIFT, GATEWAY] {
        let container = TestContainer::new(server, Driver::Swift).await;
        let data = put_segments(&container).await;
        put_dynamic(&container, "/image", "image-").await;

        // Deleting a manifest that points at another object's segments must not delete those segments.
        put_dynamic(&container, "/alias", "image-").await;
        let store = container.store();
        store
            .delete(&store.urls("alias").unwrap()[0])
            .await
            .unwrap();
        assert_read_and_delete(container, &data).await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn nested_static_large_objects_are_supported() {
    let container = TestContainer::new(SWIFT, Driver::Swift).await;
    let data = put_segments(&container).await;
    for (name, segments) in [
        ("in/a folder", ["image-00001", "image-00002"]),
        ("image", ["in/a folder", "image-00003"]),
    ] {
        let manifest = segments.map(|name| json!({"path": format!("/{}/{name}", container.name)}));
        let request = container.request(Method::PUT, &format!("/{name}?multipart-manifest=put"));
        send(request.json(&manifest)).await;
    }
    assert_read_and_delete(container, &data).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn missing_segment_fails_reads_but_not_deletion() {
    for server in [SWIFT, GATEWAY] {
        for driver in [Driver::Swift, Driver::SwiftDynamic] {
            let mut container = TestContainer::new(server, driver).await;
            let store = container.store();
            let url = upload(&*store, "image", &sample(3 * MIB, 0)).await.unwrap();
            let name = store.stat(&url).await.unwrap().parts.unwrap();
            send(container.request(Method::DELETE, &container.list_all().await[2])).await;
            // The gateway stalls at the missing segment, so use a short timeout.
            container.settings.timeout = Duration::from_secs(1);
            let impatient = container.store();
            fails!(collect(&*impatient, &url, 0..3 << 20), _);
            if driver == Driver::SwiftDynamic {
                // The server serves the third segment at this offset, because the second is gone.
                fails!(
                    store.get_part(&url, 1 << 20..2 << 20, &name),
                    StoreError::Damaged(_)
                );
            }
            store.delete(&url).await.unwrap();
            container.assert_empty_and_remove().await;
        }
    }
}

/// Returns the names of all versions in a container, including the current ones.
async fn list_versions(container: &TestContainer) -> Vec<String> {
    let listing = send(container.request(Method::GET, "?versions&format=json")).await;
    let listing: Vec<Value> = listing.json().await.unwrap();
    let name = |version: &Value| version["name"].as_str().unwrap().to_owned();
    listing.iter().map(name).collect()
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_deletion_removes_every_version_of_only_its_object() {
    for (header, is_suspended) in [
        ("x-versions-enabled", false),
        ("x-versions-enabled", true),
        ("x-history-location", false),
        ("x-versions-location", false),
    ] {
        let container = TestContainer::new(SWIFT, Driver::Swift).await;
        let archive = container.with_new_name();
        let store = container.store();
        let data = sample(2 * MIB + 5, 0);
        let set_versioning = async |value: &str| {
            send(container.request(Method::POST, "").header(header, value)).await;
        };
        let has_archive = header != "x-versions-enabled";

        upload(&*store, "before", &data).await.unwrap();
        send(archive.request(Method::PUT, "")).await;
        set_versioning(if has_archive { &archive.name } else { "true" }).await;
        upload(&*store, "image", &data).await.unwrap();
        for name in ["/small", "/small", "/smaller", "/smaller"] {
            send(container.request(Method::PUT, name).body("data")).await;
        }
        if is_suspended {
            set_versioning("false").await;
        }
        let delete = async |key: &str| store.delete(&store.urls(key).unwrap()[0]).await;
        let count_versions = async || {
            let mut names = list_versions(&container).await;
            names.extend(archive.list_all().await);
            let others = names.iter().filter(|name| name.contains("smaller")).count();
            (names.len() - others, others)
        };

        for key in ["before", "image", "small"] {
            delete(key).await.unwrap();
        }
        assert_eq!(count_versions().await, (0, 2), "{header}");

        // A deletion that was interrupted after its first request is completed by the next attempt.
        send(container.request(Method::DELETE, "/smaller")).await;
        let repeated = delete("smaller").await;
        assert!(matches!(repeated, Ok(()) | Err(StoreError::NotFound)));
        assert_eq!(count_versions().await, (0, 0), "{header}");
        archive.assert_empty_and_remove().await;
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_deletion_frees_the_name_without_access_to_versions() {
    let container = TestContainer::new(SWIFT, Driver::Swift).await;
    let versioned = container.request(Method::PUT, "");
    send(versioned.header("x-versions-enabled", "true")).await;
    let (proxy, origin) = Proxy::start(container.origin()).await;
    let store = container.with_origin(&origin).store();
    let url = upload(&*store, "image", &sample(1000, 0)).await.unwrap();

    let is_for_versions = |request: &Request| request.uri().to_string().contains("version");
    proxy.inject(Fault::Status(403), FaultTarget::Persistent(is_for_versions));
    store.delete(&url).await.unwrap();
    fails!(store.stat(&url), StoreError::NotFound);

    proxy.clear_fault();
    fails!(store.delete(&url), StoreError::NotFound);
    assert_eq!(list_versions(&container).await, [""; 0]);
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn later_swift_range_reads_bypass_manifest() {
    let dynamic = Driver::SwiftDynamic;
    for (server, driver) in [(SWIFT, Driver::Swift), (SWIFT, dynamic), (GATEWAY, dynamic)] {
        let container = TestContainer::new(server, driver).await;
        let (proxy, origin) = Proxy::start(container.origin()).await;
        let store = container.with_origin(&origin).store();
        let data = sample(MIB + 9, 0);
        let url = upload(&*store, "image", &data).await.unwrap();
        assert_object_contains(&*store, &url, &data).await;
        let is_for_object = |request: &Request| request.uri().to_string().ends_with("/image");
        proxy.inject(Fault::Status(403), FaultTarget::Persistent(is_for_object));
        let read = || async {
            collect(&*store, &url, MIB as u64 + 2..MIB as u64 + 9)
                .await
                .ok()
        };
        let what = format!("{server:?} {driver:?}: the manifest is not needed");
        assert_eq!(eventually(&what, read).await, data[MIB + 2..]);
        proxy.clear_fault();
        store.delete(&url).await.unwrap();
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_store_picks_up_changed_password_file() {
    let mut container = TestContainer::new(SWIFT, Driver::Swift).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let key = mem::take(&mut container.swift.key);
    container.swift.key_file = file.path().display().to_string();
    let store = container.store();
    fs::write(&file, "of-yesterday").unwrap();
    fails!(round_trip(&*store), StoreError::Denied(_));
    fs::write(&file, format!("{}\n", key.reveal())).unwrap();
    eventually("the new key is used", || async {
        round_trip(&*store).await.ok()
    })
    .await;

    container.swift.user = env("SWIFT_GUEST");
    fails!(round_trip(&*container.store()), StoreError::Denied(_));
    container.assert_empty_and_remove().await;
}

/// Keystone no longer supports version 2, so a mock issues a token of the real Swift server.
#[tokio::test]
#[ignore = "needs servers"]
async fn v2_login_selects_configured_endpoint() {
    let mut container = TestContainer::new(SWIFT, Driver::Swift).await;
    let (project, user) = container.swift.user.split_once(':').unwrap();
    let credentials = json!({"username": user, "password": container.swift.key.reveal()});
    let expected = json!({"auth": {"tenantName": project, "passwordCredentials": credentials}});
    let right = container.account.as_str();
    let wrong = "http://127.0.0.1:1";
    let access = json!({"access": {
        "token": {"id": container.token, "expires": "2100-01-01T00:00:00Z"},
        "serviceCatalog": [
            {"type": "image", "endpoints": [{"region": "here", "internalURL": wrong}]},
            {"type": "object-store", "endpoints": [
                {"region": "here", "publicURL": wrong, "internalURL": right},
                {"region": "there", "internalURL": wrong},
            ]},
        ],
    }});
    let login = |request: Request| async move {
        let login_body: Value = serde_json::from_slice(request.body()).unwrap();
        Reply::Close(Some(
            if request.uri() == "/v2.0/tokens" && login_body == expected {
                http_server::response(200, access.to_string())
            } else {
                http_server::response(401, "")
            },
        ))
    };
    container.swift.auth_url = http_server::serve(None, login).await + "/v2.0/";
    container.swift.auth_version = 2;
    container.swift.interface = "internal".to_owned();
    let error = round_trip(&*container.store()).await.unwrap_err();
    assert!(
        error.to_string().contains("2 matching endpoints"),
        "{error}"
    );
    container.swift.region = "here".to_owned();
    round_trip(&*container.store()).await.unwrap();
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn manifests_are_nested_only_where_supported() {
    for (server, driver, parts, header) in [
        (SWIFT, Driver::Swift, 3, "x-static-large-object"),
        (SWIFT, Driver::Swift, 4, "x-static-large-object"),
        (SWIFT, Driver::Swift, 5, "x-object-manifest"),
        (SWIFT, Driver::SwiftTenants, 3, "x-object-manifest"),
        (GATEWAY, Driver::Swift, 3, "x-object-manifest"),
    ] {
        let mut container = TestContainer::new(server, driver).await;
        container.swift.max_manifest_segments = 2;
        let store = container.store();
        let data = sample(parts * MIB - 7, 0);
        let url = upload(&*store, "image", &data).await.unwrap();
        let path = &container.list_all().await[0];
        let whole = send(container.request(Method::GET, path)).await;
        assert!(
            whole.headers().contains_key(header),
            "{server:?} {driver:?} {parts}"
        );
        assert!(whole.bytes().await.unwrap() == data);
        assert_object_contains(&*store, &url, &data).await;
        assert_eq!(store.attempts(Some("image")).await.unwrap(), []);
        store.delete(&url).await.unwrap();
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn nested_manifest_ranges_read_segments_directly() {
    let mut container = TestContainer::new(SWIFT, Driver::Swift).await;
    container.swift.max_manifest_segments = 2;
    let (proxy, origin) = Proxy::start(container.origin()).await;
    let store = container.with_origin(&origin).store();
    let data = sample(3 * MIB + 9, 0);
    let url = upload(&*store, "image", &data).await.unwrap();
    assert_object_contains(&*store, &url, &data).await;
    let is_for_object = |request: &Request| request.uri().to_string().ends_with("/image");
    proxy.inject(Fault::Status(403), FaultTarget::Persistent(is_for_object));
    let start = 3 * MIB + 2;
    let read = || async {
        collect(&*store, &url, start as u64..data.len() as u64)
            .await
            .ok()
    };
    assert_eq!(
        eventually("the manifest is not needed", read).await,
        data[start..]
    );
    proxy.clear_fault();
    store.delete(&url).await.unwrap();
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn failed_upload_leaves_no_nested_manifest() {
    let mut container = TestContainer::new(SWIFT, Driver::Swift).await;
    container.swift.max_manifest_segments = 2;
    let (proxy, origin) = Proxy::start(container.origin()).await;
    let store = container.with_origin(&origin).store();
    let is_last = |request: &Request| request.headers().contains_key("if-none-match");
    proxy.inject(Fault::Status(507), FaultTarget::Persistent(is_last));
    let data = sample(3 * MIB, 0);
    fails!(upload(&*store, "image", &data), StoreError::Full);
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn long_dynamic_object_ranges_read_segments_directly() {
    for server in [SWIFT, GATEWAY] {
        let container = TestContainer::new(server, Driver::SwiftDynamic).await;
        let (proxy, origin) = Proxy::start(container.origin()).await;
        let store = container.with_origin(&origin).store();
        let data = sample(11 * MIB, 0);
        let url = upload(&*store, "image", &data).await.unwrap();
        let end = data.len() - 5;
        assert!(collect(&*store, &url, 3..end as u64).await.unwrap() == data[3..end]);
        let is_for_last_segment = |request: &Request| request.uri().path().ends_with("-00011");
        proxy.inject(
            Fault::Status(403),
            FaultTarget::Persistent(is_for_last_segment),
        );
        fails!(collect(&*store, &url, 3..end as u64), StoreError::Denied(_));
        proxy.clear_fault();
        store.delete(&url).await.unwrap();
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn dynamic_object_at_listing_limit_is_rejected() {
    let container = TestContainer::new(SWIFT, Driver::SwiftDynamic).await;
    let (proxy, origin) = Proxy::start(container.origin()).await;
    let store = container.with_origin(&origin).store();
    // The proxy refuses a limit of 3 in the way that the server refuses one above its own.
    let refusal = container.request(Method::GET, "?limit=10001");
    send(container.request(Method::PUT, "")).await;
    let status = refusal.send().await.unwrap().status().as_u16();
    let is_excessive = |request: &Request| request.uri().to_string().ends_with("limit=3");
    proxy.inject(Fault::Status(status), FaultTarget::Persistent(is_excessive));
    let error = upload(&*store, "image", &sample(2 * MIB, 0))
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("container_listing_limit"),
        "{error}"
    );
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn capacity_follows_the_account_quota() {
    let mut container = TestContainer::new(SWIFT, Driver::Swift).await;
    assert_eq!(container.store().capacity().await, None);
    // Only a reseller can set a quota, and it would apply to the other tests too.
    for (name, total, free) in [
        ("x-account-quota-bytes", 100_u64, 70),
        ("x-account-meta-quota-bytes", 10, 0),
    ] {
        let account = move |_: Request| async move {
            let mut response = http_server::response(204, "");
            let headers = response.headers_mut();
            headers.insert(name, total.into());
            headers.insert("x-account-bytes-used", 30_u64.into());
            Reply::Close(Some(response))
        };
        container.swift.endpoint = http_server::serve(None, account).await + "/v1/AUTH_image";
        assert_eq!(
            container.store().capacity().await,
            Some(Capacity {
                free,
                total,
                stored: None
            })
        );
    }
}

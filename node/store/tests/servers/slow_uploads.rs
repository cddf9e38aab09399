//! Uploads whose data arrives so slowly that the `s3` and `swift` drivers stream their parts.

use glimpse_store::testing::sample;

use crate::{
    MIB, assert_object_contains,
    http_server::Request,
    proxy::{Fault, FaultTarget, Proxy},
    test_container::{Driver, GATEWAY, SWIFT, Server, TestContainer},
    upload_slowly, write_slowly,
};

const KEY: &str = "image";

const STORES: [(Server, Driver); 4] = [
    (GATEWAY, Driver::S3),
    (SWIFT, Driver::S3),
    (SWIFT, Driver::Swift),
    (SWIFT, Driver::SwiftTenants),
];

fn has_checksum(request: &Request) -> bool {
    let sha256 = request.headers().get("x-amz-content-sha256");
    request.headers().contains_key("etag") || sha256.is_some_and(|hash| hash != "UNSIGNED-PAYLOAD")
}

#[tokio::test]
#[ignore = "needs servers"]
async fn servers_accept_streamed_parts() {
    for (server, driver) in STORES {
        let container = TestContainer::new(server, driver).await;
        let data = sample(container.part_size() + MIB + 100_000, 0);
        let (proxy, origin) = Proxy::start(container.origin()).await;
        proxy.inject(Fault::Status(500), FaultTarget::Persistent(has_checksum));

        // The proxy would notice a part that is sent again, but it forwards only complete requests.
        for store in [container.store(), container.with_origin(&origin).store()] {
            let url = upload_slowly(&*store, KEY, &data).await.unwrap();
            assert_object_contains(&*store, &url, &data).await;
            store.delete(&url).await.unwrap();
        }
        assert!(!proxy.clear_fault(), "{server:?} {driver:?}");
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn damaged_streamed_part_is_sent_again() {
    for fault in [Fault::FlippedBit, Fault::CutRequest, Fault::LostAnswer] {
        for (server, driver) in STORES {
            let mut container = TestContainer::new(server, driver).await;
            // Each request fails once, and so uses up one retry.
            container.settings.retry.retries = 12;
            let (proxy, origin) = Proxy::start(container.origin()).await;
            let store = container.with_origin(&origin).store();
            let data = sample(container.part_size() + 100_000, 0);

            let mut write = store.put(KEY, Some(data.len() as u64)).await.unwrap();
            proxy.inject(fault, FaultTarget::Transient);
            write_slowly(&mut *write, &data).await.unwrap();
            let url = write.finish().await.unwrap().url;
            assert!(proxy.clear_fault());

            assert_object_contains(&*store, &url, &data).await;
            store.delete(&url).await.unwrap();
            container.assert_empty_and_remove().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn upload_that_ends_within_a_streamed_part_leaves_nothing() {
    for (server, driver) in STORES {
        let mut container = TestContainer::new(server, driver).await;
        container.settings.part_size = 5 * MIB as u64;
        let store = container.store();
        let data = sample(container.part_size() + 3 * MIB / 2, 0);
        let declared = Some(3 * container.part_size() as u64);

        let mut write = store.put(KEY, declared).await.unwrap();
        write_slowly(&mut *write, &data).await.unwrap();
        write.abort().await.unwrap();
        assert_eq!(container.list_all().await, [""; 0]);

        let mut write = store.put(KEY, declared).await.unwrap();
        write_slowly(&mut *write, &data).await.unwrap();
        write.finish().await.unwrap_err();
        container.assert_empty_and_remove().await;
    }
}

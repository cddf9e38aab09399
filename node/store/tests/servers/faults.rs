//! Injects every HTTP fault into every call of the `s3` and `swift` drivers.
//!
//! A transient fault must go unnoticed, and a persistent one must produce the right error. No call may return a wrong
//! byte, succeed with incomplete data, leak a secret or leave anything on the server.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, future::join_all};
use glimpse_store::{Result, Store, StoreError, testing::sample};
use tokio::time::Instant;

use crate::{
    assert_object_contains, clock,
    http_server::Request,
    proxy::{Fault, FaultTarget, Proxy},
    test_container::{Driver, GATEWAY, SWIFT, TestContainer},
    upload,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    /// An upload that takes a single request.
    Small,
    /// A multipart upload in which a persistent fault hits the second part.
    Part,
    /// A multipart upload in which a persistent fault hits the request that joins the parts.
    Join,
    Download,
    Range,
    Delete,
    List,
}

const CALLS: [Call; 7] = [
    Call::Small,
    Call::Part,
    Call::Join,
    Call::Download,
    Call::Range,
    Call::Delete,
    Call::List,
];

/// The allowed outcomes of a call: `Ok` or the names of errors. Empty if the fault does not apply to the call.
type Outcomes = &'static [&'static str];
const OK: Outcomes = &["Ok"];
const UNAVAILABLE: Outcomes = &["Unavailable"];
const DENIED: Outcomes = &["Denied"];
const FULL: Outcomes = &["Full"];
const NOT_FOUND: Outcomes = &["NotFound"];
/// Both outcomes are allowed, because the driver may not need the bytes of the response that the fault corrupts.
const EITHER: Outcomes = &["Ok", "Unavailable"];
const NONE: Outcomes = &[];

/// A fault, whether calls survive it if it is transient, and its outcome for each of [`CALLS`] if it is persistent.
type Row = (Fault, bool, [Outcomes; 7]);

#[rustfmt::skip]
const RESPONSE_FAULTS: &[Row] = &[
    (Fault::Dropped,      true,  [UNAVAILABLE; 7]),
    (Fault::Status(301),  true,  [UNAVAILABLE; 7]),
    (Fault::Status(401),  true,  [DENIED; 7]),
    (Fault::Status(403),  false, [DENIED; 7]),
    (Fault::Status(404),  false, [UNAVAILABLE, UNAVAILABLE, UNAVAILABLE, NOT_FOUND, NOT_FOUND, NOT_FOUND, NOT_FOUND]),
    (Fault::Status(405),  false, [DENIED; 7]),
    (Fault::Status(409),  true,  [UNAVAILABLE; 7]),
    (Fault::Status(429),  true,  [UNAVAILABLE; 7]),
    (Fault::Status(500),  true,  [UNAVAILABLE; 7]),
    (Fault::Status(507),  false, [FULL; 7]),
    (Fault::CutRequest,   true,  [UNAVAILABLE, UNAVAILABLE, UNAVAILABLE, NONE, NONE, NONE, NONE]),
    (Fault::LostAnswer,   true,  [OK, UNAVAILABLE, OK, UNAVAILABLE, UNAVAILABLE, EITHER, UNAVAILABLE]),
    (Fault::Cut,          true,  [OK, OK, OK, UNAVAILABLE, UNAVAILABLE, OK, UNAVAILABLE]),
    (Fault::ShortBody,    true,  [OK, OK, OK, UNAVAILABLE, UNAVAILABLE, OK, UNAVAILABLE]),
    (Fault::LongBody,     true,  [OK, OK, OK, EITHER, EITHER, OK, EITHER]),
    (Fault::WrongLength,  true,  [OK, OK, OK, UNAVAILABLE, UNAVAILABLE, OK, UNAVAILABLE]),
    (Fault::IgnoredRange, true,  [NONE, NONE, NONE, NONE, UNAVAILABLE, NONE, NONE]),
    (Fault::WrongRange,   true,  [NONE, NONE, NONE, NONE, UNAVAILABLE, NONE, NONE]),
    (Fault::FlippedBit,   true,  [UNAVAILABLE, UNAVAILABLE, NONE, NONE, NONE, NONE, NONE]),
    (Fault::LostData,     false, [UNAVAILABLE, UNAVAILABLE, UNAVAILABLE, NONE, NONE, NONE, NONE]),
    (Fault::RepeatedPage, true,  [NONE, NONE, NONE, NONE, NONE, NONE, UNAVAILABLE]),
];

#[rustfmt::skip]
const DELAY_FAULTS: &[Row] = &[
    (Fault::Stall,        true,  [UNAVAILABLE; 7]),
    (Fault::StallInBody,  true,  [OK, OK, OK, UNAVAILABLE, UNAVAILABLE, OK, UNAVAILABLE]),
    (Fault::RetryAfter,   true,  [UNAVAILABLE; 7]),
];

const KEY: &str = "image";

#[tokio::test]
#[ignore = "needs servers"]
async fn s3_handles_faulty_responses() {
    check_faults(
        &TestContainer::new(GATEWAY, Driver::S3).await,
        RESPONSE_FAULTS,
    )
    .await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_handles_faulty_responses() {
    check_faults(
        &TestContainer::new(SWIFT, Driver::Swift).await,
        RESPONSE_FAULTS,
    )
    .await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_dynamic_objects_handle_faulty_responses() {
    clock::start();
    let mut container = TestContainer::new(SWIFT, Driver::SwiftDynamic).await;
    // This is how long the driver waits for a lost segment to be listed.
    container.settings.timeout = Duration::from_secs(4);
    check_faults(&container, RESPONSE_FAULTS).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn multi_tenant_swift_handles_faulty_responses() {
    check_faults(
        &TestContainer::new(SWIFT, Driver::SwiftTenants).await,
        RESPONSE_FAULTS,
    )
    .await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn object_stores_handle_delayed_responses() {
    clock::start();
    let all = [
        (GATEWAY, Driver::S3),
        (SWIFT, Driver::Swift),
        (SWIFT, Driver::SwiftTenants),
    ];
    let all = all.map(async |(server, driver)| {
        let mut container = TestContainer::new(server, driver).await;
        container.settings.timeout = Duration::from_secs(2);
        check_faults(&container, DELAY_FAULTS).await;
    });
    join_all(all).await;
}

/// Injects the fault of every row into every kind of store call. The calls run concurrently, each in its own container.
async fn check_faults(container: &TestContainer, rows: &[Row]) {
    let column = async |call: Call, target: FaultTarget| {
        let fixture = FaultFixture::new(container.with_new_name(), call, target).await;
        for (fault, passes, lasting) in rows {
            match (target, lasting[call as usize]) {
                (_, []) => {}
                (FaultTarget::Persistent(_), allowed) => fixture.check_fault(*fault, allowed).await,
                (FaultTarget::Transient, _) if *passes && call != Call::Join => {
                    fixture.check_fault(*fault, OK).await
                }
                (FaultTarget::Transient, _) => {}
            }
        }
        fixture.clear().await;
        fixture.container.assert_empty_and_remove().await;
    };
    let both = |call: Call| {
        [
            FaultTarget::Transient,
            FaultTarget::Persistent(call.main_request_predicate()),
        ]
        .map(|target| column(call, target))
    };
    join_all(CALLS.into_iter().flat_map(both)).await;
}

impl Call {
    /// Returns a predicate that matches the requests that do the call's work, but not its cleanup requests.
    fn main_request_predicate(self) -> fn(&Request) -> bool {
        match self {
            Self::Small | Self::Join => |request| request.headers().contains_key("if-none-match"),
            Self::Part => |request| {
                let target = request.uri().to_string();
                request.method() == "PUT"
                    && (target.contains("partNumber=2") || request.uri().path().ends_with("-00002"))
            },
            Self::Download | Self::Range => |request| request.headers().contains_key("range"),
            Self::Delete => |request| request.method() == "DELETE",
            Self::List => |request| request.method() == "GET",
        }
    }
}

struct FaultFixture {
    call: Call,
    target: FaultTarget,
    container: TestContainer,
    proxy: Proxy,
    /// One store that connects through the proxy, and one that connects directly.
    store: Arc<dyn Store>,
    direct: Arc<dyn Store>,
    data: Bytes,
}

fn url(store: &dyn Store) -> String {
    store.urls(KEY).unwrap().remove(0)
}

impl FaultFixture {
    async fn new(mut container: TestContainer, call: Call, target: FaultTarget) -> Self {
        let (proxy, origin) = Proxy::start(container.origin()).await;
        if let FaultTarget::Transient = target {
            // Allow many retries, because each request of the call fails once and so uses up one.
            container.settings.retry.retries = 12;
        }
        let store = container.with_origin(&origin).store();
        container.settings = crate::settings(container.part_size());
        // Use a long timeout, because the test clock keeps running during requests that bypass the proxy.
        container.settings.timeout = Duration::from_secs(120);
        // Use a multipart object for Swift's reads, deletes and listings too, because only Swift keeps its parts
        // separate.
        let is_large = matches!(call, Call::Part | Call::Join)
            || call != Call::Small && container.driver != Driver::S3;
        let data = sample(usize::from(is_large) * container.part_size() + 100_000, 0);
        let direct = container.store();
        let fixture = Self {
            call,
            target,
            container,
            proxy,
            store,
            direct,
            data,
        };
        upload(&*fixture.direct, KEY, &fixture.data).await.unwrap();
        if fixture.modifies_store() {
            fixture.clear().await;
        }
        fixture
    }

    fn modifies_store(&self) -> bool {
        !matches!(self.call, Call::Download | Call::Range | Call::List)
    }

    async fn clear(&self) {
        let deleted = self.direct.delete(&url(&*self.direct)).await;
        assert!(
            matches!(deleted, Ok(()) | Err(StoreError::NotFound)),
            "{deleted:?}"
        );
    }

    async fn check_fault(&self, fault: Fault, allowed: Outcomes) {
        let call = self.call;
        let direct = &*self.direct;
        if call == Call::Delete {
            upload(direct, KEY, &self.data).await.unwrap();
        }
        self.proxy.inject(fault, self.target);
        let began = Instant::now();
        let ended = self.make_call().await;
        let is_persistent = matches!(self.target, FaultTarget::Persistent(_));
        let case = format!(
            "{:?} {call:?} {fault:?}, lasts: {is_persistent}: {ended:?}",
            self.container.driver
        );
        assert!(self.proxy.clear_fault(), "nothing was spoiled: {case}");
        let has_waited = began.elapsed() >= Duration::from_secs(1);
        assert!(has_waited || fault != Fault::RetryAfter, "too soon: {case}");
        let name = ended
            .as_ref()
            .map_or_else(|error| format!("{error:?}"), |()| "Ok".to_owned());
        assert!(allowed.iter().any(|end| name.starts_with(end)), "{case}");
        self.container.assert_no_secret_in(&case);
        if !self.modifies_store() {
            return;
        }
        match (call, ended) {
            // A second delete must find whatever the failed one left behind.
            (Call::Delete, Err(_)) => self.clear().await,
            (Call::Delete, Ok(())) | (_, Err(_)) => {}
            (_, Ok(())) => {
                assert_object_contains(direct, &url(direct), &self.data).await;
                self.clear().await;
            }
        }
        assert_eq!(self.container.list_all().await, [""; 0], "{case}");
    }

    /// Makes the call under test. Also returns `NotFound` if the driver wrongly concluded that the object does not
    /// exist.
    async fn make_call(&self) -> Result<()> {
        let store = &*self.store;
        let size = self.data.len();
        match self.call {
            Call::Small | Call::Part | Call::Join => upload(store, KEY, &self.data).await.map(drop),
            Call::Download => self.read_verified(0..size).await,
            Call::Range => self.read_verified(size - 70_000..size - 7).await,
            Call::Delete => match store.delete(&url(store)).await {
                // After a lost response, the retry finds the object already deleted.
                Ok(()) | Err(StoreError::NotFound)
                    if self.container.list_all().await.is_empty() =>
                {
                    Ok(())
                }
                ended => ended.and(Err(StoreError::NotFound)),
            },
            Call::List => {
                let listed = store.list().await?.map_ok(|one| (one.key, one.size));
                let listed: Vec<_> = listed.try_collect().await?;
                listed.first().ok_or(StoreError::NotFound)?;
                assert_eq!(listed, [(KEY.to_owned(), size as u64)]);
                Ok(())
            }
        }
    }

    /// Reads a range and checks each piece as it arrives, because the bytes before an error must be correct too.
    async fn read_verified(&self, Range { start, end }: Range<usize>) -> Result<()> {
        let mut pieces = self
            .store
            .get(&url(&*self.store), start as u64..end as u64)
            .await?;
        let mut rest = &self.data[start..end];
        while let Some(piece) = pieces.try_next().await? {
            rest = rest.strip_prefix(&piece[..]).expect("the right bytes");
        }
        assert_eq!(rest.len(), 0);
        Ok(())
    }
}

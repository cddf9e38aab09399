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
    assert_has, clock,
    http_server::Request,
    proxy::{Aim, Fault, Proxy},
    test_container::{Driver, GATEWAY, Place, SWIFT},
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
type Ends = &'static [&'static str];
const OK: Ends = &["Ok"];
const AWAY: Ends = &["Unavailable"];
const DENIED: Ends = &["Denied"];
const FULL: Ends = &["Full"];
const GONE: Ends = &["NotFound"];
/// The outcome depends on whether the driver needs the part that the fault corrupts.
const EITHER: Ends = &["Ok", "Unavailable"];
const NONE: Ends = &[];

/// A fault, whether calls survive it if it is transient, and its outcome for each of [`CALLS`] if it is persistent.
type Row = (Fault, bool, [Ends; 7]);

#[rustfmt::skip]
const QUICK: &[Row] = &[
    (Fault::Dropped,      true,  [AWAY; 7]),
    (Fault::Status(301),  true,  [AWAY; 7]),
    (Fault::Status(401),  true,  [DENIED; 7]),
    (Fault::Status(403),  false, [DENIED; 7]),
    (Fault::Status(404),  false, [AWAY, AWAY, AWAY, GONE, GONE, GONE, GONE]),
    (Fault::Status(405),  false, [DENIED; 7]),
    (Fault::Status(409),  true,  [AWAY; 7]),
    (Fault::Status(429),  true,  [AWAY; 7]),
    (Fault::Status(500),  true,  [AWAY; 7]),
    (Fault::Status(507),  false, [FULL; 7]),
    (Fault::CutRequest,   true,  [AWAY, AWAY, AWAY, NONE, NONE, NONE, NONE]),
    (Fault::LostAnswer,   true,  [OK, AWAY, OK, AWAY, AWAY, EITHER, AWAY]),
    (Fault::Cut,          true,  [OK, OK, OK, AWAY, AWAY, OK, AWAY]),
    (Fault::ShortBody,    true,  [OK, OK, OK, AWAY, AWAY, OK, AWAY]),
    (Fault::LongBody,     true,  [OK, OK, OK, EITHER, EITHER, OK, EITHER]),
    (Fault::WrongLength,  true,  [OK, OK, OK, AWAY, AWAY, OK, AWAY]),
    (Fault::IgnoredRange, true,  [NONE, NONE, NONE, NONE, AWAY, NONE, NONE]),
    (Fault::WrongRange,   true,  [NONE, NONE, NONE, NONE, AWAY, NONE, NONE]),
    (Fault::FlippedBit,   true,  [AWAY, AWAY, NONE, NONE, NONE, NONE, NONE]),
    (Fault::LostData,     false, [AWAY, AWAY, AWAY, NONE, NONE, NONE, NONE]),
    (Fault::RepeatedPage, true,  [NONE, NONE, NONE, NONE, NONE, NONE, AWAY]),
];

#[rustfmt::skip]
const SLOW: &[Row] = &[
    (Fault::Stall,        true,  [AWAY; 7]),
    (Fault::StallInBody,  true,  [OK, OK, OK, AWAY, AWAY, OK, AWAY]),
    (Fault::RetryAfter,   true,  [AWAY; 7]),
];

const KEY: &str = "image";

#[tokio::test]
#[ignore = "needs servers"]
async fn s3_bears_every_wrong_answer() {
    bears(&Place::new(GATEWAY, Driver::S3).await, QUICK).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_bears_every_wrong_answer() {
    bears(&Place::new(SWIFT, Driver::Swift).await, QUICK).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_bears_every_wrong_answer_with_dynamic_large_objects() {
    clock::start();
    let mut place = Place::new(SWIFT, Driver::SwiftDynamic).await;
    // This is how long the driver waits for a lost segment to be listed.
    place.settings.timeout = Duration::from_secs(4);
    bears(&place, QUICK).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_bears_every_wrong_answer_with_a_container_for_each_image() {
    bears(&Place::new(SWIFT, Driver::SwiftTenants).await, QUICK).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn s3_and_swift_bear_every_delay() {
    clock::start();
    let all = [
        (GATEWAY, Driver::S3),
        (SWIFT, Driver::Swift),
        (SWIFT, Driver::SwiftTenants),
    ];
    let all = all.map(async |(server, driver)| {
        let mut place = Place::new(server, driver).await;
        place.settings.timeout = Duration::from_secs(2);
        bears(&place, SLOW).await;
    });
    join_all(all).await;
}

/// Checks every row against every call. The calls run concurrently, each in its own bucket or container.
async fn bears(place: &Place, rows: &[Row]) {
    let column = async |call: Call, aim: Aim| {
        let rig = Rig::new(place.another(), call, aim).await;
        for (fault, passes, lasting) in rows {
            match (aim, lasting[call as usize]) {
                (_, []) => {}
                (Aim::Lasting(_), ends) => rig.check(*fault, ends).await,
                (Aim::Passing, _) if *passes && call != Call::Join => rig.check(*fault, OK).await,
                (Aim::Passing, _) => {}
            }
        }
        rig.clear().await;
        rig.place.end().await;
    };
    let both = |call: Call| [Aim::Passing, Aim::Lasting(call.work())].map(|aim| column(call, aim));
    join_all(CALLS.into_iter().flat_map(both)).await;
}

impl Call {
    /// Returns a predicate that matches the requests that do the call's work, but not its cleanup requests.
    fn work(self) -> fn(&Request) -> bool {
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

struct Rig {
    call: Call,
    aim: Aim,
    place: Place,
    proxy: Proxy,
    /// One store that connects through the proxy, and one that connects directly.
    store: Arc<dyn Store>,
    direct: Arc<dyn Store>,
    data: Bytes,
}

fn url(store: &dyn Store) -> String {
    store.urls(KEY).unwrap().remove(0)
}

impl Rig {
    async fn new(mut place: Place, call: Call, aim: Aim) -> Self {
        let (proxy, origin) = Proxy::before(place.origin()).await;
        if let Aim::Passing = aim {
            // Each request of a call fails once, which uses up one retry.
            place.settings.retry.retries = 12;
        }
        let store = place.behind(&origin).store();
        place.settings = crate::settings(place.part());
        // The test clock does not stop for requests that bypass the proxy.
        place.settings.timeout = Duration::from_secs(120);
        // Only in Swift do an object's parts remain separate after its upload.
        let is_large = matches!(call, Call::Part | Call::Join)
            || call != Call::Small && place.driver != Driver::S3;
        let data = sample(usize::from(is_large) * place.part() + 100_000, 0);
        let direct = place.store();
        let rig = Self {
            call,
            aim,
            place,
            proxy,
            store,
            direct,
            data,
        };
        upload(&*rig.direct, KEY, &rig.data).await.unwrap();
        if rig.changes() {
            rig.clear().await;
        }
        rig
    }

    fn changes(&self) -> bool {
        !matches!(self.call, Call::Download | Call::Range | Call::List)
    }

    async fn clear(&self) {
        let deleted = self.direct.delete(&url(&*self.direct)).await;
        assert!(
            matches!(deleted, Ok(()) | Err(StoreError::NotFound)),
            "{deleted:?}"
        );
    }

    async fn check(&self, fault: Fault, ends: Ends) {
        let (call, direct) = (self.call, &*self.direct);
        if call == Call::Delete {
            upload(direct, KEY, &self.data).await.unwrap();
        }
        self.proxy.spoil(fault, self.aim);
        let began = Instant::now();
        let ended = self.make_call().await;
        let lasts = matches!(self.aim, Aim::Lasting(_));
        let case = format!(
            "{:?} {call:?} {fault:?}, lasts: {lasts}: {ended:?}",
            self.place.driver
        );
        assert!(self.proxy.mend(), "nothing was spoiled: {case}");
        let has_waited = began.elapsed() >= Duration::from_secs(1);
        assert!(has_waited || fault != Fault::RetryAfter, "too soon: {case}");
        let name = ended
            .as_ref()
            .map_or_else(|error| format!("{error:?}"), |()| "Ok".to_owned());
        assert!(ends.iter().any(|end| name.starts_with(end)), "{case}");
        self.place.assert_no_secret_in(&case);
        if !self.changes() {
            return;
        }
        match (call, ended) {
            // A second delete must find whatever the failed one left behind.
            (Call::Delete, Err(_)) => self.clear().await,
            (Call::Delete, Ok(())) | (_, Err(_)) => {}
            (_, Ok(())) => {
                assert_has(direct, &url(direct), &self.data).await;
                self.clear().await;
            }
        }
        assert_eq!(self.place.held().await, [""; 0], "{case}");
    }

    /// Makes the call under test. Also returns `NotFound` if the driver wrongly concluded that the object does not
    /// exist.
    async fn make_call(&self) -> Result<()> {
        let (store, size) = (&*self.store, self.data.len());
        match self.call {
            Call::Small | Call::Part | Call::Join => upload(store, KEY, &self.data).await.map(drop),
            Call::Download => self.read(0..size).await,
            Call::Range => self.read(size - 70_000..size - 7).await,
            Call::Delete => match store.delete(&url(store)).await {
                // After a lost response, the retry finds the object already deleted.
                Ok(()) | Err(StoreError::NotFound) if self.place.held().await.is_empty() => Ok(()),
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
    async fn read(&self, Range { start, end }: Range<usize>) -> Result<()> {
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

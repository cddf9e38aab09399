//! Connects the `http` store driver to [`Outbound`], so that its URLs pass the same filter as imports.
//!
//! A server without range support sends the whole object for every range request. To avoid starting over each time,
//! such a response is kept open, and the next range continues where the previous one ended.

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_config::{Config, StoreConfig};
use glimpse_http::outbound::{
    Fetch, FetchError, Outbound, RedirectPolicy, TlsVerification, UrlRejected, redact_url,
};
use glimpse_store::{
    Stat, Store, StoreError,
    http::{Fetcher, HttpStore},
    layers::{Reopen, around},
};
use parking_lot::Mutex;

/// Tells an operator what to do about an existing location that the URL filter rejects.
pub const FILTER_REMEDY: &str = "if all tenants may fetch from there, add the host to \
    import.uri_filter.internal_hosts, and its port to allowed_ports";

/// Maximum number of responses kept open for a later range to continue. Each costs a connection.
const MAX_OPEN_RESPONSES: usize = 16;
/// How long a partly read response is kept. The next range is requested at once or never.
const OPEN_RESPONSE_TTL: Duration = Duration::from_secs(10);

/// Opens a store for objects on external HTTP servers. Nothing is fetched yet.
///
/// [`Outbound`] has its own timeouts, and resumes an interrupted transfer only if it can tell that the data is
/// unchanged, so the retry layer only has to restart requests. Concurrent calls are not limited, because one user's
/// slow server could use up the limit for everyone.
pub fn open(config: &Config, store: &StoreConfig) -> Arc<dyn Store> {
    open_with(config, store, None)
}

/// Opens the driver for the locations that Glance has recorded in a store, if that is an `http` store. Glance has
/// served them, often from a mirror beside the controllers, so they may lead into this machine's networks.
pub(super) fn open_for_glance_locations(
    config: &Config,
    store: &StoreConfig,
) -> Option<Arc<dyn Store>> {
    (store.kind == "http").then(|| {
        let internal = Outbound::internal(config, tls_verification(store));
        open_with(config, store, Some(Arc::new(internal)))
    })
}

fn tls_verification(store: &StoreConfig) -> TlsVerification {
    TlsVerification {
        insecure: store.https_insecure,
        ca_file: store.https_ca_certificates_file.clone(),
    }
}

fn open_with(
    config: &Config,
    store: &StoreConfig,
    internal: Option<Arc<Outbound>>,
) -> Arc<dyn Store> {
    let driver = HttpStore::new(Arc::new(HttpFetcher {
        outbound: Arc::new(Outbound::new(config, tls_verification(store))),
        internal,
        open_responses: Arc::default(),
    }));
    around(Arc::new(driver), Arc::new(Reopen(store.into())))
}

/// Fetches objects for the `http` driver, reusing open responses where possible.
struct HttpFetcher {
    outbound: Arc<Outbound>,
    /// The client that may reach this machine's networks, if the locations may lead there.
    internal: Option<Arc<Outbound>>,
    open_responses: Arc<OpenResponses>,
}

impl HttpFetcher {
    /// Only a URL that itself names an internal host gets the internal client.
    async fn client_for(&self, url: &str) -> &Arc<Outbound> {
        if let Some(internal) = &self.internal
            && self
                .outbound
                .check(url)
                .await
                .is_err_and(UrlRejected::is_forbidden)
        {
            return internal;
        }
        &self.outbound
    }
}

/// Open responses that have more data than was requested, with their URLs, oldest first.
#[derive(Default)]
struct OpenResponses(Mutex<Vec<(String, Fetch)>>);

impl OpenResponses {
    /// Takes the open response for `url` that stopped closest before `range`, and advances it to that range.
    fn take_open_response(&self, url: &str, range: &Range<u64>) -> Option<Fetch> {
        let mut responses = self.0.lock();
        let before = responses
            .iter()
            .enumerate()
            .filter_map(|(index, (open_url, fetch))| {
                let at = fetch
                    .reusable_offset()
                    .filter(|at| open_url == url && *at <= range.start)?;
                Some((at, index))
            });
        let (_, index) = before.max()?;
        let (_, mut fetch) = responses.remove(index);
        drop(responses);
        fetch.reuse_for_range(range).then_some(fetch)
    }

    fn keep_open_response(self: Arc<Self>, url: String, fetch: Fetch) {
        let Some(at) = fetch.reusable_offset() else {
            return;
        };
        let mut responses = self.0.lock();
        if responses.len() >= MAX_OPEN_RESPONSES {
            responses.remove(0);
        }
        responses.push((url.clone(), fetch));
        drop(responses);
        glimpse_base::concurrency::spawn(async move {
            tokio::time::sleep(OPEN_RESPONSE_TTL).await;
            let is_unused = |(open_url, fetch): &(String, Fetch)| {
                *open_url == url && fetch.reusable_offset() == Some(at)
            };
            self.0.lock().retain(|response| !is_unused(response));
        });
    }
}

#[async_trait]
impl Fetcher for HttpFetcher {
    async fn stat(&self, url: &str) -> Result<Stat, StoreError> {
        let stat = self
            .client_for(url)
            .await
            .stat(url, RedirectPolicy::Found)
            .await;
        let (size, parts) = stat.map_err(|error| fetch_error_to_store_error(url, error))?;
        // Mark the object as not written by this service, which never writes to external servers.
        Ok(Stat {
            size,
            foreign: true,
            parts,
            ..Stat::default()
        })
    }

    async fn get(
        &self,
        url: &str,
        range: Range<u64>,
        data: Option<&str>,
    ) -> Result<BoxStream<'static, Result<Bytes, StoreError>>, StoreError> {
        let fetch = match self.open_responses.take_open_response(url, &range) {
            Some(fetch) => fetch,
            None => {
                let fetch = self.client_for(url).await.get(
                    url,
                    Some(range),
                    RedirectPolicy::Found,
                    u64::MAX,
                );
                fetch
                    .await
                    .map_err(|error| fetch_error_to_store_error(url, error))?
            }
        };
        if data.is_some_and(|data| !fetch.head().matches_validator(data)) {
            return Err(StoreError::changed());
        }
        let reading = (fetch, url.to_owned(), Arc::clone(&self.open_responses));
        let pieces = stream::try_unfold(reading, |(mut fetch, url, responses)| async move {
            match fetch.next().await {
                Ok(Some(bytes)) => Ok(Some((bytes, (fetch, url, responses)))),
                Ok(None) => {
                    responses.keep_open_response(url, fetch);
                    Ok(None)
                }
                Err(error) => Err(fetch_error_to_store_error(&url, error)),
            }
        });
        Ok(pieces.boxed())
    }
}

/// Converts a fetch error into a store error, and logs the cause.
fn fetch_error_to_store_error(url: &str, error: FetchError) -> StoreError {
    tracing::debug!(
        url = redact_url(url),
        cause = error.cause(),
        "fetching failed"
    );
    match error {
        FetchError::Status(404 | 410) => StoreError::NotFound,
        FetchError::Status(401 | 403) => StoreError::Denied(error.to_string()),
        FetchError::Refused(_) => StoreError::BadLocation,
        // 416 means that the object ends before the range does.
        FetchError::Status(416) | FetchError::BadAnswer(_) | FetchError::TooLarge(_) => {
            StoreError::Damaged(error.to_string())
        }
        FetchError::Unreachable(_)
        | FetchError::Status(_)
        | FetchError::Redirects
        | FetchError::Cut(_)
        | FetchError::Slow => StoreError::unavailable(error),
    }
}

#[cfg(test)]
mod tests;

//! The HTTP client for external sources. Every URL, including each redirect target, is checked by the URI filter, and
//! direct connections go only to addresses that the filter allows.

use std::{
    borrow::Cow,
    ops::Range,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::BoxError;
use glimpse_base::{
    concurrency::scale_with_cores,
    http_client::{self, Proxies, format_request_error},
    tls::Trust,
};
use glimpse_config::{Config, OutboundConfig, UriFilter, no_proxy};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use reqwest::{Client, Proxy, Response, Url};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{
    dns::{Dns, FilteredResolver, SystemDns},
    error::FetchError,
    fetch::{Fetch, FetchSource},
    filter::{UrlFilter, UrlRejected},
    networks::own_networks,
    retry_delays::RetryAfterTable,
};

/// Maximum number of idle connections that are kept per host on a small machine. It grows like the default of
/// `cache.max_fills`, so that concurrent reads of one server do not close and reopen connections between chunks.
const MAX_IDLE_PER_HOST: usize = 16;

/// Maximum size of the response to a `POST` that is read. The connection of a larger one is closed instead of reused.
const MAX_POST_RESPONSE_BYTES: usize = 64 << 10;

/// Which redirects are followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedirectPolicy {
    /// Follow 301, 302, 303, 307 and 308.
    All,
    /// Follow only 301 and 302, as the `http` store does.
    Found,
    /// Follow no redirects.
    Never,
}

/// How a source's TLS certificate is verified.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsVerification {
    /// If true, any certificate is accepted.
    pub insecure: bool,
    /// A PEM file with the trusted CAs, or `None` to use the system's trust store.
    pub ca_file: Option<PathBuf>,
}

/// Fetches data from external URLs, subject to the URI filter. It is cheap to share, and reads nothing from the system
/// before the first fetch.
pub struct Outbound {
    filter: Arc<UrlFilter>,
    dns: Arc<dyn Dns>,
    pub(super) config: OutboundConfig,
    tls: TlsVerification,
    /// The lazily built clients for direct connections, for the `http` proxy and for the `https` proxy.
    clients: [OnceLock<Result<Client, BoxError>>; 3],
    retry_after: RetryAfterTable,
    /// The value of `import.max_retry_after`.
    pub(super) max_import_wait: Duration,
}

/// What the response headers of an external server say about the data at a URL.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceInfo {
    /// Total size in bytes, or `None` if the source did not give it.
    pub size: Option<u64>,
    /// The strong `ETag` or the `Last-Modified` value, which shows whether the data has changed.
    pub(super) validator: Option<HeaderValue>,
}

impl SourceInfo {
    /// Returns true if this response's `ETag` or `Last-Modified` equals `data`, a value from an earlier
    /// [`Outbound::stat`]. The data has then not changed since that call.
    pub fn matches_validator(&self, data: &str) -> bool {
        let validator = self.validator.as_ref();
        validator.is_some_and(|validator| validator.as_bytes() == data.as_bytes())
    }
}

impl Outbound {
    /// Creates a client with the URI filter and the limits from `config`.
    pub fn new(config: &Config, tls: TlsVerification) -> Self {
        Self::with_dns(config, tls, Arc::new(SystemDns))
    }

    /// Creates a client that resolves host names with `dns`.
    pub(crate) fn with_dns(config: &Config, tls: TlsVerification, dns: Arc<dyn Dns>) -> Self {
        let filter = UrlFilter::new(&config.import.uri_filter).with_closed_networks(own_networks);
        Self {
            filter: Arc::new(filter),
            dns,
            config: config.outbound.clone(),
            tls,
            clients: Default::default(),
            retry_after: RetryAfterTable::default(),
            max_import_wait: config.import.max_retry_after,
        }
    }

    /// Creates a client that may also reach this machine's networks, for URLs that no tenant has given to a node. The
    /// rules of `[import.uri_filter]` still apply.
    pub fn internal(config: &Config, tls: TlsVerification) -> Self {
        Self::new(config, tls).with_filter(&config.import.uri_filter)
    }

    /// Replaces `[import.uri_filter]` with rules for URLs that the operator chooses, which may lead into this machine's
    /// networks. Call it before the first request.
    pub fn with_filter(mut self, filter: &UriFilter) -> Self {
        self.filter = Arc::new(UrlFilter::new(filter));
        self
    }

    /// Posts `body`, and succeeds if the response has a 2xx status. Follows no redirect, discards the response's body
    /// and takes at most `limit`.
    pub async fn post(
        &self,
        url: &str,
        headers: HeaderMap,
        body: String,
        limit: Duration,
    ) -> Result<(), FetchError> {
        let url = self.filter.url(url)?;
        self.check_proxied_name(&url).await?;
        let request = self.client_for(&url)?.post(url);
        let sending = request.headers(headers).body(body).timeout(limit).send();
        let mut response = sending.await.map_err(FetchError::no_response)?;
        let mut received = 0;
        while received <= MAX_POST_RESPONSE_BYTES
            && let Ok(Some(chunk)) = response.chunk().await
        {
            received += chunk.len();
        }
        require_success_status(&response)
    }

    /// Checks whether the filter currently allows a URL. A later fetch repeats the check.
    pub async fn check(&self, url: &str) -> Result<(), UrlRejected> {
        let url = self.filter.url(url)?;
        if !self.proxy_for(&url).is_empty() {
            return self.check_proxied_name(&url).await;
        }
        // No lookup is needed for an IP address, which the filter has already checked.
        let Some(host) = url.domain() else {
            return Ok(());
        };
        let lookup = timeout(self.config.connect_timeout, self.dns.lookup(host));
        let Ok(Ok(found)) = lookup.await else {
            return Err(UrlRejected::UNRESOLVED);
        };
        self.filter.addresses(host, &found).map(drop)
    }

    /// Rejects a URL that would go to a proxy, if the filter rejects any address of its host, since the proxy may
    /// choose any. A name that cannot be resolved here passes, because often only the proxy can resolve external names.
    async fn check_proxied_name(&self, url: &Url) -> Result<(), UrlRejected> {
        let Some(host) = url.domain() else {
            return Ok(());
        };
        if self.proxy_for(url).is_empty() || self.filter.is_listed(host) {
            return Ok(());
        }

        let lookup = timeout(self.config.connect_timeout, self.dns.lookup(host));
        if let Ok(Ok(found)) = lookup.await {
            for address in found {
                self.filter.addresses(host, &[address])?;
            }
        }
        Ok(())
    }

    /// Returns the size in bytes of the data at `url`. If the server supports ranges, also returns the strong `ETag` or
    /// the `Last-Modified` value, with which the caller can detect that the data has changed.
    pub async fn stat(
        &self,
        url: &str,
        follow: RedirectPolicy,
    ) -> Result<(u64, Option<String>), FetchError> {
        let deadline = Instant::now() + self.config.connect_timeout + self.config.idle_timeout;
        let open =
            |method| self.send_following_redirects(method, url, HeaderMap::new(), follow, deadline);
        let mut response = open(Method::HEAD).await?;
        // Some servers do not support HEAD. Use GET and leave the body unread.
        if matches!(response.status().as_u16(), 405 | 501) {
            response = open(Method::GET).await?;
        }
        require_success_status(&response)?;
        let headers = response.headers();
        let size = content_length(headers).ok_or(FetchError::BadAnswer("no Content-Length"))?;
        let accepts_ranges = headers.get(header::ACCEPT_RANGES);
        let accepts_ranges = accepts_ranges.is_some_and(|unit| unit.as_bytes() == b"bytes");
        let validator = if accepts_ranges {
            etag_or_last_modified(headers)
        } else {
            None
        };
        let text = |value: HeaderValue| value.to_str().ok().map(str::to_owned);
        Ok((size, validator.and_then(text)))
    }

    /// Starts fetching `range` of a source, or all of it if `range` is `None`. `cap` limits the source's total size in
    /// bytes.
    pub async fn get(
        self: &Arc<Self>,
        url: &str,
        range: Option<Range<u64>>,
        follow: RedirectPolicy,
        cap: u64,
    ) -> Result<Fetch, FetchError> {
        let source = FetchSource {
            is_import: false,
            ..self.build_import_fetch_source(url, HeaderMap::new(), follow)
        };
        Fetch::open(source, range, cap).await
    }

    /// Starts fetching the source of an import. No client waits for an import, so this retries more persistently than
    /// [`Self::get`]: it honors `Retry-After`, resumes for as long as it makes progress, and can start over.
    pub async fn download(self: &Arc<Self>, url: &str, cap: u64) -> Result<Fetch, FetchError> {
        let source = self.build_import_fetch_source(url, HeaderMap::new(), RedirectPolicy::All);
        Fetch::open(source, None, cap).await
    }

    /// Starts fetching a source that requires a token. Redirects are not followed, because they could send the token to
    /// another server.
    pub async fn get_with_token(
        self: &Arc<Self>,
        url: &str,
        token: &HeaderValue,
        cap: u64,
    ) -> Result<Fetch, FetchError> {
        let mut token = token.clone();
        token.set_sensitive(true);
        let headers = HeaderMap::from_iter([(HeaderName::from_static("x-auth-token"), token)]);
        let source = self.build_import_fetch_source(url, headers, RedirectPolicy::Never);
        Fetch::open(source, None, cap).await
    }

    fn build_import_fetch_source(
        self: &Arc<Self>,
        url: &str,
        headers: HeaderMap,
        follow: RedirectPolicy,
    ) -> FetchSource {
        FetchSource {
            outbound: Arc::clone(self),
            url: url.to_owned(),
            headers,
            follow,
            is_import: true,
        }
    }

    /// Sends one request and follows its redirects. Each redirect target is checked in the same way as the original
    /// URL.
    pub(super) async fn send_following_redirects(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        follow: RedirectPolicy,
        deadline: Instant,
    ) -> Result<Response, FetchError> {
        let mut url = self.filter.url(url)?;
        for _ in 0..=self.config.redirects {
            if let Some(end) = self.retry_after.retry_at(&url) {
                sleep_until(end.min(deadline)).await;
            }
            self.check_proxied_name(&url).await?;
            let request = self
                .client_for(&url)?
                .request(method.clone(), url.clone())
                .headers(headers.clone())
                .send();
            let response_deadline =
                Instant::now() + self.config.connect_timeout + self.config.idle_timeout;
            let response = timeout_at(deadline.min(response_deadline), request)
                .await
                .map_err(|_| FetchError::Unreachable("timed out waiting for a response".into()))?
                .map_err(FetchError::no_response)?;
            let max_delay = self.config.max_retry_after;
            self.retry_after.record_delay(&url, &response, max_delay);
            if !response.status().is_redirection() || response.status() == StatusCode::NOT_MODIFIED
            {
                return Ok(response);
            }
            let mut next = self.resolve_redirect(&url, &response, follow)?;
            copy_same_origin_credentials(&url, &mut next);
            url = next;
        }
        Err(FetchError::Redirects)
    }

    fn resolve_redirect(
        &self,
        url: &Url,
        response: &Response,
        follow: RedirectPolicy,
    ) -> Result<Url, FetchError> {
        let followed = match response.status().as_u16() {
            301 | 302 => follow != RedirectPolicy::Never,
            303 | 307 | 308 => follow == RedirectPolicy::All,
            _ => false,
        };
        let to = response.headers().get(header::LOCATION);
        let to = to.and_then(|value| value.to_str().ok());
        if !followed {
            return Err(FetchError::Redirects);
        }
        let to = to.ok_or(FetchError::Redirects)?;
        // Give an absolute redirect URL to the filter exactly as the server wrote it, because parsing would normalize
        // host spellings that the filter must reject. A relative redirect must stay on the same host.
        let first = to.split(['/', '?', '#']).next().unwrap_or_default();
        if to.starts_with("//") {
            return Ok(self.filter.url(&format!("{}:{to}", url.scheme()))?);
        } else if first.ends_with(':') {
            return Ok(self.filter.url(to)?);
        }
        let joined = url.join(to).map_err(|_| FetchError::Redirects)?;
        if joined.host_str() != url.host_str() {
            return Err(UrlRejected("the redirect names its host in a non-standard form").into());
        }
        Ok(self.filter.url(joined.as_str())?)
    }

    /// Returns the proxy for a URL, which is empty if there is none. The proxy resolves the host name itself, so only
    /// it can reliably reject an address.
    fn proxy_for(&self, url: &Url) -> &str {
        match url.scheme() {
            _ if no_proxy::matches(&self.config.no_proxy, url) => "",
            "https" => self.config.https_proxy.reveal(),
            _ => self.config.http_proxy.reveal(),
        }
    }

    fn client_for(&self, url: &Url) -> Result<&Client, FetchError> {
        let [direct, plain, secure] = &self.clients;
        let proxy = self.proxy_for(url);
        let client = match url.scheme() {
            _ if proxy.is_empty() => direct,
            "https" => secure,
            _ => plain,
        };
        let built = client.get_or_init(|| self.build_client(proxy));
        built
            .as_ref()
            .map_err(|cause| FetchError::Unreachable(cause.to_string()))
    }

    fn build_client(&self, proxy: &str) -> Result<Client, BoxError> {
        let trust = Trust::new(self.tls.ca_file.as_deref(), self.tls.insecure);
        let tls = match glimpse_base::tls::client_config(trust, None) {
            // The system has no CA certificates. Continue without trusting any, so that plain HTTP still works.
            Err(error) if matches!(trust, Trust::System) => {
                tracing::warn!(
                    %error,
                    "cannot load the system's CA certificates, so https fetches will fail"
                );
                glimpse_base::tls::client_config(Trust::Nothing, None)
            }
            tls => tls,
        }?;
        let builder = http_client::builder(tls, Proxies::Explicit);
        // A client with a proxy connects only to the proxy, so it needs no filtering resolver.
        let builder = match proxy {
            "" => builder.dns_resolver(FilteredResolver {
                filter: Arc::clone(&self.filter),
                dns: Arc::clone(&self.dns),
            }),
            proxy => builder.proxy(Proxy::all(proxy).map_err(|_| "the proxy is not a valid URL")?),
        };
        builder
            .retry(reqwest::retry::never())
            .referer(false)
            // Request the data exactly as it is stored, without compression.
            .default_headers(HeaderMap::from_iter([(
                header::ACCEPT_ENCODING,
                HeaderValue::from_static("identity"),
            )]))
            .connect_timeout(self.config.connect_timeout)
            .pool_max_idle_per_host(scale_with_cores(MAX_IDLE_PER_HOST))
            .pool_idle_timeout(Duration::from_secs(30))
            .build()
            .map_err(|error| format_request_error(error).into())
    }
}

/// Copies the user name and password to a redirect target that has the same scheme, host and port and no credentials of
/// its own.
fn copy_same_origin_credentials(from: &Url, to: &mut Url) {
    if from.origin() == to.origin() && to.username().is_empty() && to.password().is_none() {
        // Setting a URL's username or password fails only if the URL has no host.
        to.set_username(from.username()).ok();
        to.set_password(from.password()).ok();
    }
}

/// Returns the URL for logging, without the parts that may be secret: user name, password, query and fragment.
pub fn redact_url(url: &str) -> String {
    let Ok(mut url) = Url::parse(&without_credentials(url)) else {
        return "(invalid URL)".to_owned();
    };
    // Setting a URL's username or password fails only if the URL cannot have credentials.
    let _none = (url.set_username(""), url.set_password(None));
    url.set_query(None);
    url.set_fragment(None);
    url.into()
}

/// Removes the user name and password from a location URL. In S3, Swift and VMware URLs, everything up to the last `@`
/// is removed, because other services wrote credentials with any character there, including slashes.
pub fn without_credentials(url: &str) -> Cow<'_, str> {
    let clean = || {
        let (scheme, rest) = url.split_once("://")?;
        let authority = match scheme.split('+').next()? {
            "s3" | "swift" | "vsphere" => rest,
            _ => rest.split(['/', '?', '#']).next()?,
        };
        let place = rest.get(authority.rfind('@')? + 1..)?;
        Some(format!("{scheme}://{place}").into())
    };
    clean().unwrap_or(url.into())
}

/// Returns an error if the response's status is not a success.
pub(super) fn require_success_status(response: &Response) -> Result<(), FetchError> {
    let status = response.status();
    if status.is_success() {
        Ok(())
    } else {
        Err(FetchError::Status(status.as_u16()))
    }
}

/// Returns the value of `Content-Length`.
pub(super) fn content_length(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get(header::CONTENT_LENGTH)?.to_str().ok()?;
    text.trim().parse().ok()
}

/// Returns the `ETag` if it is strong, otherwise `Last-Modified`.
pub(super) fn etag_or_last_modified(headers: &HeaderMap) -> Option<HeaderValue> {
    let strong = |tag: &&HeaderValue| tag.as_bytes().starts_with(b"\"");
    headers
        .get(header::ETAG)
        .filter(strong)
        .or_else(|| headers.get(header::LAST_MODIFIED))
        .cloned()
}

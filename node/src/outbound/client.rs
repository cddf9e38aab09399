//! The client: every hop goes through the filter, connections go to addresses that it let through.

use std::{
    borrow::Cow,
    ops::Range,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use glimpse_tls::Trust;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use reqwest::{Client, Proxy, Response, Url, redirect::Policy};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{
    dns::{Dns, Filtered, SystemDns},
    error::{FetchError, chain},
    fetch::{Fetch, Source},
    filter::{Filter, Refused},
    pauses::Pauses,
};
use crate::config::{Config, OutboundConfig, values::Secret};

/// Idle connections kept to one source.
const IDLE_PER_HOST: usize = 4;

/// Which redirects are followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// 301, 302, 303, 307 and 308.
    All,
    /// 301 and 302 (the `http` store, image-api 7.3).
    Found,
    /// None.
    Never,
}

/// How a source's certificate is judged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tls {
    /// Taken whatever it is.
    pub insecure: bool,
    /// Who must have signed it, PEM; `None`: whom the system trusts.
    pub ca_file: Option<PathBuf>,
}

/// Fetches from outside (image-api 3.6). Cheap to share; nothing is read from the system before the
/// first fetch.
pub struct Outbound {
    filter: Arc<Filter>,
    dns: Arc<dyn Dns>,
    bounds: OutboundConfig,
    tls: Tls,
    /// For `http` and for `https`.
    clients: [OnceLock<Result<Client, String>>; 2],
    pauses: Pauses,
    /// `import.max_retry_after`
    max_import_wait: Duration,
}

/// What a source said of its data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Head {
    /// Bytes of the whole; `None`: not said.
    pub size: Option<u64>,
    /// By which it can be told that it is still the same data.
    pub(super) validator: Option<HeaderValue>,
}

impl Head {
    /// Whether it is of the data that [`Outbound::stat`] told so.
    pub fn is_of(&self, data: &str) -> bool {
        let validator = self.validator.as_ref();
        validator.is_some_and(|validator| validator.as_bytes() == data.as_bytes())
    }
}

impl Outbound {
    /// With the filter and the bounds of a configuration.
    pub fn new(config: &Config, tls: Tls) -> Self {
        Self::with_dns(config, tls, Arc::new(SystemDns))
    }

    /// The same with another way to look names up.
    pub fn with_dns(config: &Config, tls: Tls, dns: Arc<dyn Dns>) -> Self {
        Self {
            filter: Arc::new(Filter::new(&config.import.uri_filter)),
            dns,
            bounds: config.outbound.clone(),
            tls,
            clients: Default::default(),
            pauses: Pauses::default(),
            max_import_wait: config.import.max_retry_after,
        }
    }

    /// Whether a URL may be fetched now. A fetch asks again.
    pub async fn check(&self, url: &str) -> Result<(), Refused> {
        let url = self.filter.url(url)?;
        let host = url.host_str().unwrap_or_default();
        // An address, which `url` has judged, or a name that a proxy looks up.
        if !self.proxy(url.scheme()).is_empty()
            || host.starts_with('[')
            || host.parse::<std::net::Ipv4Addr>().is_ok()
        {
            return Ok(());
        }
        let looked = timeout_at(
            Instant::now() + self.bounds.connect_timeout,
            self.dns.lookup(host),
        );
        let Ok(Ok(found)) = looked.await else {
            return Err(Refused("the host is not found"));
        };
        self.filter.addresses(host, &found).map(drop)
    }

    /// Bytes of what a source has. Where it gives parts of it as well, by what it can be told that it is still the same.
    pub async fn stat(
        &self,
        url: &str,
        follow: Follow,
    ) -> Result<(u64, Option<String>), FetchError> {
        let deadline = Instant::now() + self.bounds.connect_timeout + self.bounds.idle_timeout;
        let open = |method| self.open(method, url, HeaderMap::new(), follow, deadline);
        let mut response = open(Method::HEAD).await?;
        // Some servers know no HEAD; the data is left where it is.
        if matches!(response.status().as_u16(), 405 | 501) {
            response = open(Method::GET).await?;
        }
        succeeded(&response)?;
        let headers = response.headers();
        let size = length(headers).ok_or(FetchError::BadAnswer("no Content-Length"))?;
        let gives_parts = headers.get(header::ACCEPT_RANGES);
        let gives_parts = gives_parts.is_some_and(|unit| unit.as_bytes() == b"bytes");
        let validator = validator(headers).filter(|_| gives_parts);
        let text = |value: HeaderValue| value.to_str().ok().map(str::to_owned);
        Ok((size, validator.and_then(text)))
    }

    /// Opens a source: its data from `range` on, all of it without. At most `cap` bytes of the whole
    /// are taken.
    pub async fn get(
        self: &Arc<Self>,
        url: &str,
        range: Option<Range<u64>>,
        follow: Follow,
        cap: u64,
    ) -> Result<Fetch, FetchError> {
        let source = Source {
            is_import: false,
            ..self.import_source(url, HeaderMap::new(), follow)
        };
        Fetch::open(source, range, cap).await
    }

    /// Opens the source of an import. No client waits for an import, so the fetch tries harder than that of
    /// [`Self::get`]: it waits for `Retry-After`, resumes for as long as it makes progress, and can start over.
    pub(crate) async fn download(
        self: &Arc<Self>,
        url: &str,
        cap: u64,
    ) -> Result<Fetch, FetchError> {
        Fetch::open(
            self.import_source(url, HeaderMap::new(), Follow::All),
            None,
            cap,
        )
        .await
    }

    /// Opens a source that wants a token. A redirect would take that elsewhere, and is not followed.
    pub async fn get_with_token(
        self: &Arc<Self>,
        url: &str,
        token: &HeaderValue,
        cap: u64,
    ) -> Result<Fetch, FetchError> {
        let mut token = token.clone();
        token.set_sensitive(true);
        let headers = HeaderMap::from_iter([(HeaderName::from_static("x-auth-token"), token)]);
        Fetch::open(self.import_source(url, headers, Follow::Never), None, cap).await
    }

    fn import_source(self: &Arc<Self>, url: &str, headers: HeaderMap, follow: Follow) -> Source {
        Source {
            outbound: Arc::clone(self),
            url: url.to_owned(),
            headers,
            follow,
            is_import: true,
        }
    }

    pub(super) fn max_import_wait(&self) -> Duration {
        self.max_import_wait
    }

    pub(super) fn bounds(&self) -> &OutboundConfig {
        &self.bounds
    }

    /// One request with its redirects; each hop is checked as the first one was.
    pub(super) async fn open(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        follow: Follow,
        deadline: Instant,
    ) -> Result<Response, FetchError> {
        let mut url = self.filter.url(url)?;
        for _ in 0..=self.bounds.redirects {
            if let Some(end) = self.pauses.end(&url) {
                sleep_until(end.min(deadline)).await;
            }
            let request = self
                .client(url.scheme())?
                .request(method.clone(), url.clone())
                .headers(headers.clone())
                .send();
            let answered = Instant::now() + self.bounds.connect_timeout + self.bounds.idle_timeout;
            let response = match timeout_at(deadline.min(answered), request).await {
                Ok(Ok(response)) => response,
                Ok(Err(error)) => return Err(FetchError::no_answer(error)),
                Err(_) => return Err(FetchError::Unreachable("no answer in time".to_owned())),
            };
            let longest = self.bounds.max_retry_after;
            self.pauses.heed(&url, &response, longest);
            if !response.status().is_redirection() || response.status() == StatusCode::NOT_MODIFIED
            {
                return Ok(response);
            }
            let mut next = self.next_hop(&url, &response, follow)?;
            carry_credentials(&url, &mut next);
            url = next;
        }
        Err(FetchError::Redirects)
    }

    fn next_hop(&self, url: &Url, response: &Response, follow: Follow) -> Result<Url, FetchError> {
        let followed = match response.status().as_u16() {
            301 | 302 => follow != Follow::Never,
            303 | 307 | 308 => follow == Follow::All,
            _ => false,
        };
        let to = response.headers().get(header::LOCATION);
        let to = to.and_then(|value| value.to_str().ok());
        let Some(to) = to.filter(|_| followed) else {
            return Err(FetchError::Redirects);
        };
        // As spelled if it is whole, so that the spelling is judged; else it stays on the host.
        let first = to.split(['/', '?', '#']).next().unwrap_or_default();
        if first.ends_with(':') || to.starts_with("//") {
            let whole = if to.starts_with("//") {
                format!("{}:{to}", url.scheme())
            } else {
                to.to_owned()
            };
            return Ok(self.filter.url(&whole)?);
        }
        let joined = url.join(to).map_err(|_| FetchError::Redirects)?;
        if joined.host_str() != url.host_str() {
            return Err(Refused("a host in an odd form").into());
        }
        Ok(self.filter.url(joined.as_str())?)
    }

    /// What a proxy fetches is judged by its URL alone: where its name leads is the proxy's to find out, and
    /// to refuse.
    fn proxy(&self, scheme: &str) -> &Secret {
        match scheme {
            "https" => &self.bounds.https_proxy,
            _ => &self.bounds.http_proxy,
        }
    }

    fn client(&self, scheme: &str) -> Result<&Client, FetchError> {
        let [plain, secure] = &self.clients;
        let client = if scheme == "https" { secure } else { plain };
        let built = client.get_or_init(|| self.build(self.proxy(scheme)));
        built
            .as_ref()
            .map_err(|cause| FetchError::Unreachable(cause.clone()))
    }

    fn build(&self, proxy: &Secret) -> Result<Client, String> {
        let trust = Trust::new(self.tls.ca_file.as_deref(), self.tls.insecure);
        let tls = match glimpse_tls::client_config(trust, None) {
            // No certificates on this system: all that is plain goes on.
            Err(error) if matches!(trust, Trust::System) => {
                tracing::warn!(
                    %error,
                    "no certificates are trusted: nothing is fetched over https"
                );
                glimpse_tls::client_config(Trust::Nothing, None)
            }
            tls => tls,
        };
        let tls = tls.map_err(|error| error.to_string())?;
        let builder = Client::builder().no_proxy();
        // A client with a proxy connects to nothing else.
        let builder = match proxy.reveal() {
            "" => builder.dns_resolver(Filtered {
                filter: Arc::clone(&self.filter),
                dns: Arc::clone(&self.dns),
            }),
            proxy => builder.proxy(Proxy::all(proxy).map_err(|_| "the proxy is no URL")?),
        };
        builder
            .redirect(Policy::none())
            .retry(reqwest::retry::never())
            .referer(false)
            // The data as it is stored.
            .default_headers(HeaderMap::from_iter([(
                header::ACCEPT_ENCODING,
                HeaderValue::from_static("identity"),
            )]))
            .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(self.bounds.connect_timeout)
            .pool_max_idle_per_host(IDLE_PER_HOST)
            .pool_idle_timeout(Duration::from_secs(30))
            .tls_backend_preconfigured(tls)
            .build()
            .map_err(chain)
    }
}

/// Copies user and password to the target of a redirect, if it has the same scheme, host and port and none of its own.
fn carry_credentials(from: &Url, to: &mut Url) {
    if from.origin() == to.origin() && to.username().is_empty() && to.password().is_none() {
        // These fail only for a URL without a host.
        to.set_username(from.username()).ok();
        to.set_password(from.password()).ok();
    }
}

/// The URL without what may be secret in it: user, password, query and fragment. For the log.
pub fn shown(url: &str) -> String {
    let Ok(mut url) = Url::parse(&without_credentials(url)) else {
        return "(no URL)".to_owned();
    };
    // Fails where there cannot be any.
    let _none = (url.set_username(""), url.set_password(None));
    url.set_query(None);
    url.set_fragment(None);
    url.into()
}

/// A location without user and password. Those that other services wrote into the URLs of S3, Swift and VMware may have any
/// character, slashes too.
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

/// Refuses an answer without success.
pub(super) fn succeeded(response: &Response) -> Result<(), FetchError> {
    let status = response.status();
    if status.is_success() {
        Ok(())
    } else {
        Err(FetchError::Status(status.as_u16()))
    }
}

/// `Content-Length`.
pub(super) fn length(headers: &HeaderMap) -> Option<u64> {
    number(headers, &header::CONTENT_LENGTH)
}

fn number(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.trim().parse().ok()
}

/// A strong tag, or the time of the last change.
pub(super) fn validator(headers: &HeaderMap) -> Option<HeaderValue> {
    let strong = |tag: &&HeaderValue| tag.as_bytes().starts_with(b"\"");
    headers
        .get(header::ETAG)
        .filter(strong)
        .or_else(|| headers.get(header::LAST_MODIFIED))
        .cloned()
}

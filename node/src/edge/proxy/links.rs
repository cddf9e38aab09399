//! Absolute URLs of the upstream, made to point back at the edge. They are made anew for each request, so that one
//! client's `Host` is never another's link.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use serde_json::Value;

use crate::edge::{Edge, Failure, upstream::Endpoint};

/// Of one request.
pub(in crate::edge) struct Links<'a> {
    edge: &'a Edge,
    request: &'a HeaderMap,
}

impl<'a> Links<'a> {
    pub(in crate::edge) fn new(edge: &'a Edge, request: &'a HeaderMap) -> Self {
        Self { edge, request }
    }

    /// That path at this edge, as configured or as the client reached it.
    fn here(&self, path: &str) -> String {
        let api = &self.edge.config.api;
        if !api.public_endpoint.is_empty() {
            return format!("{}{path}", api.public_endpoint.trim_end_matches('/'));
        }
        let host = self
            .request
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let host = host.filter(|host| !host.is_empty()).unwrap_or(&api.listen);
        let scheme = if api.tls.files().is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{host}{path}")
    }

    /// What the upstream calls itself is its own matter (`public_endpoint`): a link to the API is known by its path.
    fn of_api(&self, url: &str) -> Option<String> {
        let path = url.split_once("://").map_or(url, |(_, rest)| rest);
        Some(self.here(&path[path.find("/v2/")?..]))
    }

    /// Rewrites the fields that name what a request has made or got.
    pub(super) fn point_back(&self, headers: &mut HeaderMap) {
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            let url = headers
                .get(&name)
                .and_then(|url| self.of_api(url.to_str().ok()?));
            if let Some(url) = url.and_then(|url| HeaderValue::try_from(url).ok()) {
                headers.insert(name, url);
            }
        }
    }

    /// Rewrites a redirect within the upstream. One to elsewhere would take the client's token there, and must be allowed.
    pub(super) fn redirect(&self, headers: &mut HeaderMap, from: &Endpoint) -> Result<(), Failure> {
        let Some(target) = headers.get(header::LOCATION) else {
            return Ok(());
        };
        let target = target.to_str().unwrap_or_default();
        let endpoints = self.edge.upstream.endpoints.iter();
        let mut bases = endpoints
            .map(|endpoint| &endpoint.url)
            .chain([&from.prefix]);
        let mut allowed = self.edge.config.edge.allowed_redirects.iter();
        let url = match bases.find_map(|base| below(target, base)) {
            Some(path) => Some(self.here(path)),
            None if allowed.any(|origin| below(target, origin).is_some()) => {
                Some(target.to_owned())
            }
            // `/v2` is sent on to `/v2/`, by the upstream's public name.
            None => target.ends_with("/v2/").then(|| self.here("/v2/")),
        };
        let url = url.and_then(|url| HeaderValue::try_from(url).ok());
        let url = url.ok_or(Failure::Wrong(
            "it redirects elsewhere (edge.allowed_redirects)",
        ))?;
        headers.insert(header::LOCATION, url);
        Ok(())
    }

    /// The list of versions with links to here; any other document as it is.
    pub(in crate::edge) fn versions(&self, document: Bytes) -> Bytes {
        let Ok(mut json) = serde_json::from_slice::<Value>(&document) else {
            return document;
        };
        let Some(versions) = json.get_mut("versions").and_then(Value::as_array_mut) else {
            return document;
        };
        let links = versions
            .iter_mut()
            .filter_map(|one| one.get_mut("links")?.as_array_mut());
        for href in links.flatten().filter_map(|link| link.get_mut("href")) {
            if let Some(url) = href.as_str().and_then(|url| self.of_api(url)) {
                *href = url.into();
            }
        }
        json.to_string().into()
    }
}

/// The path of a URL below a base.
fn below<'u>(url: &'u str, base: &str) -> Option<&'u str> {
    let path = url.strip_prefix(base.trim_end_matches('/'))?;
    (path.starts_with('/') && !path.starts_with("//")).then_some(path)
}

//! Rewrites the upstream's absolute URLs so that they point at the edge. The URLs are built separately for each
//! request, so that one client's `Host` header never appears in another client's links.

use bytes::Bytes;
use glimpse_client::header_text;
use http::{HeaderMap, HeaderValue, header};
use serde_json::Value;

use crate::{data::EdgePlane, error::EdgeError, upstream::Endpoint};

/// Rewrites the links in the response to one request.
pub(crate) struct Links<'a> {
    plane: &'a EdgePlane,
    request: &'a HeaderMap,
}

impl<'a> Links<'a> {
    pub(crate) fn new(plane: &'a EdgePlane, request: &'a HeaderMap) -> Self {
        Self { plane, request }
    }

    /// Returns the URL of `path` on this edge, based on `api.public_endpoint` or else on the request's `Host`.
    fn edge_url(&self, path: &str) -> String {
        let api = &self.plane.config.api;
        if !api.public_endpoint.is_empty() {
            return format!("{}{path}", api.public_endpoint.trim_end_matches('/'));
        }
        let host = header_text(self.request, "host");
        let host = host.filter(|host| !host.is_empty()).unwrap_or(&api.listen);
        let scheme = api.tls.files().map_or("http", |_| "https");
        format!("{scheme}://{host}{path}")
    }

    /// Rewrites a link into the API so that it points at this edge. Such a link is recognized by its path, because the
    /// upstream may advertise any host name (`public_endpoint`).
    fn rewrite_api_link(&self, url: &str) -> Option<String> {
        let path = url.split_once("://").map_or(url, |(_, rest)| rest);
        Some(self.edge_url(&path[path.find("/v2/")?..]))
    }

    /// Rewrites the `Location` and `Content-Location` headers so that they point at this edge.
    pub(super) fn rewrite_location_headers(&self, headers: &mut HeaderMap) {
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            let url =
                header_text(headers, name.as_str()).and_then(|url| self.rewrite_api_link(url));
            if let Some(url) = url.and_then(|url| HeaderValue::try_from(url.into_bytes()).ok()) {
                headers.insert(name, url);
            }
        }
    }

    /// Rewrites a redirect within the upstream so that it points at this edge. A redirect to another server would take
    /// the client's token there, so it fails unless `edge.allowed_redirects` lists that server.
    pub(super) fn rewrite_redirect(
        &self,
        headers: &mut HeaderMap,
        from: &Endpoint,
    ) -> Result<(), EdgeError> {
        let Some(target) = headers.get(header::LOCATION) else {
            return Ok(());
        };
        let target = target.to_str().unwrap_or_default();
        let endpoints = self.plane.upstream.endpoints.iter();
        let mut bases = endpoints
            .map(|endpoint| &endpoint.url)
            .chain([&from.prefix]);
        let mut allowed = self.plane.config.edge.allowed_redirects.iter();
        let url = match bases.find_map(|base| strip_base_url(target, base)) {
            Some(path) => Some(self.edge_url(path)),
            None if allowed.any(|origin| strip_base_url(target, origin).is_some()) => {
                Some(target.to_owned())
            }
            // Accept a redirect to `/v2/` on any host, because the upstream redirects `/v2` using its public host name.
            None => target.ends_with("/v2/").then(|| self.edge_url("/v2/")),
        };
        let url = url.and_then(|url| HeaderValue::try_from(url.into_bytes()).ok());
        let url = url.ok_or(EdgeError::InvalidResponse(
            "it redirects to a URL that is not in edge.allowed_redirects",
        ))?;
        headers.insert(header::LOCATION, url);
        Ok(())
    }

    /// Rewrites the links in a version list so that they point at this edge. Any other document is returned unchanged.
    pub(crate) fn rewrite_version_list_links(&self, document: Bytes) -> Bytes {
        let Ok(mut json) = serde_json::from_slice::<Value>(&document) else {
            return document;
        };
        let Some(versions) = json.get_mut("versions").and_then(Value::as_array_mut) else {
            return document;
        };
        let links = versions
            .iter_mut()
            .filter_map(|version| version.get_mut("links")?.as_array_mut());
        for href in links.flatten().filter_map(|link| link.get_mut("href")) {
            if let Some(url) = href.as_str().and_then(|url| self.rewrite_api_link(url)) {
                *href = url.into();
            }
        }
        json.to_string().into()
    }
}

/// Returns the path of `url` relative to `base`, or `None` if the URL is not under `base`.
fn strip_base_url<'u>(url: &'u str, base: &str) -> Option<&'u str> {
    let path = url.strip_prefix(base.trim_end_matches('/'))?;
    (path.starts_with('/') && !path.starts_with("//")).then_some(path)
}

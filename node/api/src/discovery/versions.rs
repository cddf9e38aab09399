//! API version negotiation and the version discovery document. The minor version that a client requests does not affect
//! behaviour.

use axum::response::Response;
use glimpse_protocol::tickets::{EDGE_REPORTS, boolean_header_value};
use http::{HeaderMap, StatusCode, header};

use crate::responses;

/// The prefix of an `Accept` value that selects an API version.
const MEDIA_TYPE: &str = "application/vnd.openstack.images-";

/// The API versions, newest first. The first available one is reported as current. The versions that require
/// multi-store support in Glance (2.8, 2.10 to 2.13, 2.19) are always available, because stores are always named here.
const VERSIONS: [&str; 20] = [
    "v2.19", "v2.18", "v2.17", "v2.16", "v2.15", "v2.14", "v2.13", "v2.12", "v2.11", "v2.10",
    "v2.9", "v2.8", "v2.7", "v2.6", "v2.5", "v2.4", "v2.3", "v2.2", "v2.1", "v2.0",
];

/// The versions that are listed and accepted only with `cache.api`. Glance has them only with `image_cache_dir`.
const CACHE_API_VERSIONS: [&str; 3] = ["v2.18", "v2.16", "v2.14"];

/// The enabled features that decide which API versions a node offers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OfferedVersions {
    pub(crate) cache_api: bool,
}

impl OfferedVersions {
    fn versions(self) -> impl Iterator<Item = &'static str> {
        VERSIONS
            .into_iter()
            .filter(move |id| self.cache_api || !CACHE_API_VERSIONS.contains(id))
    }

    /// Returns whether `version` is `v2` or an offered version.
    fn supports_version(self, version: &str) -> bool {
        version == "v2" || self.versions().any(|listed| listed == version)
    }
}

/// The result of version negotiation, before any resource is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Negotiated<'p> {
    /// Respond with the version document: 200 for `/versions`, and otherwise 300.
    Versions(StatusCode),
    /// The path is `/v2` without a trailing slash. Redirect to `/v2/` with 302.
    Root,
    /// Route the rest of the path, below `/v2/`.
    Resource(&'p str),
}

/// Takes the API version from `Accept` if it names one, and otherwise from the start of the decoded path.
pub(crate) fn negotiate_version<'p>(
    path: &'p str,
    headers: &HeaderMap,
    offer: OfferedVersions,
) -> Negotiated<'p> {
    let trimmed = path.trim_start_matches('/');
    let (first, rest) = match trimmed.split_once('/') {
        Some((first, rest)) => (first, Some(rest)),
        None => (trimmed, None),
    };
    if first == "versions" {
        return Negotiated::Versions(StatusCode::OK);
    }
    let by_accept = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .and_then(|accept| accept.strip_prefix(MEDIA_TYPE));
    if let Some(version) = by_accept {
        return if offer.supports_version(version) {
            Negotiated::Resource(path.strip_prefix('/').unwrap_or(path))
        } else {
            Negotiated::Versions(StatusCode::MULTIPLE_CHOICES)
        };
    }
    match (offer.supports_version(first), rest) {
        (false, _) => Negotiated::Versions(StatusCode::MULTIPLE_CHOICES),
        (true, None) => Negotiated::Root,
        (true, Some(rest)) => Negotiated::Resource(rest),
    }
}

/// Tells an edge, whose health checks request the version document, that it may report its state to this node.
pub(crate) fn offer_edge_reports(request: &HeaderMap, response: &mut HeaderMap) {
    let agent = request.get(header::USER_AGENT);
    if agent.is_some_and(|agent| agent.as_bytes().starts_with(b"glimpse-edge/")) {
        response.insert(EDGE_REPORTS, boolean_header_value(true));
    }
}

/// Builds the version discovery response, with links based on `base`.
pub(crate) fn versions_response(
    status: StatusCode,
    base: &str,
    offer: OfferedVersions,
) -> Response {
    let href = format!("{base}/v2/");
    let row = |(at, id): (usize, &str)| {
        serde_json::json!({
            "id": id,
            "status": if at == 0 { "CURRENT" } else { "SUPPORTED" },
            "links": [{"rel": "self", "href": href}],
        })
    };
    let versions: Vec<_> = offer.versions().enumerate().map(row).collect();
    let response = responses::json(serde_json::json!({ "versions": versions }).to_string());
    responses::with_status(response, status)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use http_body_util::BodyExt;

    use super::*;

    const ALL: OfferedVersions = OfferedVersions { cache_api: true };
    const PLAIN: OfferedVersions = OfferedVersions { cache_api: false };

    fn negotiate_path(path: &str) -> Negotiated<'_> {
        negotiate_version(path, &HeaderMap::new(), PLAIN)
    }

    #[test]
    fn all_versions_route_to_same_resource() {
        for version in PLAIN.versions() {
            let path = format!("/{version}/images/x");
            assert_eq!(negotiate_path(&path), Negotiated::Resource("images/x"));
        }
        assert_eq!(
            negotiate_path("/v2/images/x"),
            Negotiated::Resource("images/x")
        );
        assert_eq!(
            negotiate_path("//v2/images/"),
            Negotiated::Resource("images/")
        );
        assert_eq!(
            negotiate_path("/v2//images"),
            Negotiated::Resource("/images")
        );
        assert_eq!(negotiate_path("/v2/"), Negotiated::Resource(""));
        assert_eq!(negotiate_path("/v2"), Negotiated::Root);
    }

    #[test]
    fn unknown_api_versions_get_300() {
        for path in [
            "",
            "/",
            "/v1",
            "/v1/images",
            "/v3",
            "/v2.14/images",
            "/v2.16/images",
            "/v2.18/images",
            "/v2.20/images",
            "/v2.99/images",
            "/v2.01/images",
            "/v2.",
            "/v2.x",
            "/v2.+1",
            "/V2/images",
            "/images",
        ] {
            assert_eq!(
                negotiate_path(path),
                Negotiated::Versions(StatusCode::MULTIPLE_CHOICES),
                "{path}"
            );
        }
        assert_eq!(
            negotiate_path("/versions"),
            Negotiated::Versions(StatusCode::OK)
        );
        assert_eq!(
            negotiate_path("/versions/"),
            Negotiated::Versions(StatusCode::OK)
        );
    }

    #[test]
    fn accept_header_can_select_version() {
        let headers = |accept: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
            headers
        };
        assert_eq!(
            negotiate_version(
                "/images",
                &headers("application/vnd.openstack.images-v2.1"),
                ALL
            ),
            Negotiated::Resource("images")
        );
        assert_eq!(
            negotiate_version(
                "/v2/images",
                &headers("application/vnd.openstack.images-v9"),
                ALL
            ),
            Negotiated::Versions(StatusCode::MULTIPLE_CHOICES)
        );
        assert_eq!(
            negotiate_version("/v2/images", &headers("application/json"), ALL),
            Negotiated::Resource("images")
        );
    }

    #[tokio::test]
    async fn exactly_one_api_version_is_current() {
        for (offer, count) in [(ALL, 20), (PLAIN, 17)] {
            let response = versions_response(StatusCode::MULTIPLE_CHOICES, "http://h:1", offer);
            assert_eq!(response.status(), 300);
            let bytes = response.into_body().collect().await.unwrap().to_bytes();
            let value: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
            let versions = value["versions"].as_array().unwrap();
            let current: Vec<_> = versions
                .iter()
                .filter(|version| version["status"] == "CURRENT")
                .collect();
            assert_eq!((current.len(), versions.len()), (1, count));
            assert_eq!(current[0]["links"][0]["href"], "http://h:1/v2/");
            assert_eq!(versions[0]["id"], "v2.19");
        }
    }
}

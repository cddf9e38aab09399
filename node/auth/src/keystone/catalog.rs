//! Looks up the endpoints of other services in Keystone's service catalog.

use http::{HeaderValue, StatusCode};
use reqwest::Method;
use serde::{Deserialize, de::DeserializeOwned};

use super::{AUTH_TOKEN, Error, Keystone, transport::BufferedResponse};

#[derive(Deserialize)]
pub(super) struct Catalog {
    pub(super) catalog: Vec<Service>,
}

#[derive(Deserialize)]
pub(super) struct Service {
    pub(super) id: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(default)]
    endpoints: Vec<Endpoint>,
}

#[derive(Deserialize)]
struct Endpoint {
    interface: String,
    region_id: Option<String>,
    url: String,
}

impl Endpoint {
    fn is_in(&self, region: &str) -> bool {
        let id = self.region_id.as_deref();
        id.is_some_and(|id| id.eq_ignore_ascii_case(region))
    }
}

impl Keystone {
    /// Returns the URL of a service, by type, interface and region, from the catalog of a caller's token. An empty
    /// `region` matches any. Returns `None` if there is no match or the token is invalid.
    pub async fn endpoint(
        &self,
        token: &HeaderValue,
        kind: &str,
        interface: &str,
        region: &str,
    ) -> Result<Option<String>, Error> {
        let asked = self.transport.call(|| {
            let request = self.transport.request(Method::GET, "/auth/catalog");
            request.header(AUTH_TOKEN, token.clone())
        });
        let answer = match tokio::time::timeout(self.timeout, asked).await {
            Ok(answer) => answer.map_err(Error::from),
            Err(_) => Err(Error::Late),
        };
        let answer = self.track_health(answer)?;
        if answer.status == StatusCode::UNAUTHORIZED {
            return Ok(None);
        }
        let Catalog { catalog } = parse_response(&answer, "/auth/catalog")?;
        let services = catalog.into_iter().filter(|service| service.kind == kind);
        let mut endpoints = services.flat_map(|service| service.endpoints);
        let found = endpoints.find(|endpoint| {
            let here = region.is_empty() || endpoint.is_in(region);
            here && endpoint.interface == interface
        });
        Ok(found.map(|endpoint| endpoint.url))
    }
}

/// Parses the JSON body of a response, and fails unless the status is 200. `what` names the request in errors.
pub(super) fn parse_response<T: DeserializeOwned>(
    answer: &BufferedResponse,
    what: &str,
) -> Result<T, Error> {
    if answer.status != StatusCode::OK {
        return Err(Error::Answer(format!("{what} with {}", answer.status)));
    }
    serde_json::from_slice(&answer.body)
        .map_err(|error| Error::Answer(format!("{what}: nonsense at byte {}", error.column())))
}

//! Looks up the endpoints of other services in Keystone's service catalog.

use glimpse_keystone::catalog::{EndpointFilter, Region};
use http::{HeaderValue, StatusCode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::timeout;

use super::{Error, Keystone, transport::BufferedResponse};

#[derive(Deserialize)]
pub(super) struct Catalog {
    pub(super) catalog: Vec<Service>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Service {
    pub(super) id: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) endpoints: Vec<Endpoint>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Endpoint {
    interface: String,
    pub(super) region_id: Option<String>,
    url: String,
}

impl Keystone {
    /// Returns the URL of a service, by type, interface and region, from the catalog of a caller's token. An empty
    /// `region` matches any. Returns `None` if there is no match or Keystone refuses the token.
    pub async fn endpoint(
        &self,
        token: &HeaderValue,
        kind: &str,
        interface: &str,
        region: &str,
    ) -> Result<Option<String>, Error> {
        let response = timeout(self.timeout, self.send_get(token, "/auth/catalog", &[])).await;
        let response = self.log_availability_change(response.unwrap_or(Err(Error::Late)))?;
        if let StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN = response.status {
            return Ok(None);
        }
        // Parse the catalog strictly first, so that a malformed one is an error and not a missing service.
        let Catalog { catalog } = parse_ok_json_response(&response, "/auth/catalog")?;
        let catalog = json!(catalog);
        let filter = EndpointFilter {
            service_type: kind,
            service_name: None,
            region: Region::IdIgnoringCase(region),
        };
        Ok(filter.first_url(&catalog, interface).map(str::to_owned))
    }
}

/// Parses the JSON body of a response, and fails unless the status is 200. `what` names the request in errors.
pub(super) fn parse_ok_json_response<T: DeserializeOwned>(
    response: &BufferedResponse,
    what: &str,
) -> Result<T, Error> {
    if response.status != StatusCode::OK {
        return Err(Error::Answer(format!(
            "{what} returned {}",
            response.status
        )));
    }
    serde_json::from_slice(&response.body).map_err(|error| {
        Error::Answer(format!(
            "{what}: cannot parse the body at byte {}",
            error.column()
        ))
    })
}

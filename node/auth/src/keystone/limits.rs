//! Reads Keystone's unified limits, which are per-project quotas on this service's resources.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_config::Config;
use glimpse_keystone::pages::Pages;
use http::StatusCode;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    Error, Keystone, SetupError,
    catalog::{Catalog, Endpoint, Service, parse_ok_json_response},
    own_token::OwnToken,
};
use crate::encoding::url_encode;

/// A project's limits by resource name, where -1 means unlimited. A resource with no limit in Keystone is absent.
pub type Limits = BTreeMap<String, i64>;

#[derive(Deserialize)]
struct RegisteredLimits {
    registered_limits: Vec<Limit>,
}

#[derive(Deserialize)]
struct ProjectLimits {
    limits: Vec<Limit>,
}

#[derive(Deserialize)]
struct Limit {
    resource_name: String,
    #[serde(alias = "default_limit", alias = "resource_limit")]
    limit: i64,
    region_id: Option<String>,
}

#[derive(Deserialize)]
struct Services {
    services: Vec<Service>,
}

#[derive(Deserialize)]
struct Endpoints {
    endpoints: Vec<Endpoint>,
}

#[derive(Deserialize)]
struct EndpointBody {
    endpoint: LimitsEndpoint,
}

#[derive(Deserialize)]
struct LimitsEndpoint {
    service_id: String,
    region_id: Option<String>,
}

impl Keystone {
    /// Creates a client that logs in with the account in `[limits.keystone]`. Returns `None` if unified limits are off
    /// or that section has no account.
    pub fn for_limits(config: &Config) -> Result<Option<Self>, SetupError> {
        if !config.limits.unified {
            return Ok(None);
        }
        let Some(account) = config.limits_account() else {
            return Ok(None);
        };
        let mut client = Self::from_section("limits.keystone", &account)?;
        let has_project = !(account.project_id.is_empty() && account.project_name.is_empty());
        if has_project || account.has_application_credential() {
            client.system_token = OwnToken::new(&account);
        }
        client.limits_endpoint = Some(config.limits.keystone.endpoint_id.clone());
        Ok(Some(client))
    }

    /// Returns a project's limits, falling back to the registered defaults. The service user needs a system-scoped role
    /// to read them.
    pub async fn limits(&self, project: &str) -> Result<Limits, Error> {
        self.log_availability_change(self.fetch_project_limits(project).await)
    }

    /// Returns this service's ID in Keystone and the region whose limits apply. An empty region is unknown.
    async fn find_own_service_and_region(&self) -> Result<(String, String), Error> {
        let kind = &self.service_type;
        let services = match self.limits_endpoint.as_deref() {
            None => {
                let found: Catalog = self
                    .fetch_json(&self.project_token, "/auth/catalog")
                    .await?;
                found.catalog
            }
            // Search `/services`, because Keystone returns no catalog at `/auth/catalog` for a system-scoped token.
            Some("") => {
                let path = format!("/services?type={}", url_encode(kind));
                let found: Services = self.fetch_json(&self.system_token, &path).await?;
                found.services
            }
            Some(id) => {
                let path = format!("/endpoints/{}", url_encode(id));
                let EndpointBody { endpoint } = self.fetch_json(&self.system_token, &path).await?;
                return Ok((endpoint.service_id, endpoint.region_id.unwrap_or_default()));
            }
        };

        let Some(mut service) = services.into_iter().find(|service| service.kind == *kind) else {
            return Err(Error::Answer(format!(
                "the catalog has no service of type {kind:?}"
            )));
        };
        if !self.region.is_empty() {
            return Ok((service.id, self.region.clone()));
        }

        if self.limits_endpoint.is_some() {
            let path = format!("/endpoints?service_id={}", url_encode(&service.id));
            let found: Result<Endpoints, _> = self.fetch_json(&self.system_token, &path).await;
            // The region matters only if several have limits, so the account need not be allowed to list endpoints.
            if !matches!(found, Err(Error::Refused(_))) {
                service.endpoints = found?.endpoints;
            }
        }
        let region = region_shared_by_endpoints(&service.endpoints).unwrap_or_default();
        Ok((service.id, region))
    }

    async fn fetch_project_limits(&self, project: &str) -> Result<Limits, Error> {
        let (service_id, own_region) = self.find_own_service_and_region().await?;
        let (service, project) = (url_encode(&service_id), url_encode(project));
        let registered = format!("/registered_limits?service_id={service}");
        let overrides = format!("/limits?service_id={service}&project_id={project}");
        let (RegisteredLimits { registered_limits }, ProjectLimits { limits }) = tokio::try_join!(
            self.fetch_json(&self.system_token, &registered),
            self.fetch_json(&self.system_token, &overrides)
        )?;

        let regions = BTreeSet::from_iter(
            registered_limits
                .iter()
                .filter_map(|limit| limit.region_id.as_ref()),
        );
        if own_region.is_empty() && regions.len() > 1 {
            let why = "several regions have limits, and this node's region is unknown: set region_name or \
                limits.keystone.endpoint_id";
            return Err(Error::Answer(why.to_owned()));
        }

        // Like oslo.limit, ignore limits without a region, unless that would leave every project with no quota at all.
        let region = registered_limits
            .iter()
            .any(|limit| limit.region_id.as_ref() == Some(&own_region))
            .then_some(&own_region);
        let is_in_region =
            |limit: &Limit| own_region.is_empty() || limit.region_id.as_ref() == region;
        // The project's limits come last, so they override the registered defaults.
        let all = registered_limits.into_iter().chain(limits);
        Ok(all
            .filter(is_in_region)
            .map(|limit| (limit.resource_name, limit.limit))
            .collect())
    }

    /// Fetches and parses a resource, with all its pages, using `account`. The catalog needs a project-scoped token,
    /// and the limits of all projects need a system-scoped one.
    pub(super) async fn fetch_json<T: DeserializeOwned>(
        &self,
        account: &OwnToken,
        path: &str,
    ) -> Result<T, Error> {
        let what = path.split('?').next().unwrap_or_default();
        let mut pages = Pages::new(path);
        while let Some(path) = pages.next_path() {
            let response = self.send_get_as_service_account(account, path, &[]).await?;
            if response.status == StatusCode::FORBIDDEN {
                return Err(Error::Refused(response.status));
            }
            pages.add(parse_ok_json_response(&response, what)?);
        }
        serde_json::from_value(pages.into_body())
            .map_err(|_| Error::Answer(format!("{what}: cannot parse the body")))
    }
}

/// Returns the region of `endpoints`, if they all have the same.
fn region_shared_by_endpoints(endpoints: &[Endpoint]) -> Option<String> {
    let first = &endpoints.first()?.region_id;
    let is_common = endpoints
        .iter()
        .all(|endpoint| endpoint.region_id == *first);
    if is_common { first.clone() } else { None }
}

//! Unified limits: what a project may have of each resource of this service.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    Error, Keystone, SetupError,
    catalog::{Catalog, Service, parsed},
    own_token::OwnToken,
};
use crate::config::Config;

/// By the resource's name; -1: as much as it likes. What is not registered is not there.
pub type Limits = BTreeMap<String, i64>;

#[derive(Deserialize)]
struct Registered {
    registered_limits: Vec<Limit>,
}

#[derive(Deserialize)]
struct Own {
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
struct EndpointBody {
    endpoint: Endpoint,
}

#[derive(Deserialize)]
struct Endpoint {
    service_id: String,
    region_id: Option<String>,
}

impl Keystone {
    /// Returns a client with the account of `[limits.keystone]`, if unified limits are on and that section has one.
    pub(crate) fn for_limits(config: &Config) -> Result<Option<Self>, SetupError> {
        let Some(account) = config.limits_account().filter(|_| config.limits.unified) else {
            return Ok(None);
        };
        let mut client = Self::from_section("limits.keystone", &account)?;
        let has_project = !(account.project_id.is_empty() && account.project_name.is_empty());
        if has_project || account.has_application_credential() {
            client.system = OwnToken::new(&account);
        }
        client.limits_endpoint = Some(config.limits.keystone.endpoint_id.clone());
        Ok(Some(client))
    }

    /// The limits of a project: its own, or else what is registered for all. Read with a role on the
    /// system, which this node's user needs.
    pub async fn limits(&self, project: &str) -> Result<Limits, Error> {
        self.noted(self.limits_of(project).await)
    }

    /// Returns this service's id in Keystone and the region whose limits count (empty: any).
    async fn find_service(&self) -> Result<(String, String), Error> {
        let kind = &self.service_type;
        let services = match self.limits_endpoint.as_deref() {
            None => {
                let found: Catalog = self.read(&self.own, "/auth/catalog").await?;
                found.catalog
            }
            // Keystone gives a system-scoped token no catalog at `/auth/catalog`.
            Some("") => {
                let kind = utf8_percent_encode(kind, NON_ALPHANUMERIC);
                let path = format!("/services?type={kind}");
                let found: Services = self.read(&self.system, &path).await?;
                found.services
            }
            Some(id) => {
                let path = format!("/endpoints/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
                let EndpointBody { endpoint } = self.read(&self.system, &path).await?;
                return Ok((endpoint.service_id, endpoint.region_id.unwrap_or_default()));
            }
        };
        match services.into_iter().find(|service| service.kind == *kind) {
            Some(service) => Ok((service.id, self.region.clone())),
            None => Err(Error::Answer(format!(
                "no service of type {kind:?} in its catalog"
            ))),
        }
    }

    async fn limits_of(&self, project: &str) -> Result<Limits, Error> {
        let (service_id, own_region) = self.find_service().await?;
        let service = utf8_percent_encode(&service_id, NON_ALPHANUMERIC);
        let project = utf8_percent_encode(project, NON_ALPHANUMERIC);
        let registered = format!("/registered_limits?service_id={service}");
        let own = format!("/limits?service_id={service}&project_id={project}");
        let (Registered { registered_limits }, Own { limits }) = tokio::try_join!(
            self.read(&self.system, &registered),
            self.read(&self.system, &own)
        )?;
        let here = |limit: &Limit| {
            let region = limit.region_id.as_deref();
            own_region.is_empty() || region.is_none_or(|region| region == own_region)
        };
        let all = registered_limits.into_iter().chain(limits);
        let of_here = all.filter(here);
        // The later one counts.
        Ok(of_here
            .map(|limit| (limit.resource_name, limit.limit))
            .collect())
    }

    /// The catalog is a project's, the limits of all projects are the system's.
    async fn read<T: DeserializeOwned>(&self, account: &OwnToken, path: &str) -> Result<T, Error> {
        let answer = self.call(account, Method::GET, path, &[]).await?;
        parsed(&answer, path.split('?').next().unwrap_or_default())
    }
}

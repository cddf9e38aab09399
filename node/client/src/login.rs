//! Logs in to Keystone with a cloud's settings, and finds the Image API endpoint in the service catalog.

use std::{collections::BTreeMap, sync::OnceLock};

use glimpse_keystone::{
    catalog::{EndpointFilter, Region},
    cloud::{Cloud, credentials::Credentials},
    refusals::{self, LoginId},
    session::{IssuedToken, Session},
    token::TokenFields,
};
use http::{HeaderValue, StatusCode};
use reqwest::Method;
use serde_json::Value;

use crate::{
    api::{Client, ClientSetupError},
    format_request_error,
    transport::{HttpTransport, RESPONSE_TIMEOUT, read_response},
};

/// How the client authenticates.
pub enum Login {
    /// No login is needed: the client sends either no token or a token that it was given.
    Ready(Option<HeaderValue>),
    /// The client gets its token from Keystone, and gets a new one when it expires.
    Keystone(Box<Keystone>),
}

pub struct Keystone {
    pub(crate) transport: HttpTransport,
    /// Keystone's URL, ending in `/v3`.
    pub(crate) url: String,
    /// The ID of the token's project, once it is known. A token can have none.
    pub(crate) project: OnceLock<Option<String>>,
    /// The names of the token's roles, once a login has returned them.
    roles: OnceLock<Vec<String>>,
    /// The current token, with its service catalog.
    pub(crate) session: Session<Value, ClientSetupError>,
    /// The JSON body of the login request, or `None` if the client uses `supplied_token` without logging in.
    request: Option<Value>,
    /// The token supplied in the settings, if any.
    pub(crate) supplied_token: Option<HeaderValue>,
    service: String,
    service_name: Option<String>,
    /// The acceptable endpoint interfaces, in order of preference.
    interfaces: Vec<String>,
    region: Option<String>,
}

impl Login {
    /// Prepares the login that a cloud's settings describe.
    pub fn from_cloud(cloud: &Cloud) -> Result<Self, String> {
        let (url, request, given) = match Credentials::from_cloud(cloud)? {
            Credentials::Token(token) => return Ok(Self::Ready(token)),
            Credentials::Keystone {
                url,
                request,
                given,
            } => (url, request, given),
        };
        let interfaces = cloud.text(&["image_interface", "interface"]);
        let interfaces = interfaces.unwrap_or("public").split(',');
        Ok(Self::Keystone(Box::new(Keystone {
            transport: HttpTransport::new(cloud, &url).map_err(|error| error.to_string())?,
            url,
            request,
            project: OnceLock::new(),
            roles: OnceLock::new(),
            session: Session::default(),
            supplied_token: given,
            service: cloud
                .text(&["image_service_type"])
                .unwrap_or("image")
                .to_owned(),
            service_name: cloud.text(&["image_service_name"]).map(str::to_owned),
            interfaces: interfaces
                .map(|name| name.trim().trim_end_matches("URL").to_owned())
                .collect(),
            region: cloud
                .text(&["image_region_name", "region_name"])
                .map(str::to_owned),
        })))
    }

    /// Returns the Image API endpoint from the cloud's settings, or `None` if it has to be looked up in the catalog.
    pub fn endpoint<'c>(&self, cloud: &'c Cloud) -> Option<&'c str> {
        let known = cloud.text(&["image_endpoint_override", "image_endpoint"]);
        match self {
            Self::Keystone(_) => known,
            Self::Ready(_) => known.or_else(|| cloud.text(&["endpoint", "url"])),
        }
    }

    /// Logs in and returns a client for Nova in every region of the service catalog, with the region's name. Fails
    /// rather than omit a region.
    pub async fn nova_clients_by_region(
        &self,
        cloud: &Cloud,
    ) -> Result<Vec<(String, Client)>, ClientSetupError> {
        let Self::Keystone(keystone) = self else {
            return Err(ClientSetupError::Settings(
                "finding Nova needs a Keystone login".to_owned(),
            ));
        };

        let token = keystone.log_in().await?;
        let filter = EndpointFilter {
            service_type: "compute",
            service_name: None,
            region: Region::IdOrName(""),
        };
        let mut regions = BTreeMap::<&str, Vec<&str>>::new();
        for endpoint in filter.endpoints(&token.details) {
            let region = endpoint["region_id"]
                .as_str()
                .or(endpoint["region"].as_str());
            let urls = regions.entry(region.unwrap_or_default()).or_default();
            if keystone
                .interfaces
                .iter()
                .any(|name| endpoint["interface"] == *name)
            {
                urls.extend(endpoint["url"].as_str());
            }
        }

        let missing = |place: &str| {
            let interfaces = keystone.interfaces.join(" or ");
            ClientSetupError::Login(format!(
                "Keystone has no {interfaces} endpoint of Nova in {place}"
            ))
        };
        if regions.is_empty() {
            return Err(missing("any region"));
        }

        let mut clients = Vec::new();
        for (region, urls) in regions {
            if urls.is_empty() {
                return Err(missing(&format!("region {region}")));
            }
            for url in urls {
                let login = Self::Ready(Some(token.value.clone()));
                let client = Client::new(cloud, login, Some(url.to_owned()));
                clients.push((region.to_owned(), client.await?));
            }
        }
        Ok(clients)
    }

    /// Returns the token to send, if any. Gets a new one from Keystone if the settings allow that.
    pub async fn token(self) -> Result<Option<HeaderValue>, String> {
        Ok(self.token_and_roles().await?.0)
    }

    /// Like [`Self::token`], but also returns the names of the token's roles. Those of a supplied token are unknown.
    pub async fn token_and_roles(self) -> Result<(Option<HeaderValue>, Vec<String>), String> {
        match self {
            Self::Ready(token) => Ok((token, Vec::new())),
            Self::Keystone(keystone) if keystone.can_renew() => {
                let token = keystone.log_in().await.map_err(|error| error.to_string())?;
                let roles = keystone.roles.get().cloned().unwrap_or_default();
                Ok((Some(token.value), roles))
            }
            Self::Keystone(keystone) => Ok((keystone.supplied_token, Vec::new())),
        }
    }
}

impl Keystone {
    /// Logs in and returns the new token and the service catalog. If the settings supply a token that needs no login,
    /// returns that token and fetches only the catalog.
    pub(crate) async fn log_in(&self) -> Result<IssuedToken<Value>, ClientSetupError> {
        let (method, url) = match &self.request {
            Some(_) => (Method::POST, format!("{}/auth/tokens", self.url)),
            None => (Method::GET, format!("{}/auth/catalog", self.url)),
        };
        let mut request = self.transport.request(method, &url);
        if let Some(body) = &self.request {
            request = request.json(body);
        } else if let Some(token) = &self.supplied_token {
            request = request.header("x-auth-token", token.clone());
        }

        let failed = ClientSetupError::Login;
        let id = self
            .request
            .as_ref()
            .map(|body| LoginId::new(&self.url, body));
        if id.is_some_and(LoginId::is_refused) {
            return Err(failed(format!(
                "the login at {} failed: 401 Unauthorized; {}",
                self.url,
                refusals::ADVICE
            )));
        }

        let response = request.timeout(RESPONSE_TIMEOUT).send().await;
        let response = response.map_err(format_request_error).map_err(failed)?;
        let response = read_response(response).await.map_err(failed)?;
        if let Some(id) = id {
            id.record_status(response.status.as_u16());
        }
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if !response.status.is_success() {
            let reason = response.describe_error();
            let cause = format!("the login at {} failed: {reason}", self.url);
            return Err(failed(cause));
        }

        let issued = response.headers.get("x-subject-token").cloned();
        let token = match (response.status, issued, &self.supplied_token) {
            (StatusCode::CREATED, Some(issued), _) => issued,
            (StatusCode::OK, _, Some(given)) => given.clone(),
            _ => {
                let cause = format!("{} does not respond like Keystone", self.url);
                return Err(failed(cause));
            }
        };
        if self.request.is_none() {
            return Ok(IssuedToken::new(token, None, body["catalog"].clone()));
        }
        let fields = TokenFields::new(&body);
        self.project
            .get_or_init(|| fields.project_id.map(str::to_owned));
        self.roles.get_or_init(|| fields.role_names());
        Ok(IssuedToken::new(
            token,
            fields.lifetime(),
            fields.catalog.clone(),
        ))
    }

    /// Returns true if this login can obtain a new token.
    pub(crate) fn can_renew(&self) -> bool {
        self.request.is_some()
    }

    /// Finds the Image API endpoint in the service catalog.
    pub(crate) fn find_endpoint(&self, catalog: &Value) -> Result<String, ClientSetupError> {
        let region = self.region.as_deref();
        let filter = EndpointFilter {
            service_type: &self.service,
            service_name: self.service_name.as_deref(),
            region: Region::IdOrName(region.unwrap_or_default()),
        };
        for interface in &self.interfaces {
            if let Some(url) = filter.first_url(catalog, interface) {
                return Ok(url.to_owned());
            }
        }
        let interfaces = self.interfaces.join(" or ");
        let region = region.map_or(String::new(), |region| format!(" in region {region}"));
        Err(ClientSetupError::Login(format!(
            "the catalog of {} has no {interfaces} endpoint of type {}{region} for this user and project",
            self.url, self.service
        )))
    }
}

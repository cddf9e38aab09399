//! Selects the Swift account that requests go to, and the credentials that they use.

use std::sync::Arc;

use http::StatusCode;
use reqwest::Response;
use serde::de::DeserializeOwned;

use super::{client::Client, trusts::Project};
use crate::{
    Result,
    remote::http_client::{self, Request},
};

#[derive(Clone)]
pub(super) struct Account {
    /// The client that is authenticated as the store's own user.
    pub(super) service_client: Arc<Client>,
    /// The project that owns the account, or `None` for the account of the store's own user.
    pub(super) project: Option<Arc<Project>>,
}

impl Account {
    /// Sends a request to the account and returns the response if it is successful.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        match &self.project {
            Some(project) => project.send(request).await,
            None => self.service_client.send(None, request).await,
        }
    }

    /// Sends a request and parses its response as a JSON list. An empty response is an empty list.
    pub(super) async fn fetch_json_list<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> Result<Vec<T>> {
        let response = self.send(request).await?;
        if response.status() == StatusCode::NO_CONTENT
            || http_client::content_length(&response) == Some(0)
        {
            return Ok(Vec::new());
        }
        self.service_client.http_client.read_json(response).await
    }
}

//! The account that requests go to, and by whose rights.

use std::sync::Arc;

use http::StatusCode;
use reqwest::Response;
use serde::de::DeserializeOwned;

use super::{client::Client, tenants::Project};
use crate::{
    Result,
    remote::web::{self, Request},
};

#[derive(Clone)]
pub(super) struct Account {
    /// Of the store's user.
    pub(super) own: Arc<Client>,
    /// Whose account it is; `None`: that user's.
    pub(super) project: Option<Arc<Project>>,
}

impl Account {
    /// The answer, if it is one of success.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        match &self.project {
            Some(project) => project.send(request).await,
            None => self.own.send(None, request).await,
        }
    }

    /// The list that a request is answered with.
    pub(super) async fn list<T: DeserializeOwned>(&self, request: &Request) -> Result<Vec<T>> {
        let answer = self.send(request).await?;
        if answer.status() == StatusCode::NO_CONTENT || web::length(&answer) == Some(0) {
            return Ok(Vec::new());
        }
        self.own.json(answer).await
    }
}

//! Asks Keystone which project the client is logged in to, and which projects have a name.

use std::collections::BTreeMap;

use glimpse_keystone::{
    pages::{self, Pages},
    project::looks_like_id,
    token::TokenFields,
};
use http::StatusCode;
use reqwest::Method;
use serde_json::Value;

use crate::{
    api::{Client, escape},
    format_request_error,
    login::Keystone,
    transport::{BufferedResponse, RESPONSE_TIMEOUT, read_response},
};

impl Client {
    /// Returns true if the client's token is not for `project`. Without Keystone, the client cannot know and returns
    /// false.
    pub async fn is_other_project(&self, project: &str) -> Result<bool, String> {
        let Some(keystone) = &self.keystone else {
            return Ok(false);
        };
        let own = match keystone.project.get() {
            Some(own) => own,
            None => {
                let response = self
                    .ask_keystone(keystone, "/auth/tokens?nocatalog")
                    .await?;
                let body = response.json()?;
                let own = TokenFields::new(&body).project_id;
                keystone.project.get_or_init(|| own.map(str::to_owned))
            }
        };
        Ok(own.as_deref() != Some(project))
    }

    /// Returns the ID of the project that has this ID or name. The Image API accepts any text as a member or an owner,
    /// but only an ID grants access. Returns `None` if there is no Keystone that could tell.
    pub async fn find_project_id(&self, project: &str) -> Result<Option<String>, String> {
        // Keystone shows most users only their own projects, so it cannot confirm the ID of another one.
        if looks_like_id(project) {
            return Ok(Some(project.to_owned()));
        }
        let found = self.find_projects(project).await;
        let found =
            found.map_err(|cause| format!("cannot ask Keystone for the project's ID: {cause}"))?;
        match found.as_deref() {
            None => Ok(None),
            Some([id]) => Ok(Some(id.clone())),
            Some([]) => {
                Err("Keystone shows you no project of that name; use the project's ID".to_owned())
            }
            Some(ids) => Err(format!(
                "several projects have that name; use one of these IDs: {}",
                ids.join(", ")
            )),
        }
    }

    /// Returns the IDs of the projects that have `name` as their ID or else as their name, among those that the user
    /// may see. Returns `None` if there is no Keystone that offers a list of projects.
    pub async fn find_projects(&self, name: &str) -> Result<Option<Vec<String>>, String> {
        let Some(keystone) = &self.keystone else {
            return Ok(None);
        };
        let by_id = format!("/projects/{}", escape(name));
        if self.ask_keystone(keystone, &by_id).await?.status == StatusCode::OK {
            return Ok(Some(vec![name.to_owned()]));
        }

        let by_name = format!("/projects?name={}", escape(name));
        let Some(body) = self.list_projects(keystone, &by_name).await? else {
            return Ok(None);
        };
        let projects = body["projects"].as_array().into_iter().flatten();
        let ids = projects
            .filter(|project| project["name"] == name)
            .filter_map(|project| project["id"].as_str());
        Ok(Some(ids.map(str::to_owned).collect()))
    }

    /// Returns the names of the projects that the user may see, by ID.
    pub async fn project_names(&self) -> Result<BTreeMap<String, String>, String> {
        let mut names = BTreeMap::new();
        let Some(keystone) = &self.keystone else {
            return Ok(names);
        };
        let Some(body) = self.list_projects(keystone, pages::PROJECTS).await? else {
            return Ok(names);
        };
        for project in body["projects"].as_array().into_iter().flatten() {
            if let Some((id, name)) = project["id"].as_str().zip(project["name"].as_str()) {
                names.insert(id.to_owned(), name.to_owned());
            }
        }
        Ok(names)
    }

    /// Reads all pages of the list at `path`, or of the user's own projects if that list is forbidden. Returns `None`
    /// if there is no such list.
    async fn list_projects(
        &self,
        keystone: &Keystone,
        path: &str,
    ) -> Result<Option<Value>, String> {
        for first in [path, "/auth/projects"] {
            let response = self.ask_keystone(keystone, first).await?;
            if response.status == StatusCode::NOT_FOUND {
                break;
            }
            if response.status == StatusCode::FORBIDDEN && first == path {
                continue;
            }

            let mut pages = Pages::new(first);
            pages.add(response.json()?);
            while let Some(next) = pages.next_path() {
                let response = self.ask_keystone(keystone, next).await?;
                pages.add(response.json()?);
            }
            return Ok(Some(pages.into_body()));
        }
        Ok(None)
    }

    async fn ask_keystone(
        &self,
        keystone: &Keystone,
        path: &str,
    ) -> Result<BufferedResponse, String> {
        let url = format!("{}{path}", keystone.url);
        let mut request = keystone.transport.request(Method::GET, &url);
        if let Some(token) = self.token() {
            request = request
                .header("x-auth-token", token.clone())
                .header("x-subject-token", token);
        }
        let response = request.timeout(RESPONSE_TIMEOUT).send().await;
        read_response(response.map_err(format_request_error)?).await
    }
}

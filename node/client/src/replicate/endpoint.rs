//! A client for the parts of a site's Image API that replication uses.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_cache::{Manifest, ManifestName};
use glimpse_config::cloud::Cloud;
use glimpse_registry::image::ImageId;
use http::{Method, StatusCode, header};
use reqwest::{RequestBuilder, Response};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use super::{
    Pieces, Source,
    record::{Members, Record},
};
use crate::{
    Answer, Client, Login, NO_IMAGE_API, NoClient, Stalls, escape, items_of,
    transfer::{Broken, STALL},
};

const PATCH: &str = "application/openstack-images-v2.1-json-patch";

/// The Image API of a source or target site.
pub struct Endpoint(pub Client);

/// Returns the URL path of an image, with `below` appended.
pub(super) fn path(id: ImageId, below: &str) -> String {
    format!("/v2/images/{id}{below}")
}

impl Endpoint {
    /// Logs in to the cloud. Without `url`, the endpoint comes from the cloud's settings or its service catalog.
    pub async fn connect(cloud: &Cloud, url: Option<&str>) -> Result<Self, NoClient> {
        let login = Login::of(cloud).map_err(NoClient::Settings)?;
        let url = url.or_else(|| login.endpoint(cloud)).map(str::to_owned);
        let client = Client::new(cloud, login, url, Stalls::Watched);
        client.await.map(Self)
    }

    /// Lists the images visible to the user, fetching the newest first. Stops requesting pages once it has `most`
    /// images.
    pub async fn list(&self, most: usize) -> Result<BTreeMap<ImageId, Record>, Broken> {
        let mut all = BTreeMap::new();
        for hidden in [false, true] {
            let first = format!(
                "/v2/images?limit=1000&visibility=all&member_status=all&os_hidden={hidden}"
            );
            let room = most.saturating_sub(all.len());
            for image in self.0.pages(&first, "images", room).await? {
                let image = Record::new(image).map_err(Broken::Refused)?;
                all.insert(image.id, image);
            }
        }
        Ok(all)
    }

    /// Checks that the endpoint is an Image API that accepts this login. A missing response is a permanent error,
    /// because the address is most likely wrong.
    pub async fn answers(&self) -> Result<(), Broken> {
        let answer = self.ask(Method::GET, "/v2/images?limit=1", None).await;
        let answer = answer.map_err(|broken| Broken::Refused(broken.cause()))?;
        if answer.status == StatusCode::NOT_FOUND || answer.status.is_redirection() {
            return Err(Broken::Refused(format!(
                "{NO_IMAGE_API}: {}",
                answer.status
            )));
        }
        items_of(&mut answer.told()?, "images").map(drop)
    }

    /// Fetches an image's record without its members. Returns `None` if it is not found.
    pub async fn show(&self, id: ImageId) -> Result<Option<Record>, Broken> {
        let answer = self.ask(Method::GET, &path(id, ""), None).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Record::new(answer.told()?)
            .map(Some)
            .map_err(Broken::Refused)
    }

    /// Fetches an image's members. Returns `None` if the image is not shared.
    pub async fn members(&self, image: &Record) -> Result<Option<Members>, Broken> {
        if !image.is_shared() {
            return Ok(None);
        }
        let list = self
            .must(Method::GET, &path(image.id, "/members"), None)
            .await?;
        let member = |one: &Value| {
            let (id, status) = one["member_id"].as_str().zip(one["status"].as_str())?;
            Some((id.to_owned(), status.to_owned()))
        };
        let members = list["members"].as_array();
        let members = members.and_then(|all| all.iter().map(member).collect());
        let unreadable = || Broken::Refused("the list of members cannot be read".to_owned());
        members.ok_or_else(unreadable).map(Some)
    }

    pub(super) async fn create(
        &self,
        id: ImageId,
        attributes: &Map<String, Value>,
    ) -> Result<(), Broken> {
        // Default to a null owner, because omitting the field would make the caller the owner.
        let mut body = Map::from_iter([("owner".to_owned(), Value::Null)]);
        body.extend(attributes.clone());
        body.insert("id".to_owned(), id.to_string().into());
        let body = Value::Object(body);
        let answer = self.ask(Method::POST, "/v2/images", Some(&body)).await?;
        if answer.status != StatusCode::CONFLICT {
            return answer.told().map(drop);
        }
        Err(match self.show(id).await? {
            Some(_) => Broken::Cut("the image has appeared at the target meanwhile".to_owned()),
            None => Broken::Refused(
                "the id is taken at the target, by an image that was deleted or that this user does not see".to_owned(),
            ),
        })
    }

    /// Applies JSON Patch operations to an image.
    pub async fn patch(&self, id: ImageId, operations: &[Value]) -> Result<(), Broken> {
        let body = Value::from(operations);
        self.must(Method::PATCH, &path(id, ""), Some(&body))
            .await
            .map(drop)
    }

    /// Deletes an image.
    pub async fn delete(&self, id: ImageId) -> Result<(), Broken> {
        self.must(Method::DELETE, &path(id, ""), None)
            .await
            .map(drop)
    }

    /// Performs an image action: `deactivate` or `reactivate`.
    pub(super) async fn act(&self, id: ImageId, action: &str) -> Result<(), Broken> {
        let path = path(id, &format!("/actions/{action}"));
        self.must(Method::POST, &path, None).await.map(drop)
    }

    pub(super) async fn set_members(
        &self,
        id: ImageId,
        present: &Members,
        wanted: &Members,
    ) -> Result<(), Broken> {
        let all = path(id, "/members");
        for member in present.keys() {
            if !wanted.contains_key(member) {
                self.must(Method::DELETE, &format!("{all}/{}", escape(member)), None)
                    .await?;
            }
        }
        for (member, status) in wanted {
            if !present.contains_key(member) {
                self.must(Method::POST, &all, Some(&json!({"member": member})))
                    .await?;
            }
            if present.get(member).map_or("pending", String::as_str) != status {
                let one = format!("{all}/{}", escape(member));
                self.must(Method::PUT, &one, Some(&json!({"status": status})))
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns true if the service supports chunk manifests, by requesting the manifest of an image that it has.
    pub(super) async fn knows_chunks(&self, id: ImageId) -> Result<bool, Broken> {
        let path = path(id, "/glimpse/v1/manifest?wait=false");
        let answer = self.ask(Method::GET, &path, None).await?;
        match Broken::of_status(answer.status, &answer.body) {
            passing @ Broken::Cut(_) => Err(passing),
            Broken::Refused(_) => Ok(answer.status.is_success()),
        }
    }

    /// Fetches an image's manifest, if the service supports manifests and has this one ready.
    pub async fn manifest_of(&self, id: ImageId) -> Result<Option<Manifest>, Broken> {
        let path = path(id, "/glimpse/v1/manifest?wait=false");
        let answer = self.ask(Method::GET, &path, None).await?;
        if answer.status.is_server_error() {
            return Err(Broken::of_status(answer.status, &answer.body));
        }
        let tag = answer
            .headers
            .get(header::ETAG)
            .and_then(|tag| tag.to_str().ok());
        let name = tag.and_then(|tag| hex::decode(tag.trim_matches('"')).ok()?.try_into().ok());
        Ok(name.and_then(|name| Manifest::decode(ManifestName(name), &answer.body).ok()))
    }

    async fn must(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Broken> {
        self.ask(method, path, body).await?.told()
    }

    pub(super) async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Answer, Broken> {
        let is_patch = method == Method::PATCH;
        let with = |request: RequestBuilder| match body {
            Some(body) if is_patch => request.header(header::CONTENT_TYPE, PATCH).json(body),
            Some(body) => request.json(body),
            None => request,
        };
        self.0.call(method, path, with).await.map_err(Broken::Cut)
    }

    async fn download(&self, id: ImageId, range: Option<&str>) -> Result<Response, Broken> {
        let with = |request: RequestBuilder| match range {
            Some(range) => request.header(header::RANGE, range),
            None => request,
        };
        let opened = timeout(STALL, self.0.open(Method::GET, &path(id, "/file"), with)).await;
        opened.map_err(|_| stalled())?.map_err(Broken::Cut)
    }
}

#[async_trait]
impl Source for Endpoint {
    async fn read(&self, image: &Record, start: u64, end: Option<u64>) -> Result<Pieces, Broken> {
        let last = end.map_or(String::new(), |end| end.saturating_sub(1).to_string());
        let range = (start > 0 || end.is_some()).then(|| format!("bytes={start}-{last}"));
        let mut response = self.download(image.id, range.as_deref()).await?;
        if range.is_some() && response.status() == StatusCode::BAD_REQUEST {
            // Most Glance stores do not support range requests.
            response = self.download(image.id, None).await?;
        }
        let begins = response.headers().get(header::CONTENT_RANGE);
        let is_from_start = begins.is_some_and(|begins| {
            begins
                .as_bytes()
                .starts_with(format!("bytes {start}-").as_bytes())
        });
        let skip = match response.status() {
            StatusCode::OK => start,
            StatusCode::PARTIAL_CONTENT if is_from_start => 0,
            status if status.is_success() => {
                return Err(Broken::Refused(format!(
                    "the source does not give the data: {status}"
                )));
            }
            _ => return Err(Broken::of(response).await),
        };
        let pieces = stream::try_unfold((response, skip), next);
        Ok(pieces
            .try_filter(|piece| std::future::ready(!piece.is_empty()))
            .boxed())
    }

    async fn manifest(&self, image: &Record) -> Result<Option<Manifest>, Broken> {
        self.manifest_of(image.id).await
    }
}

/// Reads the next piece of a response body, discarding the `skip` bytes that precede the requested range.
async fn next(
    (mut response, skip): (Response, u64),
) -> Result<Option<(Bytes, (Response, u64))>, Broken> {
    let piece = timeout(STALL, response.chunk())
        .await
        .map_err(|_| stalled())?;
    Ok(piece.map_err(Broken::cut)?.map(|piece| {
        let skipped = skip.min(piece.len() as u64);
        (piece.slice(skipped as usize..), (response, skip - skipped))
    }))
}

fn stalled() -> Broken {
    Broken::Cut(format!("nothing came for {} s", STALL.as_secs()))
}

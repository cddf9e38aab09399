//! What the catalog must remember about an entry even if its images are deleted.
//!
//! The history is stored in a private metadata definition namespace. Every Image API has those, only admins can write
//! them, and writing one changes no image. A history that is missing is rebuilt from the images that still exist.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use glimpse_client::{Client, header_text};
use glimpse_protocol::catalog::{HISTORY_OBJECT, NAMESPACE_PREFIX, SyncStatus};
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use reqwest::{Method, RequestBuilder};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    CONCURRENT_RUN,
    builds::{BuildIndex, KnownBuild},
    records::if_match,
};
use crate::{
    json::text,
    output::{CommandError, print_message},
};

const NAMESPACES: &str = "/v2/metadefs/namespaces";
/// The size above which the oldest builds are dropped. Glance's database has 64 KiB for a description.
const MAX_BYTES: usize = 60_000;
const MAX_ERROR_CHARS: usize = 500;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct History {
    #[serde(flatten)]
    status: SyncStatus,
    /// The projects whose images count as versions.
    pub(super) owners: BTreeSet<String>,
    /// Those of `owners` with whose login the catalog has run. The others count only while the catalog file names them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) logins: BTreeSet<String>,
    /// The builds that were published, in the order of their first publication.
    builds: Vec<KnownBuild>,
    /// The digests of the builds that were rolled back.
    skipped: BTreeSet<String>,
    /// The names of all properties that the catalog file has ever set.
    pub(super) properties: BTreeSet<String>,
    /// The settings that versions without a record of their own are taken to have been given (`settings.rs`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) first_settings: Option<BTreeMap<String, String>>,
    /// Whether a version shows that a history was stored. A login that is denied access must then not go on without it.
    #[serde(skip)]
    pub(super) is_required: bool,
    #[serde(skip)]
    stored: Stored,
    /// Made from `builds` and `skipped` on first use, and dropped whenever one of them changes.
    #[serde(skip)]
    index: OnceLock<BuildIndex>,
    /// How many builds have been handed out in whole lists.
    #[cfg(test)]
    #[serde(skip)]
    pub(super) builds_read: std::sync::atomic::AtomicUsize,
}

/// What is known about the server's copy of a history.
#[derive(Default)]
struct Stored {
    text: Option<String>,
    condition: HeaderMap,
    is_read_only: bool,
    /// The server's time when the history was read.
    read_at: Option<Timestamp>,
}

impl History {
    /// Reads an entry's history. In a dry run, it is never saved.
    pub(super) async fn load(
        client: &Client,
        name: &str,
        is_dry_run: bool,
    ) -> Result<Self, CommandError> {
        let response = client
            .call(Method::GET, &object_path(name), |request| request)
            .await?;
        let mut history = Self::default();
        if is_unavailable(response.status) {
            history.status.name = name.to_owned();
            history.status.synced_at = Timestamp::now().as_second();
        } else {
            let stored = text(&response.json()?["description"]).to_owned();
            history = serde_json::from_str(&stored).map_err(|cause| {
                format!("its history is damaged ({cause}); `glimpse catalog forget` removes it")
            })?;
            history.stored.text = Some(stored);
            history.stored.condition = if_match(&response.headers);
        }

        history.stored.is_read_only = is_dry_run;
        history.stored.read_at = header_text(&response.headers, "date")
            .and_then(|date| httpdate::parse_http_date(date).ok())
            .and_then(|time| Timestamp::try_from(time).ok());
        Ok(history)
    }

    /// Records that the catalog runs with a login of `project`.
    pub(super) fn add_login(&mut self, project: &str) {
        self.logins.insert(project.to_owned());
        self.owners.insert(project.to_owned());
    }

    /// Returns all builds. To look for one, use the methods below, which do not read the others.
    pub(super) fn builds(&self) -> &[KnownBuild] {
        #[cfg(test)]
        self.builds_read
            .fetch_add(self.builds.len(), std::sync::atomic::Ordering::Relaxed);
        &self.builds
    }

    pub(super) fn builds_mut(&mut self) -> &mut Vec<KnownBuild> {
        self.index.take();
        &mut self.builds
    }

    pub(super) fn skipped(&self) -> &BTreeSet<String> {
        &self.skipped
    }

    pub(super) fn skipped_mut(&mut self) -> &mut BTreeSet<String> {
        self.index.take();
        &mut self.skipped
    }

    fn index(&self) -> &BuildIndex {
        self.index
            .get_or_init(|| BuildIndex::new(self.builds(), &self.skipped))
    }

    /// Returns the build from which the image with this ID was made.
    pub(super) fn find_by_image(&self, image: &str) -> Option<&KnownBuild> {
        self.builds.get(*self.index().by_image.get(image)?)
    }

    /// Returns the latest record of a build. There are several if it was imported again in another format.
    pub(super) fn find_known(&self, build: &KnownBuild) -> Option<&KnownBuild> {
        let by_digest = &self.index().by_digest;
        let positions = build
            .digests
            .iter()
            .filter_map(|digest| by_digest.get(digest));
        self.builds.get(*positions.max()?)
    }

    pub(super) fn has_digest(&self, digest: &str) -> bool {
        self.index().by_digest.contains_key(digest)
    }

    pub(super) fn is_rolled_back(&self, build: &KnownBuild) -> bool {
        let rolled_back = &self.index().rolled_back;
        build
            .digests
            .iter()
            .any(|digest| rolled_back.contains(digest))
    }

    /// Returns the server's time when the history was read, or this machine's time if the server did not send one.
    pub(super) fn server_time(&self) -> Timestamp {
        self.stored.read_at.unwrap_or_else(Timestamp::now)
    }

    /// Returns when the last successful sync began, in seconds since the Unix epoch.
    pub(super) fn synced_at(&self) -> i64 {
        self.status.synced_at
    }

    pub(super) fn is_stored(&self) -> bool {
        self.stored.text.is_some()
    }

    /// Records how a sync has ended, for `glimpse doctor` and the metrics.
    pub(super) fn set_result(&mut self, error: Option<&str>) {
        if error.is_none() {
            self.status.synced_at = self.server_time().as_second();
        }
        self.status.error = error.map(|error| {
            // The API rejects characters of four bytes.
            let allowed = error.chars().filter(|character| character.len_utf8() < 4);
            allowed.take(MAX_ERROR_CHARS).collect()
        });
    }

    /// Writes the history if it has changed. Fails if another run has written it since it was read.
    pub(super) async fn save(&mut self, client: &Client) -> Result<(), CommandError> {
        let encoded = self.encode();
        let is_unchanged = match &self.stored.text {
            Some(stored) => *stored == encoded,
            None => {
                self.builds.is_empty() && self.properties.is_empty() && self.status.error.is_none()
            }
        };
        if is_unchanged || self.stored.is_read_only {
            return Ok(());
        }

        let name = &self.status.name;
        let object = json!({"name": HISTORY_OBJECT, "description": encoded});
        let is_new = self.stored.text.is_none();
        let (method, path, body) = if is_new {
            let namespace = json!({
                "namespace": namespace_name(name),
                "description": format!("The history of \"{name}\" for `glimpse catalog`. Do not change it."),
                "visibility": "private",
                "objects": [object],
            });
            (Method::POST, NAMESPACES.to_owned(), namespace)
        } else {
            (Method::PUT, object_path(name), object)
        };
        let condition = self.stored.condition.clone();
        let with = |request: RequestBuilder| request.headers(condition.clone()).json(&body);
        let response = client.call(method, &path, with).await?;

        if is_new && is_unavailable(response.status) {
            if self.is_required {
                return Err(format!(
                    "cannot access its history ({}); this login must be allowed to read and \
                     write metadata definitions",
                    response.status
                )
                .into());
            }
            print_message(&format!(
                "warning: this login cannot write metadata definitions, so {name} has no history: a deleted build can \
                 be imported again, and `glimpse doctor` does not report failed syncs"
            ));
            self.stored.is_read_only = true;
            return Ok(());
        }
        if matches!(
            response.status,
            StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED
        ) {
            return Err(CONCURRENT_RUN.into());
        }
        response
            .json()
            .map_err(|cause| format!("cannot save its history: {cause}"))?;

        self.stored.condition = if_match(&response.headers);
        if is_new {
            // That entity tag was the namespace's, and later writes need the object's.
            let created = Self::load(client, name, false).await?.stored;
            if created.text.as_ref() != Some(&encoded) {
                return Err(CONCURRENT_RUN.into());
            }
            self.stored.condition = created.condition;
        }
        self.stored.text = Some(encoded);
        Ok(())
    }

    /// Returns the history as JSON, with as many of the latest builds as fit.
    fn encode(&self) -> String {
        let mut history = json!(self);
        let mut excess = history.to_string().len().saturating_sub(MAX_BYTES);
        if let Some(builds) = history["builds"].as_array_mut() {
            builds.retain(|build| {
                let fits = excess == 0;
                excess = excess.saturating_sub(build.to_string().len());
                fits
            });
        }
        history.to_string()
    }

    pub(super) async fn delete(client: &Client, name: &str) -> Result<(), CommandError> {
        let path = format!("{NAMESPACES}/{}", namespace_name(name));
        let response = client
            .call(Method::DELETE, &path, |request| request)
            .await?;
        if response.status == StatusCode::NOT_FOUND {
            return Err(format!("the catalog has no history of {name}").into());
        }
        Ok(response.require_success()?)
    }
}

fn is_unavailable(status: StatusCode) -> bool {
    matches!(status, StatusCode::NOT_FOUND | StatusCode::FORBIDDEN)
}

/// An entry's name can be too long for a namespace, so its hash is used.
fn namespace_name(name: &str) -> String {
    let hash = blake3::hash(name.as_bytes()).to_hex();
    format!("{NAMESPACE_PREFIX}{:.32}", hash.as_str())
}

fn object_path(name: &str) -> String {
    format!(
        "{NAMESPACES}/{}/objects/{HISTORY_OBJECT}",
        namespace_name(name)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_history_stays_readable() {
        let stored = include_str!("../../fixtures/history-1/history.json");
        let history: History = serde_json::from_str(stored).unwrap();
        let expected: serde_json::Value = serde_json::from_str(stored).unwrap();
        assert_eq!(json!(history), expected);
        assert_eq!(
            object_path(&history.status.name),
            "/v2/metadefs/namespaces/Glimpse::Catalog::3c2270647fd7721a1989863189b5264e/objects/history"
        );
    }

    #[test]
    fn stored_first_settings_stay_readable() {
        let stored = include_str!("../../fixtures/history-1/history.json");
        let mut stored: serde_json::Value = serde_json::from_str(stored).unwrap();
        stored["first_settings"] = json!({"hw_disk_bus": "scsi", "min_ram": "512"});
        let history: History = serde_json::from_str(&stored.to_string()).unwrap();
        assert_eq!(json!(history), stored);
    }

    #[test]
    fn long_history_keeps_its_latest_builds() {
        let mut history = History::default();
        for number in 0..1000 {
            let image =
                json!({"id": number.to_string(), "os_hash_value": format!("{number:0128}")});
            history.builds.push(KnownBuild::from_image(&image));
        }
        let encoded = history.encode();
        assert!(encoded.len() <= MAX_BYTES);
        let builds = serde_json::from_str::<History>(&encoded).unwrap().builds;
        assert!(builds.len() > 100);
        assert_eq!(builds.last().unwrap().image, "999");
    }
}

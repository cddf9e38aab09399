//! `[api.temp_urls]`: the keys of temporary URLs, and the identity with which such URLs download.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{anyhow, ensure};
use glimpse_base::{Secret, values};
use glimpse_keystone::cloud::{self, Cloud, credentials::validate_cloud_login_settings};

use crate::{Config, Problems};

/// The configuration key that counts as changed when the content of a key file changes.
pub(crate) const KEY_FILES: &str = "api.temp_urls.key_files";

/// The current key, and one more during a rotation.
const MAX_KEYS: usize = 2;

/// Anyone who has one URL can test guesses of the key offline.
const MIN_KEY_BYTES: usize = 16;

glimpse_base::section! {
    /// The `[api.temp_urls]` section of the configuration.
    pub struct TempUrlsConfig {
        /// One or two files, each with a key of at least 16 characters. Both keys are accepted, and `glimpse image url`
        /// signs with the first. Empty disables temporary URLs.
        pub key_files: Vec<PathBuf> => node_reloads, edge_reloads;
        /// Refuse a URL that expires later than this from now (401).
        pub max_lifetime: Duration = Duration::from_secs(24 * 3600), with "values::duration"
            => node_reloads, edge_reloads;
        /// On a node, the project as which URLs download. Empty means none, which leaves public and community images.
        pub project_id: String => node_reloads;
        /// On a node, the roles with which URLs download. With "admin", a key opens the images of all projects.
        pub roles: Vec<String> = values::strings(&["member", "reader"]) => node_reloads;
        /// On an edge, the login with which URLs download: a file in clouds.yaml format. Empty means no login.
        pub credentials: Option<PathBuf>, with "values::optional_path";
        /// Name of the cloud in `credentials`.
        pub cloud: String;
    }
    skipped {
        /// The contents of `key_files`.
        pub keys: Vec<Secret>;
    }
}

impl TempUrlsConfig {
    /// Reads a key file. Ignores white space around the key, as Ironic does in its configuration.
    pub fn read_key(path: &Path) -> anyhow::Result<Secret> {
        let name = path.display();
        let text = glimpse_base::text::read(path).map_err(|cause| anyhow!("{name}: {cause}"))?;
        let key = text.trim();
        ensure!(
            key.len() >= MIN_KEY_BYTES && !key.contains('\n'),
            "{name} must have one line with a key of at least {MIN_KEY_BYTES} characters; \
             create one with `openssl rand -hex 32`"
        );
        Ok(Secret::new(key))
    }

    /// Loads `keys` from `key_files`.
    pub(crate) fn read_keys(&mut self) -> Problems {
        let mut found = Problems::default();
        for path in &self.key_files {
            match Self::read_key(path) {
                Ok(key) => self.keys.push(key),
                Err(cause) => found.add(KEY_FILES, cause.to_string()),
            }
        }
        found
    }

    /// Returns an edge's login settings. The file is read on every call, so that secrets can be rotated.
    pub fn load_cloud(&self) -> anyhow::Result<Cloud> {
        cloud::load_cloud_from_file(self.credentials.as_deref(), &self.cloud)
    }
}

impl Config {
    pub(crate) fn check_temp_urls(&self, found: &mut Problems) {
        let urls = &self.api.temp_urls;
        let mut refuse =
            |key: &str, message: &str| found.add(format!("api.temp_urls.{key}"), message);
        if urls.key_files.len() > MAX_KEYS {
            refuse("key_files", "must name at most two files");
        }
        if self.edge.is_on() {
            let message = "is only for nodes: an edge logs in with credentials and cloud";
            if !urls.project_id.is_empty() {
                refuse("project_id", message);
            }
            if urls.roles != TempUrlsConfig::default().roles {
                refuse("roles", message);
            }
        }
        if urls.credentials.is_some() == urls.cloud.is_empty() {
            refuse("cloud", "must be set together with credentials");
        } else if let Some(file) = urls.credentials.as_deref() {
            if !self.edge.is_on() {
                let message = "is only for edges: a node uses project_id and roles";
                refuse("credentials", message);
            } else if let Err(cause) = validate_cloud_login_settings(Some(file), &urls.cloud) {
                refuse("credentials", &cause.to_string());
            }
        }
    }
}

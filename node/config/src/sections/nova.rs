//! `[edge.nova]`: how an edge fills the image cache of the `nova-compute` on its host.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

use crate::{
    cloud::{self, Cloud},
    nova_settings::NovaSettings,
};

/// The `[edge.nova]` section of the configuration: which images an edge puts into Nova's image cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct NovaConfig {
    /// Nova's `instances_path`. `None` turns the section off.
    #[serde(with = "values::optional_path")]
    pub instances_path: Option<PathBuf>,
    /// The name of Nova's image cache in `instances_path`.
    pub base_directory: String,
    /// Nova's `force_raw_images`.
    pub force_raw_images: bool,
    /// Nova's configuration file, which supplies the three keys above unless they are set. `None` assumes Nova's
    /// defaults.
    #[serde(with = "values::optional_path")]
    pub nova_config: Option<PathBuf>,
    /// A credentials file in `clouds.yaml` format. `None` if the upstream needs no login.
    #[serde(with = "values::optional_path")]
    pub credentials: Option<PathBuf>,
    /// The name of the cloud in the credentials file.
    pub cloud: String,
    /// How often the edge lists the upstream's images and updates Nova's image cache.
    #[serde(with = "values::duration")]
    pub poll_interval: Duration,
    /// How long after a lazy image's first use the edge starts to fetch the chunks that no guest has asked for.
    #[serde(with = "values::duration_or_zero")]
    pub completion_delay: Duration,
    /// Maximum disk space, in bytes, of all files that the edge makes in `instances_path`.
    #[serde(with = "values::size")]
    pub budget: u64,
    /// The free disk space, in bytes, that the edge leaves in `instances_path`.
    #[serde(with = "values::size")]
    pub min_free_space: u64,
    /// The rules that select images. The first match wins. An empty list means one default rule.
    pub images: Vec<NovaRule>,
}

/// An `[[edge.nova.images]]` rule, which applies to the images that meet all of its conditions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NovaRule {
    /// What the edge does with a matching image.
    pub mode: NovaMode,
    /// Matches images by name. `*` stands for any text and `?` for one character.
    pub name: String,
    /// Matches images that have all of these tags.
    pub tags: Vec<String>,
    /// Matches images that have all of these property values.
    pub properties: BTreeMap<String, String>,
    /// Matches images with one of these visibilities.
    pub visibility: Vec<String>,
    /// Also match signed images, whose signature Nova then does not verify.
    pub signed: bool,
}

/// How an edge offers an image to Nova.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NovaMode {
    /// As a link to a file whose data is fetched when it is read.
    Lazy,
    /// As a complete file.
    Seed,
    /// Not at all.
    Skip,
}

impl NovaConfig {
    /// Returns true if a rule has this mode, counting the default rule.
    pub fn has_mode(&self, mode: NovaMode) -> bool {
        match self.images.as_slice() {
            [] => NovaRule::default().mode == mode,
            rules => rules.iter().any(|rule| rule.mode == mode),
        }
    }

    /// Returns the login settings. The file is read on every call, so that secrets can be rotated.
    pub fn cloud(&self) -> Result<Cloud, String> {
        cloud::in_file(self.credentials.as_deref(), &self.cloud)
    }

    /// Takes the keys that the operator has not set from Nova's configuration. A login, a rule or `nova_config` thereby
    /// turns the section on. Files that cannot be read change nothing here: the warnings and the edge report them.
    pub(crate) fn fill_from_nova(&mut self, is_set: impl Fn(&str) -> bool) {
        let is_wanted = self.instances_path.is_some()
            || self.credentials.is_some()
            || !self.images.is_empty()
            || is_set("nova_config");
        let file = self.nova_config.as_deref().filter(|_| is_wanted);
        let Some(Ok(nova)) = file.map(NovaSettings::read) else {
            return;
        };
        let path = nova.instances_path;
        if !is_set("instances_path") && path.starts_with('/') && !path.contains('$') {
            self.instances_path = Some(path.into());
        }
        let base = nova.base_directory;
        if !is_set("base_directory") && is_directory_name(&base) && !base.contains('$') {
            self.base_directory = base;
        }
        if !is_set("force_raw_images") {
            self.force_raw_images = nova.force_raw_images;
        }
    }

    /// Explains why `instances_path` has no value.
    pub(crate) fn explain_missing_path(&self) -> String {
        match self.nova_config.as_deref().map(NovaSettings::read) {
            Some(Ok(nova)) => format!("Nova's configuration has \"{}\"", nova.instances_path),
            Some(Err(cause)) => format!("cannot read Nova's value from {cause}"),
            None => "edge.nova.nova_config is empty".to_owned(),
        }
    }
}

/// Returns true if `name` is valid for `base_directory`.
pub(crate) fn is_directory_name(name: &str) -> bool {
    !(name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']))
}

impl Default for NovaConfig {
    fn default() -> Self {
        Self {
            instances_path: None,
            base_directory: "_base".to_owned(),
            force_raw_images: true,
            nova_config: Some("/etc/nova/nova.conf".into()),
            credentials: None,
            cloud: String::new(),
            poll_interval: Duration::from_secs(30),
            completion_delay: Duration::from_secs(15),
            budget: 100 << 30,
            min_free_space: 1 << 30,
            images: Vec::new(),
        }
    }
}

impl Default for NovaRule {
    fn default() -> Self {
        Self {
            mode: NovaMode::Lazy,
            name: "*".to_owned(),
            tags: Vec::new(),
            properties: BTreeMap::new(),
            visibility: vec!["public".to_owned()],
            signed: false,
        }
    }
}

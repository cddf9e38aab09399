//! `[edge.nova]`: how an edge fills the image cache of the `nova-compute` on its host.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use glimpse_base::values;
use glimpse_keystone::cloud::{self, Cloud};
use serde::{Deserialize, Serialize};

use crate::nova_settings::NovaSettings;

glimpse_base::section! {
    /// The `[edge.nova]` section of the configuration.
    pub struct NovaConfig {
        /// Overrides Nova's `instances_path` if present. "" turns this section off.
        pub instances_path: Option<PathBuf>, with "values::optional_path";
        /// Overrides Nova's `[image_cache] subdirectory_name` if present.
        pub base_directory: String = "_base".to_owned();
        /// Overrides Nova's `force_raw_images` if present. If true, `[import.conversion]` makes seeded images raw.
        pub force_raw_images: bool = true;
        /// Nova's configuration, read with nova-compute.conf beside it and both `.d` directories. Empty assumes Nova's
        /// defaults.
        pub nova_config: Option<PathBuf> = Some("/etc/nova/nova.conf".into()), with "values::optional_path";
        /// File in clouds.yaml format. Empty means no login.
        pub credentials: Option<PathBuf>, with "values::optional_path" => common;
        /// Name of the cloud in `credentials`.
        pub cloud: String => common;
        /// How often Nova's cache is updated from the upstream's list. At most "1h".
        pub poll_interval: Duration = Duration::from_secs(30), with "values::duration";
        /// Delay from a lazy image's first use until its remaining chunks are fetched, to spare the first boot. At most
        /// "1h". Empty means 15 s, or no delay if the link can deliver them within 5 s. An image without a hold is
        /// fetched at once.
        pub completion_delay: Option<Duration>, with "values::optional_duration_or_zero";
        /// Also makes images lazy that the upstream cannot verify or hold, as with Glance. A guest may then start on
        /// damaged data, and loses its disk if the image is deleted before the copy is complete.
        pub allow_guest_data_loss: bool = false;
        /// Maximum disk space of the edge's files in Nova's `instances_path`. Empty means 100GiB, or more if the disk
        /// has room to spare. See docs/reference/sizing.md.
        pub budget: Option<u64>, with "values::optional_size" => common;
        /// Free space that new images must leave in `instances_path`.
        pub min_free_space: u64 = 1 << 30, with "values::size";
        /// The first matching rule applies; other images are left to Nova. Without rules, all public, unsigned images
        /// are lazy, and so are all other unsigned images if the login has the role `image-host`.
        pub images: Vec<NovaRule> => list;
    }
}

glimpse_base::section! {
    /// One `[[edge.nova.images]]` entry of the configuration.
    #[derive(PartialEq, Eq)]
    #[serde(deny_unknown_fields)]
    pub struct NovaRule {
        /// "lazy" fetches data as guests read it, "seed" writes a complete file, "skip" leaves the image to Nova.
        pub mode: NovaMode = NovaMode::Lazy => common;
        /// Name pattern: `*` is any text, `?` one character.
        pub name: String = "*".to_owned() => common;
        /// Required tags.
        pub tags: Vec<String>;
        /// Required property values, such as `{ os_distro = "debian" }`.
        pub properties: BTreeMap<String, String>;
        /// Matching visibilities.
        pub visibility: Vec<String> = vec!["public".to_owned()] => common;
        /// Also match signed images, which Nova then does not verify against an instance's trusted certificates. "skip" always matches them.
        pub signed: bool = false;
    }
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
        cloud::load_cloud_from_file(self.credentials.as_deref(), &self.cloud)
            .map_err(|cause| cause.to_string())
    }

    /// Takes the keys that the operator has not set from Nova's configuration. A login, a rule or `nova_config` thereby
    /// turns the section on. Files that cannot be read change nothing here: the warnings and the edge report them.
    pub(crate) fn fill_defaults_from_nova_conf(&mut self, is_set: impl Fn(&str) -> bool) {
        let is_explicit = self.instances_path.is_some() || !self.images.is_empty();
        let is_wanted = is_explicit || self.credentials.is_some() || is_set("nova_config");
        let file = if is_wanted {
            self.nova_config.as_deref()
        } else {
            None
        };
        let Some(Ok(nova)) = file.map(NovaSettings::read) else {
            return;
        };

        let path = nova.instances_path;
        if !is_set("instances_path") && path.starts_with('/') && !path.contains('$') {
            self.instances_path = Some(path.into());
        }
        let base = nova.base_directory;
        if !is_set("base_directory") && is_valid_directory_name(&base) && !base.contains('$') {
            self.base_directory = base;
        }
        if !is_set("force_raw_images") {
            self.force_raw_images = nova.force_raw_images;
        }
    }

    /// Explains why `instances_path` has no value.
    pub(crate) fn explain_missing_instances_path(&self) -> String {
        match self.nova_config.as_deref().map(NovaSettings::read) {
            Some(Ok(nova)) => format!("Nova's configuration has \"{}\"", nova.instances_path),
            Some(Err(cause)) => format!("cannot read Nova's value from {cause}"),
            None => "edge.nova.nova_config is empty".to_owned(),
        }
    }
}

/// Returns true if `name` is valid for `base_directory`.
pub(crate) fn is_valid_directory_name(name: &str) -> bool {
    !(name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']))
}

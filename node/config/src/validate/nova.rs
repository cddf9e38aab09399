//! Validates `[edge.nova]`. The directories need not exist yet, because the edge may start before Nova.

use std::time::Duration;

use glimpse_keystone::cloud::credentials::validate_cloud_login_settings;
use glimpse_model::image::Visibility;

use crate::{Config, NovaConfig, Problems, sections::nova::is_valid_directory_name};

/// The longest `completion_delay`. Guests depend on the upstream until their image is complete.
const MAX_COMPLETION_DELAY: Duration = Duration::from_secs(3600);

/// The longest `poll_interval`. The edge must touch its files well within the day after which Nova removes them.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3600);

impl Config {
    pub(super) fn check_nova(&self, found: &mut Problems) {
        let nova = &self.edge.nova;
        let mut refuse = |message: &str| found.add("edge.nova.instances_path", message);
        match &nova.instances_path {
            None if !nova.images.is_empty() => {
                let cause = nova.explain_missing_instances_path();
                refuse(&format!("must be set if edge.nova.images is set; {cause}"));
            }
            Some(_) if !self.edge.is_on() => refuse("needs edge.upstream"),
            Some(path) if !path.is_absolute() => {
                refuse("must be an absolute path, such as \"/var/lib/nova/instances\"");
            }
            None | Some(_) => {}
        }

        // The other keys count even without a path, which Nova's configuration may supply at a later start.
        if self.edge.is_on() {
            nova.check(found);
        }
    }
}

impl NovaConfig {
    /// Validates all keys other than `instances_path`.
    fn check(&self, found: &mut Problems) {
        let mut refuse = |key: &str, message: &str| found.add(format!("edge.nova.{key}"), message);
        if !is_valid_directory_name(&self.base_directory) {
            let message = "must be the name of a directory in instances_path, such as \"_base\"";
            refuse("base_directory", message);
        }
        if self.poll_interval > MAX_POLL_INTERVAL {
            refuse("poll_interval", "must be at most 1h");
        }
        if self.completion_delay > Some(MAX_COMPLETION_DELAY) {
            refuse("completion_delay", "must be at most 1h");
        }
        if self.budget == Some(0) {
            refuse("budget", "must be more than 0");
        }
        if self.credentials.is_some() == self.cloud.is_empty() {
            refuse("cloud", "must be set together with credentials");
        } else if let Err(cause) =
            validate_cloud_login_settings(self.credentials.as_deref(), &self.cloud)
        {
            let message = format!("{cause}; correct the login, or remove credentials and cloud");
            refuse("credentials", &message);
        }
        for (index, rule) in self.images.iter().enumerate() {
            let is_known = |name: &String| Visibility::parse(name).is_some();
            if rule.visibility.is_empty() || !rule.visibility.iter().all(is_known) {
                let message = "must list one or more of \"public\", \"community\", \"shared\" and \"private\"";
                refuse(&format!("images[{index}].visibility"), message);
            }
            if rule.name.is_empty() {
                let message = "must not be empty; \"*\" matches every name";
                refuse(&format!("images[{index}].name"), message);
            }
        }
    }
}

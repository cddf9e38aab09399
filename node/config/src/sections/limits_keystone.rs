//! `[limits.keystone]`: the account that reads unified limits, like Glance's `[oslo_limit]`. It works in every `auth.mode`.

use std::path::PathBuf;

use glimpse_host::values::{self, Secret};
use serde::{Deserialize, Serialize};

use crate::{AuthMode, Config, KeystoneConfig, Problems};

const SECTION: &str = "limits.keystone";

/// `[limits.keystone]`. Timeouts, retries and `service_type` come from `[auth.keystone]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitsKeystoneConfig {
    /// Keystone's base URL. If empty, the `[auth.keystone]` account reads the limits.
    pub auth_url: String,
    /// Name of the user.
    pub username: String,
    /// The user's ID, as an alternative to its name and domain.
    pub user_id: String,
    /// Password of the user.
    pub password: Secret,
    /// File that holds the password.
    #[serde(with = "values::optional_path")]
    pub password_file: Option<PathBuf>,
    /// Project that the token is scoped to. Without a project, the token is scoped to the system.
    pub project_name: String,
    /// The project's ID, as an alternative to its name and domain.
    pub project_id: String,
    /// Name of the user's domain.
    pub user_domain_name: String,
    /// The ID of the user's domain, as an alternative to its name.
    pub user_domain_id: String,
    /// Name of the project's domain.
    pub project_domain_name: String,
    /// The ID of the project's domain, as an alternative to its name.
    pub project_domain_id: String,
    /// The ID of an application credential to use instead of a user and password.
    pub application_credential_id: String,
    /// Name of an application credential of the user.
    pub application_credential_name: String,
    /// Secret of the application credential.
    pub application_credential_secret: Secret,
    /// File that holds the application credential's secret.
    #[serde(with = "values::optional_path")]
    pub application_credential_secret_file: Option<PathBuf>,
    /// PEM file of the CAs that sign Keystone's certificate. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub cafile: Option<PathBuf>,
    /// PEM file of the client certificate.
    #[serde(with = "values::optional_path")]
    pub certfile: Option<PathBuf>,
    /// PEM file of the client certificate's key.
    #[serde(with = "values::optional_path")]
    pub keyfile: Option<PathBuf>,
    /// Skip verification of Keystone's TLS certificate.
    pub insecure: bool,
    /// The ID of this service's endpoint in Keystone, which selects the service and the region of the limits.
    pub endpoint_id: String,
    /// The region whose limits apply if there is no `endpoint_id`. Empty means `auth.keystone.region_name`.
    pub region_name: String,
}

impl Default for LimitsKeystoneConfig {
    fn default() -> Self {
        Self {
            auth_url: String::new(),
            username: "glance".to_owned(),
            user_id: String::new(),
            password: Secret::default(),
            password_file: None,
            project_name: String::new(),
            project_id: String::new(),
            user_domain_name: "Default".to_owned(),
            user_domain_id: String::new(),
            project_domain_name: "Default".to_owned(),
            project_domain_id: String::new(),
            application_credential_id: String::new(),
            application_credential_name: String::new(),
            application_credential_secret: Secret::default(),
            application_credential_secret_file: None,
            cafile: None,
            certfile: None,
            keyfile: None,
            insecure: false,
            endpoint_id: String::new(),
            region_name: String::new(),
        }
    }
}

impl Config {
    /// Returns the Keystone settings for reading unified limits: `[auth.keystone]` with the URL, account and TLS keys
    /// replaced by those of `[limits.keystone]`. Returns `None` if `limits.keystone.auth_url` is empty.
    pub fn limits_account(&self) -> Option<KeystoneConfig> {
        let own = self.limits.keystone.clone();
        let shared = self.auth.keystone.clone();
        (!own.auth_url.is_empty()).then_some(KeystoneConfig {
            auth_url: own.auth_url,
            username: own.username,
            user_id: own.user_id,
            password: own.password,
            project_name: own.project_name,
            project_id: own.project_id,
            user_domain_name: own.user_domain_name,
            user_domain_id: own.user_domain_id,
            project_domain_name: own.project_domain_name,
            project_domain_id: own.project_domain_id,
            application_credential_id: own.application_credential_id,
            application_credential_name: own.application_credential_name,
            application_credential_secret: own.application_credential_secret,
            cafile: own.cafile,
            certfile: own.certfile,
            keyfile: own.keyfile,
            insecure: own.insecure,
            region_name: match own.region_name.is_empty() {
                true => shared.region_name,
                false => own.region_name,
            },
            ..shared
        })
    }

    pub(crate) fn warn_limits_keystone(&self, found: &mut Problems) {
        let own = &self.limits.keystone;
        let is_set = *own != LimitsKeystoneConfig::default();
        if is_set && !self.limits.unified {
            let message = "has no effect: limits.unified is off";
            found.add(SECTION, message);
        } else if is_set && own.auth_url.is_empty() {
            let message = "has no effect without auth_url";
            found.add(SECTION, message);
        } else if own.insecure {
            let message =
                "anyone between this node and Keystone can read the password and change the limits";
            found.add("limits.keystone.insecure", message);
        }
    }

    pub(crate) fn check_unified_limits(&self, found: &mut Problems) {
        if !self.limits.unified {
            return;
        }
        if let Some(account) = self.limits_account() {
            account.check_connection(SECTION, found);
            account.check_secret(SECTION, "limits.keystone.auth_url is set", found);
        } else if self.auth.mode != AuthMode::Keystone {
            let message = "needs auth.mode = \"keystone\", or an account in [limits.keystone]";
            found.add("limits.unified", message);
        } else if self.auth.keystone.password.is_empty() {
            let message = "needs auth.keystone.password, or an account in [limits.keystone]: \
                           an application credential cannot get a system-scoped token";
            found.add("limits.unified", message);
        }
    }
}

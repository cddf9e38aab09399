//! `[limits.keystone]`: the account that reads unified limits, like Glance's `[oslo_limit]`. It works in every `auth.mode`.

use std::path::PathBuf;

use glimpse_host::values::{self, Secret};
use serde::{Deserialize, Serialize};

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

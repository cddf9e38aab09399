//! `[auth]`: authentication and authorization.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{KeystoneConfig, RemoteConfig};

glimpse_base::section! {
    /// The `[auth]` section of the configuration.
    pub struct AuthConfig {
        /// "keystone" validates tokens. "none" makes every caller an admin of the project "default". "trusted-headers"
        /// trusts a proxy's X-Identity-Status, X-User-Id, X-Project-Id, X-Roles and related headers.
        pub mode: AuthMode = AuthMode::None => common;
        /// File with oslo.policy rules that override the defaults.
        pub policy_file: Option<PathBuf>, with "values::optional_path" => common, node_reloads, edge_reloads;
        /// Directories of policy files that override `policy_file`, in name order. Missing ones count as empty.
        pub policy_dirs: Vec<PathBuf> => node_reloads, edge_reloads;
        /// If false, Glance's legacy default rules, which require no role, also apply.
        pub enforce_new_defaults: bool = true => node_reloads, edge_reloads;
        /// INI file that restricts who may create, read, update and delete custom properties, by name pattern. An
        /// invalid file prevents startup.
        pub property_protection_file: Option<PathBuf>, with "values::optional_path" => node_reloads;
        /// What `property_protection_file` names: "roles" or "policies".
        pub property_protection_rule_format: RuleFormat = RuleFormat::Roles => node_reloads;
        /// Policy rules of the form `http(s)://host/path`, which pass only if the server responds `True` in time. See
        /// docs/reference/auth.md.
        pub remote: RemoteConfig => table;
        /// How often policy and protection files are reread. Invalid changes are logged and ignored.
        pub reread_interval: Duration = Duration::from_secs(1), with "values::duration";
        /// Allow the modes "none" and "trusted-headers" on a non-loopback address.
        pub allow_insecure: bool = false;
        /// Let unauthenticated callers read public resources, as the policy allows a `reader` without a project.
        pub allow_anonymous: bool = false;
        /// The connection to Keystone, for `auth.mode` "keystone". See docs/reference/auth.md.
        pub keystone: KeystoneConfig => table;
    }
}

impl AuthConfig {
    /// Returns true if each project gets only a share of a resource. Without authentication, there is only one project.
    pub fn enables_per_project_resource_limits(&self) -> bool {
        self.mode != AuthMode::None
    }
}

/// How callers are authenticated (`auth.mode`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AuthMode {
    /// Every caller is an admin of project "default".
    #[default]
    None,
    /// Callers present Keystone tokens.
    Keystone,
    /// An authenticating proxy sets identity headers.
    TrustedHeaders,
}

impl AuthMode {
    /// Returns the mode's name as written in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Keystone => "keystone",
            Self::TrustedHeaders => "trusted-headers",
        }
    }
}

/// How the rules in the property protection file are written (`auth.property_protection_rule_format`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuleFormat {
    /// Each rule in the property protection file is a list of roles.
    #[default]
    Roles,
    /// Each rule in the property protection file names one policy rule.
    Policies,
}

impl Serialize for AuthMode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for AuthMode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "none" => Ok(Self::None),
            "trusted-headers" => Ok(Self::TrustedHeaders),
            "keystone" => Ok(Self::Keystone),
            other => Err(D::Error::custom(format!(
                "{other:?} is not an authentication mode; use none, keystone or trusted-headers"
            ))),
        }
    }
}

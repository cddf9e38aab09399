//! `[auth]`: authentication and authorization.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{KeystoneConfig, RemoteConfig};

/// The `[auth]` section of the configuration: how callers are authenticated and authorized.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthConfig {
    /// The auth mode: `none`, `keystone` or `trusted-headers`.
    pub mode: AuthMode,
    /// A file of policy rules that override the defaults.
    #[serde(with = "values::optional_path")]
    pub policy_file: Option<PathBuf>,
    /// Directories of policy files that override `policy_file` and the defaults.
    pub policy_dirs: Vec<PathBuf>,
    /// If false, Glance's legacy default rules, which require no role, apply in addition to the new ones.
    pub enforce_new_defaults: bool,
    /// A file that restricts access to custom properties.
    #[serde(with = "values::optional_path")]
    pub property_protection_file: Option<PathBuf>,
    /// Whether `property_protection_file` refers to roles or to policy rules.
    pub property_protection_rule_format: RuleFormat,
    /// `[auth.remote]`: settings for policy rules that ask an HTTP server for the decision.
    pub remote: RemoteConfig,
    /// How often the policy and property protection files are checked for changes.
    #[serde(with = "values::duration")]
    pub reread_interval: Duration,
    /// Allow an insecure auth mode on a non-loopback address.
    pub allow_insecure: bool,
    /// Allow unauthenticated callers to read public resources.
    pub allow_anonymous: bool,
    /// The `[auth.keystone]` section of the configuration: how to reach Keystone and validate tokens.
    pub keystone: KeystoneConfig,
}

impl AuthConfig {
    /// Returns true if each project gets only a share of a resource. Without authentication, there is only one project.
    #[doc(hidden)]
    pub fn has_project_shares(&self) -> bool {
        self.mode != AuthMode::None
    }
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            mode: AuthMode::None,
            policy_file: None,
            policy_dirs: Vec::new(),
            enforce_new_defaults: true,
            property_protection_file: None,
            property_protection_rule_format: RuleFormat::Roles,
            remote: RemoteConfig::default(),
            reread_interval: Duration::from_secs(1),
            allow_insecure: false,
            allow_anonymous: false,
            keystone: KeystoneConfig::default(),
        }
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

//! `[import.uri_filter]`: restricts the schemes, hosts and ports of the URLs that the node fetches from.

use glimpse_host::values::strings;
use serde::{Deserialize, Serialize};

/// `[import.uri_filter]`. For each of scheme, host and port, a non-empty allow list takes precedence over the deny
/// list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UriFilter {
    /// Allowed URL schemes.
    pub allowed_schemes: Vec<String>,
    /// Denied URL schemes.
    pub disallowed_schemes: Vec<String>,
    /// Allowed hosts.
    pub allowed_hosts: Vec<String>,
    /// Denied hosts.
    pub disallowed_hosts: Vec<String>,
    /// Allowed ports.
    pub allowed_ports: Vec<u16>,
    /// Denied ports.
    pub disallowed_ports: Vec<u16>,
}

impl Default for UriFilter {
    fn default() -> Self {
        Self {
            allowed_schemes: strings(&["http", "https"]),
            disallowed_schemes: Vec::new(),
            allowed_hosts: Vec::new(),
            disallowed_hosts: Vec::new(),
            allowed_ports: vec![80, 443],
            disallowed_ports: Vec::new(),
        }
    }
}

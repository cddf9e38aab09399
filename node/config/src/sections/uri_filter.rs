//! `[import.uri_filter]`: restricts the schemes, hosts and ports of the URLs that the node fetches from.

use glimpse_base::values::strings;

glimpse_base::section! {
    /// The `[import.uri_filter]` or `[notifications.uri_filter]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct UriFilter {
        /// Allowed URL schemes.
        pub allowed_schemes: Vec<String> = strings(&["http", "https"]);
        /// Denied URL schemes.
        pub disallowed_schemes: Vec<String>;
        /// Allowed hosts.
        pub allowed_hosts: Vec<String>;
        /// Denied hosts.
        pub disallowed_hosts: Vec<String>;
        /// Hosts that are allowed whatever their addresses. Unlike `allowed_hosts`, this list excludes no other host.
        pub internal_hosts: Vec<String>;
        /// Allowed ports.
        pub allowed_ports: Vec<u16> = vec![80, 443];
        /// Denied ports.
        pub disallowed_ports: Vec<u16>;
    }
}

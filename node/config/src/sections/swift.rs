//! Configuration of the `swift` driver.

use glimpse_base::Secret;

use crate::sections::store::{DriverProblem, is_safe_path_segment, is_valid_endpoint_url};

glimpse_base::section! {
    /// The `[stores.swift]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct Config {
        /// Account name in locations: `swift+config://REFERENCE/container/id`. Never change it once images exist.
        pub reference: String = "ref1".to_owned();
        /// Login URL, such as `https://keystone:5000/v3` or `https://swift/auth/v1.0`.
        pub auth_url: String => common;
        /// 1 for Swift's or Ceph's built-in authentication; 2 or 3 for Keystone.
        pub auth_version: u8 = 3;
        /// The user, as "project:user", or for version 1 as the server expects.
        pub user: String => common;
        /// Version 3: application credential instead of `user`, with `key` as its secret.
        pub application_credential_id: String;
        /// Password of the user.
        pub key: Secret;
        /// File with the password, instead of `key`. It is read at each login.
        pub key_file: String => common;
        /// Version 3: user's domain ID, unless `user_domain_name` is set.
        pub user_domain_id: String = "default".to_owned();
        /// User's domain name.
        pub user_domain_name: String;
        /// Version 3: project's domain ID, unless `project_domain_name` is set.
        pub project_domain_id: String = "default".to_owned();
        /// Project's domain name.
        pub project_domain_name: String;
        /// Account URL. Empty uses the login response's.
        pub endpoint: String;
        /// Catalog interface: "public", "internal" or "admin".
        pub interface: String = "public".to_owned();
        /// Catalog service type.
        pub service_type: String = "object-store".to_owned();
        /// Catalog region. Optional if there is only one.
        pub region: String;
        /// Container for images, or the name prefix of several.
        pub container: String = "glance".to_owned() => common;
        /// Leading image ID digits appended to the container name after `_`. 0 means one container.
        pub multiple_containers_seed: usize = 0;
        /// Create a container if an upload finds it missing.
        pub create_container: bool = false;
        /// The server's segment limit for static large objects, or 0 if unsupported. Larger objects get nested
        /// manifests, or else become dynamic.
        pub max_manifest_segments: usize = 1000;
        /// Store each image in a container `CONTAINER_ID` of its owner's account. Ignores `reference`,
        /// `multiple_containers_seed` and `create_container`.
        pub multi_tenant: bool = false;
        /// Multi-tenant: access accounts through their users' Keystone trusts. Otherwise `user` needs Swift's
        /// `reseller_admin_role`.
        pub use_trusts: bool = true;
        /// Multi-tenant: roles that a trust delegates, including one of Swift's `operator_roles`. Users need all of
        /// them.
        pub trust_roles: Vec<String> = vec!["member".to_owned()];
        /// Multi-tenant: IDs of projects that may write to all image containers.
        pub admin_tenants: Vec<String>;
        /// Multi-tenant: let all authenticated users read public and community images from Swift, bypassing the policy
        /// (OSSN-0025). Only a Glance that serves the same images needs this.
        pub public_acl: bool = false;
        /// Multi-tenant: leftover containers per account, and unfinished uploads per container, that an orphan scan
        /// examines. It takes the first by name, because removal needs two scans.
        pub max_leftovers: usize = 8;
    }
}

impl Config {
    /// Returns the base URL for token and trust requests.
    pub fn auth_url(&self) -> &str {
        self.auth_url.trim_end_matches('/')
    }

    /// Returns the errors in this configuration.
    pub fn problems(&self) -> Vec<DriverProblem> {
        let url = "must be http(s)://host[:port]/path";
        let name = "must be a valid name";
        let has_file = !self.key_file.is_empty();
        let is_application = !self.application_credential_id.is_empty();
        let has_user = self.user.contains(':') || self.auth_version == 1 && !self.user.is_empty();
        let is_interface = matches!(self.interface.as_str(), "public" | "internal" | "admin");

        let mut problems = Vec::new();
        if !is_safe_path_segment(&self.reference) {
            problems.push(("reference", name));
        }
        if !is_safe_path_segment(&self.container) {
            problems.push(("container", name));
        }
        if !is_valid_endpoint_url(&self.auth_url) {
            problems.push(("auth_url", url));
        }
        if !self.endpoint.is_empty() && !is_valid_endpoint_url(&self.endpoint) {
            problems.push(("endpoint", url));
        }

        if !(1..=3).contains(&self.auth_version) {
            problems.push(("auth_version", "must be 1, 2 or 3"));
        }
        if !has_user && !is_application {
            problems.push(("user", "must be project:user"));
        }
        if is_application && self.auth_version != 3 {
            problems.push(("application_credential_id", "needs auth_version 3"));
        }
        if has_file != self.key.is_empty() {
            problems.push(("key", "or key_file must be set, but not both"));
        }
        if has_file && std::fs::File::open(&self.key_file).is_err() {
            problems.push(("key_file", "cannot be read"));
        }

        if !is_interface {
            problems.push(("interface", "must be public, internal or admin"));
        }
        if self.multiple_containers_seed > 32 {
            problems.push(("multiple_containers_seed", "must be at most 32"));
        }
        if self.multi_tenant && self.auth_version != 3 {
            problems.push(("multi_tenant", "needs auth_version 3"));
        }
        if self.multi_tenant && self.use_trusts && is_application {
            problems.push(("use_trusts", "needs a user, not an application credential"));
        }
        if self.max_leftovers == 0 {
            problems.push(("max_leftovers", "must be at least 1"));
        }
        if self.trust_roles.is_empty() {
            problems.push(("trust_roles", "must name a role"));
        }
        if !self.admin_tenants.iter().all(|id| is_project_id(id)) {
            problems.push(("admin_tenants", "must be project IDs"));
        }
        problems
    }
}

/// Returns true if `id` is a plausible project ID that has no special meaning in a URL or an ACL.
pub fn is_project_id(id: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    (1..=64).contains(&id.len()) && id.chars().all(is_allowed)
}

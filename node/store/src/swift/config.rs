//! Configuration of the `swift` driver.

use serde::{Deserialize, Serialize};

use super::location::is_project_id;
use crate::{
    Secret,
    key::is_name,
    remote::{Problem, http_client::is_endpoint, problems},
};

/// The containers that a store uses, in one account or in the accounts of all projects, and how to access them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The account's name in location URLs: `swift+config://REFERENCE/container/name`.
    pub reference: String,
    /// The URL of the authentication service, including the version in its path.
    pub auth_url: String,
    /// The authentication protocol: 1 (Swift's own, also used by Ceph's gateway), or Keystone version 2 or 3.
    pub auth_version: u8,
    /// The user, as `project:user`. With version 1, use the form that the server expects.
    pub user: String,
    /// Version 3: an application credential to use instead of `user`. `key` is then its secret.
    pub application_credential_id: String,
    /// The password.
    pub key: Secret,
    /// A file that contains the password, as an alternative to `key`. It is read at each login.
    pub key_file: String,
    /// Version 3: the ID of the user's domain. Ignored if `user_domain_name` is set.
    pub user_domain_id: String,
    /// Version 3: the name of the user's domain.
    pub user_domain_name: String,
    /// Version 3: the ID of the project's domain. Ignored if `project_domain_name` is set.
    pub project_domain_id: String,
    /// Version 3: the name of the project's domain.
    pub project_domain_name: String,
    /// The URL of the account. If empty, it is taken from the login response.
    pub endpoint: String,
    /// The endpoint interface to select from the catalog: `public`, `internal` or `admin`.
    pub interface: String,
    /// The service type to select from the catalog.
    pub service_type: String,
    /// The region to select from the catalog. May be empty if there is only one.
    pub region: String,
    /// The name of the container, or the name prefix if there are several.
    pub container: String,
    /// Number of leading digits of an image's ID that are appended, after `_`, to the container name. With 0, all
    /// images share one container.
    pub multiple_containers_seed: usize,
    /// Whether to create a container if an upload finds it missing.
    pub create_container: bool,
    /// The server's limit on segments per static large object. An object with more segments gets nested manifests if
    /// possible, and otherwise becomes a dynamic large object.
    pub max_manifest_segments: usize,
    /// Whether to keep each image in its own container in its owner's account. See [`super::TenantStore`].
    pub multi_tenant: bool,
    /// Multi-tenant: whether to access accounts through Keystone trusts from their users, in addition to the
    /// permissions of `user`.
    pub use_trusts: bool,
    /// Multi-tenant: the roles that a trust delegates.
    pub trust_roles: Vec<String>,
    /// Multi-tenant: IDs of projects that may write to all containers.
    pub admin_tenants: Vec<String>,
    /// Multi-tenant: whether every authenticated user may read the containers of public and community images
    /// (OSSN-0025).
    pub public_acl: bool,
    /// Multi-tenant: how many unused containers per account, and unfinished uploads per container, one scan examines.
    /// Each scan takes the first ones by name, because they are removed only after two scans have seen them.
    pub max_leftovers: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            reference: "ref1".to_owned(),
            auth_url: String::new(),
            auth_version: 3,
            user: String::new(),
            application_credential_id: String::new(),
            key: Secret::default(),
            key_file: String::new(),
            user_domain_id: "default".to_owned(),
            user_domain_name: String::new(),
            project_domain_id: "default".to_owned(),
            project_domain_name: String::new(),
            endpoint: String::new(),
            interface: "public".to_owned(),
            service_type: "object-store".to_owned(),
            region: String::new(),
            container: "glance".to_owned(),
            multiple_containers_seed: 0,
            create_container: false,
            max_manifest_segments: 1000,
            multi_tenant: false,
            use_trusts: true,
            trust_roles: vec!["member".to_owned()],
            admin_tenants: Vec::new(),
            public_acl: true,
            max_leftovers: 8,
        }
    }
}

impl Config {
    /// Returns the base URL for token and trust requests.
    pub(super) fn auth_url(&self) -> &str {
        self.auth_url.trim_end_matches('/')
    }

    /// Returns the errors in this configuration.
    pub fn problems(&self) -> Vec<Problem> {
        let (url, name) = ("must be http(s)://host[:port]/path", "must be a valid name");
        let has_file = !self.key_file.is_empty();
        let is_application = !self.application_credential_id.is_empty();
        let has_user = self.user.contains(':') || self.auth_version == 1 && !self.user.is_empty();
        let is_interface = matches!(self.interface.as_str(), "public" | "internal" | "admin");
        problems([
            (!is_name(&self.reference), ("reference", name)),
            (!is_name(&self.container), ("container", name)),
            (!is_endpoint(&self.auth_url), ("auth_url", url)),
            (
                !self.endpoint.is_empty() && !is_endpoint(&self.endpoint),
                ("endpoint", url),
            ),
            (
                !(1..=3).contains(&self.auth_version),
                ("auth_version", "must be 1, 2 or 3"),
            ),
            (
                !has_user && !is_application,
                ("user", "must be project:user"),
            ),
            (
                is_application && self.auth_version != 3,
                ("application_credential_id", "needs auth_version 3"),
            ),
            (
                has_file != self.key.is_empty(),
                ("key", "or key_file must be set, but not both"),
            ),
            (
                has_file && std::fs::File::open(&self.key_file).is_err(),
                ("key_file", "cannot be read"),
            ),
            (
                !is_interface,
                ("interface", "must be public, internal or admin"),
            ),
            (
                self.multiple_containers_seed > 32,
                ("multiple_containers_seed", "must be at most 32"),
            ),
            (
                self.multi_tenant && self.auth_version != 3,
                ("multi_tenant", "needs auth_version 3"),
            ),
            (
                self.multi_tenant && self.use_trusts && is_application,
                ("use_trusts", "needs a user, not an application credential"),
            ),
            (
                self.max_leftovers == 0,
                ("max_leftovers", "must be at least 1"),
            ),
            (
                self.trust_roles.is_empty(),
                ("trust_roles", "must name a role"),
            ),
            (
                !self.admin_tenants.iter().all(|id| is_project_id(id)),
                ("admin_tenants", "must be project IDs"),
            ),
        ])
    }
}

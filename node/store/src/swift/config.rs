//! Settings of the `swift` driver (image-api 7.2).

use serde::{Deserialize, Serialize};

use super::location::is_project;
use crate::{
    Secret,
    key::is_name,
    remote::{Problem, problems, web::is_endpoint},
};

/// The containers of one account, or of those of all projects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// What locations call the account: `swift+config://REFERENCE/container/name`.
    pub reference: String,
    /// Where tokens come from, with the version in its path.
    pub auth_url: String,
    /// 1 (Swift's own, and that of Ceph's gateway), or 2 or 3 of Keystone.
    pub auth_version: u8,
    /// `project:user`; with version 1 as the server has it.
    pub user: String,
    /// Version 3: in place of `user`; the key is its secret.
    pub application_credential_id: String,
    /// The password.
    pub key: Secret,
    /// A file that has it instead, and is read at each login.
    pub key_file: String,
    /// Version 3: the domain of the user, unless its name is given.
    pub user_domain_id: String,
    /// Version 3: the same by its name.
    pub user_domain_name: String,
    /// Version 3: the domain of the project, unless its name is given.
    pub project_domain_id: String,
    /// Version 3: the same by its name.
    pub project_domain_name: String,
    /// The URL of the account; empty: as the login says.
    pub endpoint: String,
    /// Which endpoint of the catalog: `public`, `internal` or `admin`.
    pub interface: String,
    /// Which service of the catalog.
    pub service_type: String,
    /// Which region of the catalog; empty: the only one.
    pub region: String,
    /// Its name.
    pub container: String,
    /// So many first digits of an image's id, after `_`, end the name of its container; 0: one for all.
    pub multiple_containers_seed: usize,
    /// Make a container when an upload finds none.
    pub create_container: bool,
    /// Segments of a static large object at most, as the server has it; what has more becomes a dynamic one.
    pub max_manifest_segments: usize,
    /// Keep each image in a container of its own, in the account of its owner: [`super::TenantStore`].
    pub multi_tenant: bool,
    /// Multi-tenant: get into accounts by trusts of their users, and not only by the rights of `user`.
    pub use_trusts: bool,
    /// Multi-tenant: the roles that a trust hands on.
    pub trust_roles: Vec<String>,
    /// Multi-tenant: ids of projects that may write in all containers.
    pub admin_tenants: Vec<String>,
    /// Multi-tenant: whoever can log in may read the containers of public and community images (OSSN-0025).
    pub public_acl: bool,
    /// Multi-tenant: leftover containers of an account, and unfinished uploads in each, that one search looks into. The
    /// first ones: only what is seen twice is removed.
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
    /// What the paths of requests for tokens and trusts are added to.
    pub(super) fn auth(&self) -> &str {
        self.auth_url.trim_end_matches('/')
    }

    /// What keeps it from being used.
    pub fn problems(&self) -> Vec<Problem> {
        let (url, name) = ("must be http(s)://host[:port]/path", "must be a name");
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
                ("key", "or key_file must be set, and not both"),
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
                ("multiple_containers_seed", "must be 32 at most"),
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
                ("max_leftovers", "must be 1 at least"),
            ),
            (
                self.trust_roles.is_empty(),
                ("trust_roles", "must name a role"),
            ),
            (
                !self.admin_tenants.iter().all(|id| is_project(id)),
                ("admin_tenants", "must be ids of projects"),
            ),
        ])
    }
}

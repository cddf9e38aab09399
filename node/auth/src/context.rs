//! The description of a request's caller, which authentication produces and the policy evaluates.

use glimpse_http::access::Principal;
use serde::{Deserialize, Serialize};

/// The role of the login with which the edges on compute hosts read all images.
const IMAGE_HOST_ROLE: &str = "image-host";

/// The identity and roles of a request's caller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// The user's ID.
    pub user_id: Option<String>,
    /// The ID of the user's domain.
    pub user_domain_id: Option<String>,
    /// The project's ID.
    pub project_id: Option<String>,
    /// The ID of the project's domain.
    pub project_domain_id: Option<String>,
    /// Role names, lower case.
    pub roles: Vec<String>,
    /// Roles of the service token, lower case.
    pub service_roles: Vec<String>,
    /// Whether the policy rule `context_is_admin` holds; computed once per request.
    pub is_admin: bool,
    /// Whether the role `image-host` applies to this request, which lets the caller see and download every image. The
    /// API sets it only on the routes that compute hosts use, so the role has no effect on any other.
    #[serde(skip)]
    pub is_image_host: bool,
    /// Whether the request came through `/raw`, where eligible qcow2 images are shown as raw.
    #[serde(skip)]
    pub sees_raw_view: bool,
    /// Whether the token is scoped to the system or a domain. Rules that need a project scope deny such a caller.
    pub foreign_scope: bool,
    /// Whether Keystone has an admin project and the token is not scoped to it. It makes `is_admin_project` false.
    pub outside_admin_project: bool,
    /// Whether the caller is barred from making changes, as anonymous callers and temporary URLs are. Such a caller
    /// cannot download deactivated images either.
    pub read_only: bool,
}

impl Context {
    /// Returns true if the caller's own token has the role `service` in a project.
    pub fn has_service_role(&self) -> bool {
        let has_project = self.project_id.is_some() && !self.foreign_scope;
        has_project && self.roles.iter().any(|role| role == "service")
    }

    /// Returns true if the caller is a service, acting for itself or on behalf of a user.
    pub fn is_service(&self) -> bool {
        let mut roles = self.roles.iter().chain(&self.service_roles);
        roles.any(|role| role == "service")
    }

    /// Returns true if the caller has the role `image-host` in a project.
    pub fn has_image_host_role(&self) -> bool {
        let has_project = self.project_id.is_some() && !self.foreign_scope;
        has_project && self.roles.iter().any(|role| role == IMAGE_HOST_ROLE)
    }
}

impl Principal for Context {
    fn user_id(&self) -> Option<&str> {
        self.user_id.as_deref()
    }

    fn project_id(&self) -> Option<&str> {
        self.project_id.as_deref()
    }

    fn roles(&self) -> String {
        self.roles.join(",")
    }
}

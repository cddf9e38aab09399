//! Caller identities for nodes with `auth.mode = "trusted-headers"`.

/// A caller as an authenticating proxy would describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Persona {
    /// `X-User-Id`
    pub user: String,
    /// `X-Project-Id`
    pub project: String,
    /// `X-Roles`
    pub roles: Vec<String>,
}

impl Persona {
    /// A user of `project` with these roles.
    pub fn new(project: &str, roles: &[&str]) -> Self {
        Self {
            user: format!("user-of-{project}"),
            project: project.to_owned(),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        }
    }

    /// An operator. As in Keystone, the `admin` role implies the other roles.
    pub fn admin() -> Self {
        Self::new("operators", &["admin", "member", "reader"])
    }

    /// A user with the `member` and `reader` roles in `project`.
    pub fn member(project: &str) -> Self {
        Self::new(project, &["member", "reader"])
    }

    /// A user with read-only access to `project`.
    pub fn reader(project: &str) -> Self {
        Self::new(project, &["reader"])
    }

    /// A user with a token for `project` but no role that grants access.
    pub fn without_access(project: &str) -> Self {
        Self::new(project, &["guest"])
    }

    /// Returns the identity headers for this persona.
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        vec![
            ("x-identity-status", "Confirmed".to_owned()),
            ("x-user-id", self.user.clone()),
            ("x-project-id", self.project.clone()),
            ("x-roles", self.roles.join(",")),
        ]
    }
}

//! `auth.mode = "trusted-headers"`: an authenticating proxy in front, like keystonemiddleware, has
//! removed the client's identity headers and set its own (image-api 4.1). Whoever reaches the node
//! past the proxy is whom it says it is; the network must see to that.
//!
//! Other old names that middleware sets beside the new ones (`X-Role`, `X-Tenant`, `X-User`) are not
//! read: a proxy that does not know them does not remove them from what the client sends.

use http::HeaderMap;

use super::{Context, Unauthorized};
use crate::policy::Policy;

/// The headers that are read.
pub(crate) const NAMES: [&str; 12] = [
    "x-identity-status",
    "x-service-identity-status",
    "x-user-id",
    "x-user-domain-id",
    "x-project-id",
    "x-tenant-id",
    "x-project-domain-id",
    "x-domain-id",
    "openstack-system-scope",
    "x-is-admin-project",
    "x-roles",
    "x-service-roles",
];

/// Reads the identity headers. An empty value is an absent one.
pub(super) fn context(headers: &HeaderMap, policy: &Policy) -> Result<Context, Unauthorized> {
    let said = Said::read(headers)?;
    if said.of("x-identity-status") != Some("Confirmed") {
        return Err(Unauthorized::NotConfirmed);
    }
    let service_status = said.of("x-service-identity-status");
    let service_confirmed = service_status.is_none_or(|status| status == "Confirmed");
    let mut context = Context {
        user_id: said.of("x-user-id").map(String::from),
        user_domain_id: said.of("x-user-domain-id").map(String::from),
        project_id: said.project()?.map(String::from),
        project_domain_id: said.of("x-project-domain-id").map(String::from),
        roles: roles(said.of("x-roles")),
        service_roles: roles(said.of("x-service-roles").filter(|_| service_confirmed)),
        foreign_scope: said.of("openstack-system-scope").is_some()
            || said.of("x-domain-id").is_some(),
        outside_admin_project: said
            .of("x-is-admin-project")
            .is_some_and(|value| !value.eq_ignore_ascii_case("true")),
        ..Context::default()
    };
    context.is_admin = super::is_admin(policy, &context);
    Ok(context)
}

/// The values of [`NAMES`], found in one pass over all headers: this is done for each request.
#[derive(Default)]
struct Said<'h>([Option<&'h str>; NAMES.len()]);

impl<'h> Said<'h> {
    /// Two values of a name mean that one is not the proxy's, and there is no telling which.
    fn read(headers: &'h HeaderMap) -> Result<Self, Unauthorized> {
        let mut said = Self::default();
        for (name, value) in headers {
            let mut places = NAMES.iter().zip(&mut said.0);
            if let Some((name, place)) = places.find(|(known, _)| name == **known) {
                let text = value.to_str().ok().filter(|_| place.is_none());
                *place = Some(text.ok_or(Unauthorized::Malformed(name))?.trim());
            }
        }
        Ok(said)
    }

    /// The value, empty or not.
    fn raw(&self, name: &str) -> Option<&'h str> {
        let mut values = NAMES.iter().zip(&self.0);
        *values.find(|(known, _)| **known == name)?.1
    }

    fn of(&self, name: &str) -> Option<&'h str> {
        self.raw(name).filter(|text| !text.is_empty())
    }

    /// `X-Tenant-Id` is the old name of `X-Project-Id`, and speaks only where there is no header of the
    /// new name at all: an empty one says that there is no project. A proxy that knows the new names
    /// only lets the old one of a client pass, so one that says something else is the client's.
    fn project(&self) -> Result<Option<&'h str>, Unauthorized> {
        let (project, tenant) = (self.of("x-project-id"), self.of("x-tenant-id"));
        if self.raw("x-project-id").is_none() {
            return Ok(tenant);
        }
        match tenant {
            Some(_) if tenant != project => Err(Unauthorized::Malformed("x-tenant-id")),
            _ => Ok(project),
        }
    }
}

fn roles(list: Option<&str>) -> Vec<String> {
    list.into_iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|role| !role.is_empty())
        .map(str::to_ascii_lowercase)
        .collect()
}

//! `auth.mode = "trusted-headers"`: takes the caller's identity from headers set by an authenticating proxy such as
//! keystonemiddleware. The proxy must strip any identity headers that the client sent. A client that bypasses the proxy
//! can claim any identity, so the network must prevent direct access.
//!
//! The legacy headers `X-Role`, `X-Tenant` and `X-User`, which the middleware also sets, are ignored, because a proxy
//! that does not know them would pass the client's values through.

use http::HeaderMap;

use crate::{
    Context, Unauthorized,
    policy::{Policy, is_admin},
};

/// The identity headers that this mode reads.
pub const NAMES: [&str; 12] = [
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

/// Builds the caller's context from the identity headers. Empty values are treated as absent.
pub(crate) fn parse_identity_headers(
    headers: &HeaderMap,
    policy: &Policy,
) -> Result<Context, Unauthorized> {
    let identity = IdentityHeaders::read(headers)?;
    let header = |name: &str| identity.non_empty(name);
    if header("x-identity-status") != Some("Confirmed") {
        return Err(Unauthorized::NotConfirmed);
    }
    let service_status = header("x-service-identity-status");
    let service_confirmed = service_status.is_none_or(|status| status == "Confirmed");
    let mut context = Context {
        user_id: header("x-user-id").map(String::from),
        user_domain_id: header("x-user-domain-id").map(String::from),
        project_id: identity.project()?.map(String::from),
        project_domain_id: header("x-project-domain-id").map(String::from),
        roles: parse_roles(header("x-roles")),
        service_roles: parse_roles(if service_confirmed {
            header("x-service-roles")
        } else {
            None
        }),
        foreign_scope: header("openstack-system-scope").is_some()
            || header("x-domain-id").is_some(),
        outside_admin_project: header("x-is-admin-project")
            .is_some_and(|value| !value.eq_ignore_ascii_case("true")),
        ..Context::default()
    };
    context.is_admin = is_admin(policy, &context);
    Ok(context)
}

/// The values of the headers in [`NAMES`]. They are collected in a single pass, because this runs for every request.
#[derive(Default)]
struct IdentityHeaders<'h>([Option<&'h str>; NAMES.len()]);

impl<'h> IdentityHeaders<'h> {
    /// Collects the identity headers. A repeated header is rejected: one of the values is not from the proxy, and there
    /// is no way to tell which.
    fn read(headers: &'h HeaderMap) -> Result<Self, Unauthorized> {
        let mut identity = Self::default();
        for (name, value) in headers {
            let mut slots = NAMES.iter().zip(&mut identity.0);
            if let Some((name, slot)) = slots.find(|(known, _)| name == **known) {
                let text = if slot.is_none() {
                    value.to_str().ok()
                } else {
                    None
                };
                *slot = Some(text.ok_or(Unauthorized::Malformed(name))?.trim());
            }
        }
        Ok(identity)
    }

    /// Returns a header's value, even if it is empty.
    fn raw_value(&self, name: &str) -> Option<&'h str> {
        let mut values = NAMES.iter().zip(&self.0);
        *values.find(|(known, _)| **known == name)?.1
    }

    fn non_empty(&self, name: &str) -> Option<&'h str> {
        self.raw_value(name).filter(|text| !text.is_empty())
    }

    /// Returns the project ID. The legacy `X-Tenant-Id` is used only if `X-Project-Id` is absent; an empty
    /// `X-Project-Id` means no project. If the two headers differ, the request is rejected: the client must have sent
    /// `X-Tenant-Id` itself, through a proxy that does not know to strip it.
    fn project(&self) -> Result<Option<&'h str>, Unauthorized> {
        let project = self.non_empty("x-project-id");
        let tenant = self.non_empty("x-tenant-id");
        if self.raw_value("x-project-id").is_none() {
            return Ok(tenant);
        }
        match tenant {
            Some(_) if tenant != project => Err(Unauthorized::Malformed("x-tenant-id")),
            _ => Ok(project),
        }
    }
}

fn parse_roles(list: Option<&str>) -> Vec<String> {
    list.into_iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|role| !role.is_empty())
        .map(str::to_ascii_lowercase)
        .collect()
}

//! Tests of how each auth mode interprets request headers.

use std::sync::Arc;

use futures_util::FutureExt as _;
use glimpse_base::metrics::Metrics;
use glimpse_config::{AuthConfig, AuthMode};
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use super::{Auth, AuthError, AuthRequest, Context, Unauthorized};
use crate::policy::Policy;

/// Authenticates a request in a mode that makes no network calls.
fn authenticate(
    config: AuthConfig,
    headers: &HeaderMap,
    policy: &Policy,
) -> Result<Arc<Context>, Unauthorized> {
    let auth = Auth::new(&config, &Metrics::default()).unwrap();
    let call = AuthRequest {
        method: &Method::GET,
        path: "/v2/images",
        headers,
    };
    match auth.caller(&call, policy).now_or_never().unwrap() {
        Ok(context) => Ok(context),
        Err(AuthError::Unauthorized(cause)) => Err(cause),
        Err(other) => panic!("{other}"),
    }
}

fn config_with_mode(mode: AuthMode) -> AuthConfig {
    AuthConfig {
        mode,
        ..AuthConfig::default()
    }
}

fn authenticate_headers(headers: &[(&str, &str)]) -> Result<Context, Unauthorized> {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.append(
            HeaderName::from_bytes(name.as_bytes()).unwrap(),
            HeaderValue::from_bytes(value.as_bytes()).unwrap(),
        );
    }
    authenticate(
        config_with_mode(AuthMode::TrustedHeaders),
        &map,
        &Policy::defaults(),
    )
    .map(|c| (*c).clone())
}

const CONFIRMED: (&str, &str) = ("X-Identity-Status", "Confirmed");

#[test]
fn auth_mode_none_makes_everyone_admin() {
    let mut headers = HeaderMap::new();
    let policy = Policy::defaults();
    let first = authenticate(config_with_mode(AuthMode::None), &headers, &policy).unwrap();
    headers.insert("x-identity-status", HeaderValue::from_static("Invalid"));
    headers.insert("x-roles", HeaderValue::from_static("reader"));
    let second = authenticate(config_with_mode(AuthMode::None), &headers, &policy).unwrap();
    assert!(std::sync::Arc::ptr_eq(&first, &second));
    assert!(first.is_admin && !first.foreign_scope);
    assert_eq!(first.project_id.as_deref(), Some("default"));
    assert_eq!(first.roles, ["admin", "member", "reader"]);
}

#[test]
fn unconfirmed_identity_is_rejected() {
    for headers in [
        &[][..],
        &[("X-Identity-Status", "Invalid"), ("X-Roles", "admin")],
        &[("X-Identity-Status", "confirmed"), ("X-Roles", "admin")],
        &[("X-Identity-Status", ""), ("X-Roles", "admin")],
        &[("X-User-Id", "u"), ("X-Roles", "admin")],
    ] {
        assert_eq!(
            authenticate_headers(headers),
            Err(Unauthorized::NotConfirmed),
            "{headers:?}"
        );
    }
}

#[test]
fn trusted_headers_set_caller_identity() {
    let context = authenticate_headers(&[
        CONFIRMED,
        ("X-User-Id", "u1"),
        ("X-Project-Id", "p1"),
        ("X-Roles", "Member, reader ,,READER"),
        ("X-Service-Roles", "Service"),
        ("X-Service-Identity-Status", "Confirmed"),
    ])
    .unwrap();
    assert_eq!(
        context,
        Context {
            user_id: Some("u1".into()),
            project_id: Some("p1".into()),
            roles: ["member", "reader", "reader"].map(String::from).into(),
            service_roles: vec!["service".into()],
            ..Context::default()
        }
    );
}

#[test]
fn missing_admin_project_header_counts_as_true() {
    assert!(
        !authenticate_headers(&[CONFIRMED])
            .unwrap()
            .outside_admin_project
    );
    for (value, expected) in [("True", false), ("False", true)] {
        let context = authenticate_headers(&[CONFIRMED, ("X-Is-Admin-Project", value)]).unwrap();
        assert_eq!(context.outside_admin_project, expected, "{value}");
    }
}

#[test]
fn tenant_header_is_only_fallback() {
    let context =
        authenticate_headers(&[CONFIRMED, ("X-Tenant-Id", "p2"), ("X-Roles", "member")]).unwrap();
    assert_eq!(context.project_id.as_deref(), Some("p2"));
    let same = [CONFIRMED, ("X-Tenant-Id", "p"), ("X-Project-Id", "p")];
    assert_eq!(
        authenticate_headers(&same).unwrap().project_id.as_deref(),
        Some("p")
    );
    let none = [CONFIRMED, ("X-Tenant-Id", ""), ("X-Project-Id", "")];
    assert_eq!(authenticate_headers(&none).unwrap().project_id, None);
    for (project, tenant) in [("new", "old"), ("", "old"), (" ", "old")] {
        let both = [
            CONFIRMED,
            ("X-Tenant-Id", tenant),
            ("X-Project-Id", project),
        ];
        assert_eq!(
            authenticate_headers(&both),
            Err(Unauthorized::Malformed("x-tenant-id")),
            "{project:?} {tenant:?}"
        );
    }
}

/// A proxy does not strip headers that it never sets, so their values come from the client.
#[test]
fn legacy_identity_headers_are_ignored() {
    let context = authenticate_headers(&[
        CONFIRMED,
        ("X-Project-Id", ""),
        ("X-Roles", ""),
        ("X-Role", "admin"),
        ("X-Tenant", "victim"),
        ("X-User", "victim"),
    ])
    .unwrap();
    assert_eq!(context, Context::default());
}

#[test]
fn policy_decides_admin_status() {
    let admin = authenticate_headers(&[CONFIRMED, ("X-Roles", "aDmIn")]).unwrap();
    assert!(admin.is_admin);
    let policy = Policy::parse(
        "context_is_admin: 'role:cloud_admin'",
        std::path::Path::new("policy.yaml"),
    )
    .unwrap();
    let mut headers = HeaderMap::new();
    headers.insert("x-identity-status", HeaderValue::from_static("Confirmed"));
    for (role, is_admin) in [("admin", false), ("cloud_admin", true)] {
        headers.insert("x-roles", HeaderValue::from_static(role));
        let context = authenticate(
            config_with_mode(AuthMode::TrustedHeaders),
            &headers,
            &policy,
        )
        .unwrap();
        assert_eq!(context.is_admin, is_admin, "{role}");
    }
}

#[test]
fn system_or_domain_headers_mark_non_project_scope() {
    assert!(
        authenticate_headers(&[CONFIRMED, ("OpenStack-System-Scope", "all")])
            .unwrap()
            .foreign_scope
    );
    assert!(
        authenticate_headers(&[CONFIRMED, ("X-Domain-Id", "d")])
            .unwrap()
            .foreign_scope
    );
    assert!(
        !authenticate_headers(&[CONFIRMED, ("X-Project-Domain-Id", "d")])
            .unwrap()
            .foreign_scope
    );
    assert!(
        !authenticate_headers(&[CONFIRMED, ("X-Domain-Id", "")])
            .unwrap()
            .foreign_scope
    );
}

#[test]
fn unconfirmed_service_roles_are_ignored() {
    let headers = [
        CONFIRMED,
        ("X-Service-Roles", "service"),
        ("X-Service-Identity-Status", "Invalid"),
    ];
    assert!(
        authenticate_headers(&headers)
            .unwrap()
            .service_roles
            .is_empty()
    );
}

#[test]
fn malformed_identity_header_is_rejected() {
    for (headers, name) in [
        (&[CONFIRMED, CONFIRMED][..], "x-identity-status"),
        (
            &[CONFIRMED, ("X-Project-Id", "a"), ("X-Project-Id", "b")],
            "x-project-id",
        ),
        (
            &[CONFIRMED, ("X-Roles", "reader"), ("X-Roles", "admin")],
            "x-roles",
        ),
        (&[CONFIRMED, ("X-User-Id", "\u{e9}")], "x-user-id"),
    ] {
        assert_eq!(
            authenticate_headers(headers),
            Err(Unauthorized::Malformed(name))
        );
    }
}

#[test]
fn anonymous_access_applies_only_without_identity() {
    let config = AuthConfig {
        allow_anonymous: true,
        ..config_with_mode(AuthMode::TrustedHeaders)
    };
    let policy = Policy::defaults();
    let mut headers = HeaderMap::new();
    headers.insert("x-roles", HeaderValue::from_static("admin"));
    headers.insert("x-project-id", HeaderValue::from_static("p"));
    for status in [None, Some("Invalid")] {
        if let Some(status) = status {
            headers.insert("x-identity-status", HeaderValue::from_static(status));
        }
        let caller = authenticate(config.clone(), &headers, &policy).unwrap();
        assert!(caller.read_only && !caller.is_admin);
        assert_eq!(caller.project_id.as_deref(), Some(""));
        assert_eq!(caller.user_id, None);
        assert_eq!(caller.roles, ["reader"]);
    }
    headers.insert("x-identity-status", HeaderValue::from_static("Confirmed"));
    let caller = authenticate(config, &headers, &policy).unwrap();
    assert!(!caller.read_only && caller.is_admin);
}

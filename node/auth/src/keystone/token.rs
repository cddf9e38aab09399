//! Parses the details of a token from a Keystone response. A response that lacks the user or the expiry time, or that
//! contradicts itself, is rejected.

use std::time::{Duration, SystemTime};

use glimpse_host::timestamp;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The details of a valid token, or of an expired one if the validation allowed that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// When the token expires.
    pub expires_at: SystemTime,
    /// The user that the token was issued to.
    pub user: User,
    /// The token's authorization scope.
    pub scope: Scope,
    /// The names of the user's roles in that scope, as Keystone spells them.
    pub roles: Vec<String>,
    /// The calls that the token's application credential allows. `None` means all.
    pub access_rules: Option<Vec<AccessRule>>,
    /// The authentication mechanisms that the token is bound to, such as `kerberos`. It is valid only together with
    /// them.
    pub binds: Vec<String>,
}

/// A Keystone user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user's ID.
    pub id: String,
    /// The ID of the user's domain.
    pub domain_id: Option<String>,
}

/// The authorization scope of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// The token is unscoped.
    None,
    /// The token is scoped to a project.
    Project(Project),
    /// The token is scoped to the system or a domain.
    Foreign,
}

/// A Keystone project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Project {
    /// The project's ID.
    pub id: String,
    /// The ID of the project's domain.
    pub domain_id: Option<String>,
}

/// A call that an application credential may be used for.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct AccessRule {
    /// The service type, such as `image`.
    pub service: String,
    /// The HTTP method, such as `GET`.
    pub method: String,
    /// The path template. `{name}` and `*` match one segment, and `**` matches anything.
    pub path: String,
}

#[derive(Deserialize)]
struct TokenBody {
    token: RawToken,
}

#[derive(Deserialize)]
struct RawToken {
    expires_at: String,
    user: RawNamed,
    project: Option<RawNamed>,
    domain: Option<RawId>,
    system: Option<Value>,
    #[serde(default)]
    roles: Vec<RawRole>,
    application_credential: Option<RawCredential>,
    bind: Option<Map<String, Value>>,
}

#[derive(Deserialize)]
struct RawNamed {
    id: String,
    domain: Option<RawId>,
}

#[derive(Deserialize)]
struct RawId {
    id: Option<String>,
}

#[derive(Deserialize)]
struct RawRole {
    name: String,
}

#[derive(Deserialize)]
struct RawCredential {
    access_rules: Option<Vec<AccessRule>>,
}

impl Token {
    /// Parses a response body. The error describes the problem without quoting the body.
    pub(super) fn parse(body: &[u8]) -> Result<Self, String> {
        let TokenBody { token } = serde_json::from_slice(body)
            .map_err(|error| format!("not a token at byte {}", error.column()))?;
        let expires_at =
            parse_timestamp(&token.expires_at).ok_or("a time of expiry that is none")?;
        if token.user.id.is_empty() {
            return Err("a user without id".to_owned());
        }
        let foreign = token.domain.is_some() || token.system.is_some();
        let scope = match token.project {
            Some(_) if foreign => return Err("a token of two scopes".to_owned()),
            Some(project) if project.id.is_empty() => {
                return Err("a project without id".to_owned());
            }
            Some(project) => Scope::Project(Project {
                id: project.id,
                domain_id: domain(project.domain),
            }),
            None if foreign => Scope::Foreign,
            None => Scope::None,
        };
        Ok(Self {
            expires_at,
            user: User {
                id: token.user.id,
                domain_id: domain(token.user.domain),
            },
            scope,
            roles: token.roles.into_iter().map(|role| role.name).collect(),
            access_rules: token
                .application_credential
                .and_then(|used| used.access_rules),
            binds: token.bind.into_iter().flatten().map(|(by, _)| by).collect(),
        })
    }
}

/// Returns the `is_admin_project` field of a token body. Keystone omits it if no admin project is configured, which
/// counts as true.
pub(super) fn is_admin_project(body: &[u8]) -> bool {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    body["token"]["is_admin_project"].as_bool().unwrap_or(true)
}

fn domain(named: Option<RawId>) -> Option<String> {
    named?.id.filter(|id| !id.is_empty())
}

/// Parses a timestamp such as `2026-01-31T23:59:59.000000Z`.
fn parse_timestamp(text: &str) -> Option<SystemTime> {
    let micros = u64::try_from(timestamp::parse(text)?).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(micros))
}

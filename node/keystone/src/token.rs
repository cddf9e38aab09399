//! Reads the details of a token from the response to a login or a validation.
//!
//! [`Token`] is used to authorize a caller, so parsing it rejects a response that lacks the user or the expiry time, or
//! that contradicts itself. [`TokenFields`] accepts any response.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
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
    /// The names of the user's roles in the token's scope, as Keystone spells them.
    pub roles: Vec<String>,
    /// The calls that the token's application credential allows. `None` means all.
    pub access_rules: Option<Vec<AccessRule>>,
    /// The authentication mechanisms that the token is bound to, such as `kerberos`. A bound token is valid only if the
    /// client also authenticates with them.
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
    /// Parses a response body, using `parse_time` for the expiry time. The error describes the problem without quoting
    /// the body.
    pub fn parse(body: &[u8], parse_time: fn(&str) -> Option<SystemTime>) -> Result<Self, String> {
        let TokenBody { token } = serde_json::from_slice(body)
            .map_err(|error| format!("cannot parse the token at byte {}", error.column()))?;
        let expires_at =
            parse_time(&token.expires_at).ok_or("the token has an invalid expiry time")?;
        if token.user.id.is_empty() {
            return Err("the token's user has no ID".to_owned());
        }
        let foreign = token.domain.is_some() || token.system.is_some();
        let scope = match token.project {
            Some(_) if foreign => return Err("the token has two scopes".to_owned()),
            Some(project) if project.id.is_empty() => {
                return Err("the token's project has no ID".to_owned());
            }
            Some(project) => Scope::Project(Project {
                id: project.id,
                domain_id: non_empty_domain_id(project.domain),
            }),
            None if foreign => Scope::Foreign,
            None => Scope::None,
        };
        let credential = token.application_credential;
        Ok(Self {
            expires_at,
            user: User {
                id: token.user.id,
                domain_id: non_empty_domain_id(token.user.domain),
            },
            scope,
            roles: token.roles.into_iter().map(|role| role.name).collect(),
            access_rules: credential.and_then(|credential| credential.access_rules),
            binds: token.bind.into_iter().flatten().map(|(by, _)| by).collect(),
        })
    }
}

fn non_empty_domain_id(named: Option<RawId>) -> Option<String> {
    named?.id.filter(|id| !id.is_empty())
}

/// Returns the time between two RFC 3339 timestamps. Without a valid `issued_at`, counts from now.
pub fn lifetime(issued_at: Option<&str>, expires_at: &str) -> Option<Duration> {
    let issued_at = issued_at.and_then(|time| time.parse::<Timestamp>().ok());
    let expires_at: Timestamp = expires_at.parse().ok()?;
    let lifetime = expires_at.duration_since(issued_at.unwrap_or_else(Timestamp::now));
    lifetime.try_into().ok()
}

/// Individual fields of a token response, without validation. A missing or mistyped field is `None`.
#[derive(Debug, Clone, Copy)]
pub struct TokenFields<'a> {
    issued_at: Option<&'a str>,
    expires_at: Option<&'a str>,
    roles: &'a Value,
    /// The ID of the token's user.
    pub user_id: Option<&'a str>,
    /// The ID of the token's project.
    pub project_id: Option<&'a str>,
    /// Whether the token is scoped to the admin project. True if Keystone has none and so omits the field.
    pub is_admin_project: bool,
    /// The list of services, or null if the response has no catalog.
    pub catalog: &'a Value,
}

impl<'a> TokenFields<'a> {
    /// Reads the fields from a response body.
    pub fn new(body: &'a Value) -> Self {
        let token = &body["token"];
        Self {
            issued_at: token["issued_at"].as_str(),
            expires_at: token["expires_at"].as_str(),
            roles: &token["roles"],
            user_id: token["user"]["id"].as_str(),
            project_id: token["project"]["id"].as_str(),
            is_admin_project: token["is_admin_project"].as_bool().unwrap_or(true),
            catalog: &token["catalog"],
        }
    }

    /// Returns the names of the token's roles, as Keystone spells them.
    pub fn role_names(&self) -> Vec<String> {
        let roles = self.roles.as_array().into_iter().flatten();
        let names = roles.filter_map(|role| role["name"].as_str());
        names.map(str::to_owned).collect()
    }

    /// Returns how long a new token is valid. If Keystone gives both times, this machine's clock does not matter.
    pub fn lifetime(&self) -> Option<Duration> {
        lifetime(self.issued_at, self.expires_at?)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses a minimal token in which the member `key` is set to `value`.
    fn parse_with(key: &str, value: Value) -> Result<Token, String> {
        let mut body = json!({"token": {
            "expires_at": "epoch", "user": {"id": "u"}, "project": {"id": "p", "domain": {"id": ""}},
        }});
        body["token"][key] = value;
        let parse_time = |text: &str| (text == "epoch").then_some(SystemTime::UNIX_EPOCH);
        Token::parse(body.to_string().as_bytes(), parse_time)
    }

    #[test]
    fn valid_token_is_parsed() {
        let token = parse_with("roles", json!([{"name": "Member"}])).unwrap();
        let project = Project {
            id: "p".to_owned(),
            domain_id: None,
        };
        assert_eq!(token.user.id, "u");
        assert_eq!(token.scope, Scope::Project(project));
        assert_eq!(token.roles, ["Member"]);
        let unscoped = parse_with("project", Value::Null).unwrap();
        assert_eq!(unscoped.scope, Scope::None);
    }

    #[test]
    fn incomplete_or_contradictory_token_is_rejected() {
        for (key, value) in [
            ("expires_at", json!("never")),
            ("user", Value::Null),
            ("user", json!({"id": ""})),
            ("project", json!({"id": ""})),
            ("system", json!({"all": true})),
        ] {
            assert!(parse_with(key, value).is_err(), "{key}");
        }
    }

    #[test]
    fn lifetime_does_not_depend_on_the_local_clock() {
        let expires_at = "2020-01-01T01:00:00.000000Z";
        let found = lifetime(Some("2020-01-01T00:00:00.000000Z"), expires_at);
        assert_eq!(found, Some(Duration::from_secs(3600)));
        assert_eq!(lifetime(None, expires_at), None);
        assert!(lifetime(None, "2999-01-01T00:00:00Z").is_some());
    }

    #[test]
    fn incomplete_token_response_yields_available_fields() {
        let body = json!({"token": {"user": {"id": "u"}, "project": 1}});
        let fields = TokenFields::new(&body);
        assert_eq!((fields.user_id, fields.project_id), (Some("u"), None));
        assert!(fields.is_admin_project && fields.catalog.is_null());
        let body = json!({"token": {"is_admin_project": false}});
        assert!(!TokenFields::new(&body).is_admin_project);
    }
}

//! Builds the body of a login request, `POST /v3/auth/tokens`.

use serde_json::{Value, json};

/// A reference to a domain.
#[derive(Clone, Copy)]
pub enum Domain<'a> {
    /// The domain's ID.
    Id(&'a str),
    /// The domain's name.
    Name(&'a str),
}

/// A reference to a user or a project.
#[derive(Clone, Copy)]
pub enum Reference<'a> {
    /// The ID of the user or project.
    Id(&'a str),
    /// The name of the user or project, and the domain in which that name is unique.
    Name(&'a str, Domain<'a>),
}

/// The scope that a login asks for.
#[derive(Clone, Copy)]
pub enum LoginScope<'a> {
    /// A project.
    Project(Reference<'a>),
    /// A domain.
    Domain(Domain<'a>),
    /// The project and roles of the trust with this ID.
    Trust(&'a str),
    /// The whole deployment.
    System,
}

/// The credentials of a login. They contain secrets, so this type does not implement `Debug`.
#[derive(Clone, Copy)]
pub enum Identity<'a> {
    /// A user and the user's password.
    Password(Reference<'a>, &'a str),
    /// The ID and the secret of an application credential.
    Credential(&'a str, &'a str),
    /// The owner, the name and the secret of an application credential.
    NamedCredential(Reference<'a>, &'a str, &'a str),
    /// An existing token.
    Token(&'a str),
}

impl Domain<'_> {
    fn to_json(self) -> Value {
        match self {
            Self::Id(id) => json!({"id": id}),
            Self::Name(name) => json!({"name": name}),
        }
    }
}

impl Reference<'_> {
    fn to_json(self) -> Value {
        match self {
            Self::Id(id) => json!({"id": id}),
            Self::Name(name, domain) => json!({"name": name, "domain": domain.to_json()}),
        }
    }
}

impl Identity<'_> {
    /// Builds the body of a login with these credentials.
    pub fn request(self, scope: Option<LoginScope<'_>>) -> Value {
        let (method, credentials) = match self {
            Self::Password(user, password) => {
                let mut user = user.to_json();
                user["password"] = password.into();
                ("password", json!({"user": user}))
            }
            Self::Credential(id, secret) => (
                "application_credential",
                json!({"id": id, "secret": secret}),
            ),
            Self::NamedCredential(user, name, secret) => (
                "application_credential",
                json!({"name": name, "user": user.to_json(), "secret": secret}),
            ),
            Self::Token(id) => ("token", json!({"id": id})),
        };
        let mut auth = json!({"identity": {"methods": [method], method: credentials}});
        if let Some(scope) = scope {
            auth["scope"] = match scope {
                LoginScope::Project(project) => json!({"project": project.to_json()}),
                LoginScope::Domain(domain) => json!({"domain": domain.to_json()}),
                LoginScope::Trust(id) => json!({"OS-TRUST:trust": {"id": id}}),
                LoginScope::System => json!({"system": {"all": true}}),
            };
        }
        json!({"auth": auth})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_request_has_auth_method_for_each_credential() {
        let user = Reference::Name("u", Domain::Name("Staff"));
        for (identity, expected) in [
            (
                Identity::Password(user, "w"),
                json!({"methods": ["password"], "password": {
                    "user": {"name": "u", "domain": {"name": "Staff"}, "password": "w"},
                }}),
            ),
            (
                Identity::Credential("c", "s"),
                json!({
                    "methods": ["application_credential"],
                    "application_credential": {"id": "c", "secret": "s"},
                }),
            ),
            (
                Identity::NamedCredential(Reference::Id("1"), "c", "s"),
                json!({
                    "methods": ["application_credential"],
                    "application_credential": {"name": "c", "user": {"id": "1"}, "secret": "s"},
                }),
            ),
            (
                Identity::Token("t"),
                json!({"methods": ["token"], "token": {"id": "t"}}),
            ),
        ] {
            let expected = json!({"auth": {"identity": expected}});
            assert_eq!(identity.request(None), expected);
        }
    }

    #[test]
    fn login_requests_given_scope() {
        for (scope, expected) in [
            (
                LoginScope::Project(Reference::Name("p", Domain::Id("d"))),
                json!({"project": {"name": "p", "domain": {"id": "d"}}}),
            ),
            (
                LoginScope::Domain(Domain::Name("Staff")),
                json!({"domain": {"name": "Staff"}}),
            ),
            (
                LoginScope::Trust("t"),
                json!({"OS-TRUST:trust": {"id": "t"}}),
            ),
            (LoginScope::System, json!({"system": {"all": true}})),
        ] {
            let request = Identity::Token("t").request(Some(scope));
            assert_eq!(request["auth"]["scope"], expected);
        }
    }
}

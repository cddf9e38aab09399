//! The logins of the node's service account.

use std::{fmt, sync::Arc};

use glimpse_config::KeystoneConfig;
use glimpse_keystone::{
    login::{Domain, Identity, LoginScope, Reference},
    refusals::LoginId,
    session::{IssuedToken, Session},
    token::TokenFields,
};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;

use super::{Error, SUBJECT_TOKEN, parse_keystone_token_response, transport::Transport};

/// Caches and renews the token of one service account.
pub(super) struct OwnToken {
    config: KeystoneConfig,
    is_system_scoped: bool,
    /// The body of the login request, which contains the account's secret.
    login: Mutex<Value>,
    session: Session<(), Error>,
}

impl fmt::Debug for OwnToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnToken").finish_non_exhaustive()
    }
}

/// Refers to a user or project by ID if there is one, or else by name and domain. The domain's ID likewise overrides
/// its name.
fn reference_by_id_or_name<'a>(
    id: &'a str,
    name: &'a str,
    domain_id: &'a str,
    domain_name: &'a str,
) -> Reference<'a> {
    match (id, domain_id) {
        ("", "") => Reference::Name(name, Domain::Name(domain_name)),
        ("", _) => Reference::Name(name, Domain::Id(domain_id)),
        _ => Reference::Id(id),
    }
}

fn keystone_login_user(config: &KeystoneConfig) -> Reference<'_> {
    reference_by_id_or_name(
        &config.user_id,
        &config.username,
        &config.user_domain_id,
        &config.user_domain_name,
    )
}

/// Builds the body of a login request. `new_secret` replaces the secret that was read at the start.
fn login_request(
    config: &KeystoneConfig,
    is_system_scoped: bool,
    new_secret: Option<&str>,
) -> Value {
    let user = keystone_login_user(config);
    if config.has_application_credential() && !is_system_scoped {
        let secret = new_secret.unwrap_or(config.application_credential_secret.reveal());
        let identity = match config.application_credential_id.as_str() {
            "" => Identity::NamedCredential(user, &config.application_credential_name, secret),
            id => Identity::Credential(id, secret),
        };
        return identity.request(None);
    }

    let scope = if is_system_scoped {
        LoginScope::System
    } else {
        LoginScope::Project(reference_by_id_or_name(
            &config.project_id,
            &config.project_name,
            &config.project_domain_id,
            &config.project_domain_name,
        ))
    };
    Identity::Password(user, new_secret.unwrap_or(config.password.reveal())).request(Some(scope))
}

impl OwnToken {
    pub(super) fn new(config: &KeystoneConfig) -> Self {
        Self::with_scope(config, false)
    }

    /// Creates a token cache with system scope instead of project scope, for data that a project-scoped token cannot
    /// read.
    pub(super) fn system_scoped(config: &KeystoneConfig) -> Self {
        Self::with_scope(config, true)
    }

    fn with_scope(config: &KeystoneConfig, is_system_scoped: bool) -> Self {
        Self {
            config: config.clone(),
            is_system_scoped,
            login: Mutex::new(login_request(config, is_system_scoped, None)),
            session: Session::default(),
        }
    }

    fn login_id(&self) -> LoginId {
        LoginId::new(&self.config.auth_url, &self.login.lock())
    }

    /// Returns true if Keystone has refused the secret in use.
    pub(super) fn is_refused(&self) -> bool {
        self.login_id().is_refused()
    }

    /// Returns true if there is no usable token, and Keystone refused the latest login.
    pub(super) fn is_missing_after_refusal(&self) -> bool {
        self.session.usable().is_none() && self.login_id().was_refused()
    }

    /// Returns true if Keystone refused the latest login, and has never issued a token.
    pub(super) fn is_refused_since_start(&self) -> bool {
        self.session.latest().is_none() && self.login_id().was_refused()
    }

    /// Returns the current content of the secret's file. An empty file is probably being written.
    async fn read_secret_file(&self) -> Option<String> {
        let path = if self.config.has_application_credential() && !self.is_system_scoped {
            self.config.application_credential_secret_file.clone()?
        } else {
            self.config.password_file.clone()?
        };
        let reading =
            glimpse_base::concurrency::spawn_blocking(move || glimpse_base::text::read(&path));
        let text = reading.await.ok()?.ok()?;
        let secret = text.trim_end_matches(['\r', '\n']);
        (!secret.is_empty()).then(|| secret.to_owned())
    }

    /// Returns a valid token for the service account.
    pub(super) async fn get_or_renew(
        &self,
        transport: &Transport,
    ) -> Result<Arc<IssuedToken>, Error> {
        self.session.token(|| self.log_in(transport)).await
    }

    /// Logs in. The secret's file is read again only after a refusal, so a new password can be put there before it is
    /// set in Keystone.
    async fn log_in(&self, transport: &Transport) -> Result<IssuedToken, Error> {
        let mut result = self.request_token(transport).await;
        if self.is_refused()
            && let Some(secret) = self.read_secret_file().await
        {
            *self.login.lock() = login_request(&self.config, self.is_system_scoped, Some(&secret));
            result = self.request_token(transport).await;
        }

        // A refusal needs no warning, because the node reports it as a fault.
        if let Err(cause) = &result
            && self.session.usable().is_some()
            && !self.is_refused()
        {
            tracing::warn!(%cause, "cannot renew this node's service token; using the old \
                                    one, which is still valid");
        }
        result
    }

    async fn request_token(&self, transport: &Transport) -> Result<IssuedToken, Error> {
        if self.is_refused() {
            return Err(Error::Refused(StatusCode::UNAUTHORIZED));
        }

        let response = transport.call(|| {
            let request = transport.request(Method::POST, "/auth/tokens?nocatalog");
            request.json(&*self.login.lock())
        });
        let response = response.await?;
        let status = response.status;
        self.login_id().record_status(status.as_u16());

        if status.is_client_error() {
            return Err(Error::Refused(status));
        }
        if status != StatusCode::CREATED {
            let cause = format!("the token request returned {status}");
            return Err(Error::Answer(cause));
        }
        // `TokenFields` would accept any body.
        parse_keystone_token_response(&response.body)?;
        let Some(value) = response.headers.get(SUBJECT_TOKEN) else {
            return Err(Error::Answer("the response has no token".to_owned()));
        };
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let lifetime = TokenFields::new(&body).lifetime();
        Ok(IssuedToken::new(value.clone(), lifetime, ()))
    }
}

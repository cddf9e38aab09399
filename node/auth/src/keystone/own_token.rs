//! The node's own Keystone token. It is requested on first use and renewed while the old one is still valid.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use glimpse_config::KeystoneConfig;
use glimpse_host::values::Secret;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};

use super::{Error, SUBJECT_TOKEN, Token, transport::Transport};

/// A token is renewed when less than a fifth of its lifetime remains.
const RENEWAL_DIVISOR: u32 = 5;
/// A token is not used in the last twentieth of its lifetime or its last 15 seconds, whichever is shorter, because it
/// must stay valid for a whole call.
const EXPIRY_MARGIN_DIVISOR: u32 = 20;
const MAX_EXPIRY_MARGIN: Duration = Duration::from_secs(15);

/// A token issued to this node, with its lifetime.
pub(super) struct IssuedToken {
    pub(super) value: HeaderValue,
    issued_at: SystemTime,
    expires: SystemTime,
}

impl fmt::Debug for IssuedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Held")
            .field("expires", &self.expires)
            .finish_non_exhaustive()
    }
}

impl IssuedToken {
    fn remaining(&self, now: SystemTime) -> Duration {
        self.expires.duration_since(now).unwrap_or_default()
    }

    fn lifetime(&self) -> Duration {
        self.expires
            .duration_since(self.issued_at)
            .unwrap_or_default()
    }

    fn is_usable(&self, now: SystemTime) -> bool {
        // Distrust the token if the clock was set back, which would make it look newer than it is.
        now >= self.issued_at
            && self.remaining(now)
                > (self.lifetime() / EXPIRY_MARGIN_DIVISOR).min(MAX_EXPIRY_MARGIN)
    }

    fn needs_renewal(&self, now: SystemTime) -> bool {
        self.remaining(now) < self.lifetime() / RENEWAL_DIVISOR
    }
}

/// Caches and renews the token of one service account.
#[derive(Debug)]
pub(super) struct OwnToken {
    account: Account,
    current: Mutex<Option<Arc<IssuedToken>>>,
    /// Held while a token is requested, so that concurrent callers share one request.
    renewal_lock: tokio::sync::Mutex<()>,
}

/// The credentials used to request a token.
#[derive(Debug)]
enum Account {
    Password {
        user: Value,
        password: Secret,
        scope: Value,
    },
    ApplicationCredential {
        credential: Value,
        secret: Secret,
    },
}

impl Account {
    fn request(&self) -> Value {
        match self {
            Self::Password {
                user,
                password,
                scope,
            } => {
                let mut user = user.clone();
                user["password"] = password.reveal().into();
                json!({"auth": {
                    "identity": {"methods": ["password"], "password": {"user": user}},
                    "scope": scope,
                }})
            }
            Self::ApplicationCredential { credential, secret } => {
                let mut credential = credential.clone();
                credential["secret"] = secret.reveal().into();
                json!({"auth": {"identity": {
                    "methods": ["application_credential"],
                    "application_credential": credential,
                }}})
            }
        }
    }
}

/// Builds a Keystone reference to a user or project: by ID if there is one, or else by name and domain. The domain is
/// likewise given by ID or by name.
fn id_or_name(id: &str, name: &str, domain_id: &str, domain_name: &str) -> Value {
    match (id, domain_id) {
        ("", "") => json!({"name": name, "domain": {"name": domain_name}}),
        ("", domain) => json!({"name": name, "domain": {"id": domain}}),
        (id, _) => json!({"id": id}),
    }
}

fn user(config: &KeystoneConfig) -> Value {
    id_or_name(
        &config.user_id,
        &config.username,
        &config.user_domain_id,
        &config.user_domain_name,
    )
}

impl OwnToken {
    pub(super) fn new(config: &KeystoneConfig) -> Self {
        if config.has_application_credential() {
            let credential = match config.application_credential_id.as_str() {
                "" => json!({"name": config.application_credential_name, "user": user(config)}),
                id => json!({"id": id}),
            };
            return Self::from_account(Account::ApplicationCredential {
                credential,
                secret: config.application_credential_secret.clone(),
            });
        }
        let project = id_or_name(
            &config.project_id,
            &config.project_name,
            &config.project_domain_id,
            &config.project_domain_name,
        );
        Self::from_account(Account::Password {
            user: user(config),
            password: config.password.clone(),
            scope: json!({"project": project}),
        })
    }

    /// Creates a token cache with system scope instead of project scope, for data that a project-scoped token cannot
    /// read.
    pub(super) fn system_scoped(config: &KeystoneConfig) -> Self {
        Self::from_account(Account::Password {
            user: user(config),
            password: config.password.clone(),
            scope: json!({"system": {"all": true}}),
        })
    }

    fn from_account(account: Account) -> Self {
        Self {
            account,
            current: Mutex::new(None),
            renewal_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns a valid token other than `refused`. When the current token is due for renewal, one caller renews it
    /// while the others keep using it.
    pub(super) async fn get(
        &self,
        transport: &Transport,
        refused: Option<&Arc<IssuedToken>>,
    ) -> Result<Arc<IssuedToken>, Error> {
        let current = || {
            let now = SystemTime::now();
            let held = self.current.lock().clone();
            held.filter(|held| held.is_usable(now))
                .filter(|held| refused.is_none_or(|refused| !Arc::ptr_eq(held, refused)))
        };
        let _making = match current() {
            Some(held) if !held.needs_renewal(SystemTime::now()) => return Ok(held),
            Some(held) => match self.renewal_lock.try_lock() {
                Ok(making) => making,
                Err(_) => return Ok(held),
            },
            None => self.renewal_lock.lock().await,
        };
        // Another task may have renewed the token in the meantime.
        let old = current();
        if let Some(held) = &old
            && !held.needs_renewal(SystemTime::now())
        {
            return Ok(Arc::clone(held));
        }
        match (self.request_token(transport).await, old) {
            (Ok(held), _) => {
                let held = Arc::new(held);
                *self.current.lock() = Some(Arc::clone(&held));
                Ok(held)
            }
            (Err(cause), Some(held)) => {
                tracing::warn!(%cause, "this node's token could not be renewed; the old one still holds");
                Ok(held)
            }
            (Err(cause), None) => Err(cause),
        }
    }

    async fn request_token(&self, transport: &Transport) -> Result<IssuedToken, Error> {
        let made = SystemTime::now();
        let request = self.account.request();
        let answer = transport
            .call(|| {
                transport
                    .request(Method::POST, "/auth/tokens?nocatalog")
                    .json(&request)
            })
            .await?;
        match answer.status {
            StatusCode::CREATED => {}
            status if status.is_client_error() => return Err(Error::Refused(status)),
            status => {
                return Err(Error::Answer(format!(
                    "a request for a token with {status}"
                )));
            }
        }
        let token = Token::parse(&answer.body).map_err(Error::Answer)?;
        let mut value = answer
            .headers
            .get(SUBJECT_TOKEN)
            .cloned()
            .ok_or_else(|| Error::Answer("without a token".to_owned()))?;
        value.set_sensitive(true);
        Ok(IssuedToken {
            value,
            issued_at: made,
            expires: token.expires_at,
        })
    }
}

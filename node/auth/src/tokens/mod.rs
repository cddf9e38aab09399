//! `auth.mode = "keystone"`: authenticates requests by validating their tokens with Keystone.
//!
//! Results are cached, so most requests need no call to Keystone, and concurrent requests with the same uncached token
//! share one validation. A token is accepted only if Keystone confirms it. An invalid token results in 401, and a
//! failure to validate in 503.

pub(crate) mod cache;
mod rules;

use std::{
    sync::Arc,
    time::{Instant, SystemTime},
};

use cache::{CacheKey, TtlCache};
use glimpse_base::{concurrency::single_flight::SingleFlight, metrics::Metrics};
use glimpse_config::KeystoneConfig;
use http::{HeaderMap, HeaderValue};
use rules::access_rules_allow;

use crate::{
    AuthError, AuthRequest, Context, Unauthorized,
    keystone::{AccessRule, Error, Keystone, Scope, Token},
    metrics::AuthMetrics,
    policy::{Policy, is_admin},
};

/// The cached details of a valid token.
#[derive(Debug)]
struct ValidatedToken {
    /// The caller's context with `is_admin` false and with it true. Each request picks one by evaluating the policy,
    /// which may have been reloaded since the token was cached.
    contexts: [Arc<Context>; 2],
    access_rules: Option<Vec<AccessRule>>,
    /// Whether the token has one of the `service_token_roles`.
    has_service_role: bool,
    expires_at: SystemTime,
}

/// The result of a validation. `Ok(None)` means that the token is invalid.
type ValidationResult = Result<Option<Arc<ValidatedToken>>, Error>;

/// Validates tokens with Keystone and caches the results. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TokenValidator(Arc<ValidatorState>);

#[derive(Debug)]
struct ValidatorState {
    keystone: Arc<Keystone>,
    config: KeystoneConfig,
    metrics: Arc<AuthMetrics>,
    /// A random key for hashing tokens. The caches store only these keyed hashes, so they do not reveal any token.
    secret: [u8; 32],
    valid: TtlCache<Arc<ValidatedToken>>,
    /// Invalid tokens have their own cache, so that a flood of made-up tokens cannot evict valid ones.
    invalid: TtlCache<()>,
    flights: SingleFlight<ValidationResult>,
}

impl TokenValidator {
    pub(crate) fn new(keystone: Arc<Keystone>, config: &KeystoneConfig, metrics: &Metrics) -> Self {
        Self(Arc::new(ValidatorState {
            keystone,
            config: config.clone(),
            metrics: metrics.group(),
            secret: rand::random(),
            valid: TtlCache::new(config.cached_tokens),
            invalid: TtlCache::new(config.cached_tokens),
            flights: SingleFlight::new(config.queued_validations),
        }))
    }

    /// Returns the Keystone client.
    pub fn keystone(&self) -> &Arc<Keystone> {
        &self.0.keystone
    }

    /// Returns the number of cached valid tokens.
    pub(crate) fn cached_token_count(&self) -> usize {
        self.0.valid.len()
    }

    /// Authenticates a request from its user token and optional service token.
    pub(crate) async fn authenticate(
        &self,
        call: &AuthRequest<'_>,
        policy: &Policy,
    ) -> Result<Arc<Context>, AuthError> {
        let user = user_token(call.headers)?.ok_or(Unauthorized::NoToken)?;
        let service = match single_token_header(call.headers, "x-service-token")? {
            // An invalid service token is ignored: it neither grants anything nor fails the request.
            Some(token) => self.get_or_validate(token, false).await?,
            None => None,
        };
        let is_service = service.as_ref().is_some_and(|token| token.has_service_role);
        let validated = self.get_or_validate(user, is_service).await?;
        let validated = validated.ok_or(Unauthorized::InvalidToken)?;
        // Skip an application credential's access rules when a service acts for the user, because the rules list the
        // user's own calls, not those that the service needs to make.
        if let Some(rules) = &validated.access_rules
            && !is_service
            && !access_rules_allow(rules, &self.0.config.service_type, call.method, call.path)
        {
            return Err(Unauthorized::AccessRules.into());
        }
        let accepts_service = is_service || !self.0.config.service_token_roles_required;
        let [non_admin, admin] = &validated.contexts;
        let service = if accepts_service { service } else { None };
        match service {
            Some(service) => {
                let mut context = Context {
                    service_roles: service.contexts[0].roles.clone(),
                    ..Context::clone(non_admin)
                };
                context.is_admin = is_admin(policy, &context);
                Ok(Arc::new(context))
            }
            None if is_admin(policy, non_admin) => Ok(Arc::clone(admin)),
            None => Ok(Arc::clone(non_admin)),
        }
    }

    /// Returns a token's details from the cache, or validates the token with Keystone on a miss.
    async fn get_or_validate(&self, token: &HeaderValue, allow_expired: bool) -> ValidationResult {
        let key = self.cache_key(token, allow_expired);
        let cached = || self.0.cached_token_validation(&key, allow_expired).map(Ok);
        if let Some(result) = cached() {
            self.0.metrics.auth_cache_hits.inc();
            return result;
        }
        self.0.metrics.auth_cache_misses.inc();
        let state = Arc::clone(&self.0);
        let token = token.clone();
        let validate = || async move {
            state
                .validate_and_cache_token(key, &token, allow_expired)
                .await
        };
        self.0.flights.run(key, cached, validate).await?
    }

    fn cache_key(&self, token: &HeaderValue, allow_expired: bool) -> CacheKey {
        let mut hasher = blake3::Hasher::new_keyed(&self.0.secret);
        hasher.update(&[u8::from(allow_expired)]);
        hasher.update(token.as_bytes());
        *hasher.finalize().as_bytes()
    }
}

impl ValidatorState {
    fn cached_token_validation(
        &self,
        key: &CacheKey,
        allow_expired: bool,
    ) -> Option<Option<Arc<ValidatedToken>>> {
        let now = Instant::now();
        if let Some(validated) = self.valid.get(key, now) {
            // Use the wall clock, because the monotonic clock stops while the machine is suspended.
            let is_valid = allow_expired || SystemTime::now() < validated.expires_at;
            return is_valid.then_some(Some(validated));
        }
        self.invalid.get(key, now).map(|()| None)
    }

    async fn validate_and_cache_token(
        &self,
        key: CacheKey,
        token: &HeaderValue,
        allow_expired: bool,
    ) -> ValidationResult {
        // The TTL starts when the request is sent, because the response may not reflect a revocation made in the
        // meantime.
        let started = Instant::now();
        let validation = self
            .keystone
            .validate_token_with_admin_flag(token, allow_expired);
        let result = validation.await;
        self.metrics
            .auth_validation_duration
            .observe(started.elapsed());
        let outcome = match &result {
            Ok(Some(_)) => "valid",
            Ok(None) => "invalid",
            Err(_) => "failed",
        };
        self.metrics.count_validation(outcome);
        let Some((token, is_admin_project)) =
            result?.filter(|(token, _)| !self.config.enforce_token_bind.rejects(&token.binds))
        else {
            let expires_at = started + self.config.invalid_token_cache_time;
            self.invalid.put(key, expires_at, ());
            return Ok(None);
        };
        let validated = Arc::new(self.to_cache_entry(token, is_admin_project));
        let expires_at = started + self.config.token_cache_time;
        self.valid.put(key, expires_at, Arc::clone(&validated));
        Ok(Some(validated))
    }

    fn to_cache_entry(&self, token: Token, is_admin_project: bool) -> ValidatedToken {
        let roles: Vec<String> = token.roles.iter().map(|role| role.to_lowercase()).collect();
        let mut service_roles = self.config.service_token_roles.iter();
        let has_service_role =
            service_roles.any(|name| roles.iter().any(|role| name.eq_ignore_ascii_case(role)));
        let foreign_scope = token.scope == Scope::Foreign;
        let (project_id, project_domain_id) = match token.scope {
            Scope::Project(project) => (Some(project.id), project.domain_id),
            Scope::Foreign | Scope::None => (None, None),
        };
        let non_admin = Context {
            user_id: Some(token.user.id),
            user_domain_id: token.user.domain_id,
            // Roles are assigned on a scope, so an unscoped token gets none, even if it lists some.
            roles: if foreign_scope || project_id.is_some() {
                roles
            } else {
                Vec::new()
            },
            project_domain_id,
            project_id,
            foreign_scope,
            outside_admin_project: !is_admin_project,
            ..Context::default()
        };
        let admin = Context {
            is_admin: true,
            ..non_admin.clone()
        };
        ValidatedToken {
            contexts: [Arc::new(non_admin), Arc::new(admin)],
            has_service_role,
            access_rules: token.access_rules,
            expires_at: token.expires_at,
        }
    }
}

/// Returns the user's token from `X-Auth-Token`, or failing that from `X-Storage-Token`.
pub(crate) fn user_token(headers: &HeaderMap) -> Result<Option<&HeaderValue>, Unauthorized> {
    match single_token_header(headers, "x-auth-token")? {
        Some(token) => Ok(Some(token)),
        None => single_token_header(headers, "x-storage-token"),
    }
}

/// Reads a token header. A repeated header is rejected as ambiguous, and so is a value that is not visible ASCII.
fn single_token_header<'h>(
    headers: &'h HeaderMap,
    name: &'static str,
) -> Result<Option<&'h HeaderValue>, Unauthorized> {
    let mut values = headers.get_all(name).into_iter();
    let Some(value) = values.next().filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let is_visible_ascii = value.as_bytes().iter().all(u8::is_ascii_graphic);
    match values.next() {
        None if is_visible_ascii => Ok(Some(value)),
        _ => Err(Unauthorized::Malformed(name)),
    }
}

//! Tries the node's own logins before a request needs them, and says why one fails.

use glimpse_config::Problem;
use glimpse_keystone::refusals;
use http::StatusCode;
use tokio::time::timeout;

use super::{Error, Keystone, SUBJECT_TOKEN, own_token::OwnToken};

impl Keystone {
    /// Tries this client's logins, including the one for unified limits if `reads_limits` is set. Makes no call while
    /// the tokens are fresh and requests reach Keystone.
    pub async fn check_login(&self, reads_limits: bool) -> Option<Problem> {
        let before = self.failure.lock().clone();
        let was_unreachable = matches!(
            before,
            Some(Error::Unreachable(_) | Error::Untrusted { .. } | Error::Late)
        );

        if self.limits_endpoint.is_none()
            && let Err(error) = self.try_account(&self.project_token, was_unreachable).await
        {
            return Some(self.describe_failure(&error));
        }
        if reads_limits
            && let Err(error) = self.try_account(&self.system_token, was_unreachable).await
        {
            let Problem { key, message, .. } = self.describe_failure(&error);
            return Some(Problem::new(key, format!("cannot read quotas: {message}")));
        }

        // Any user may validate its own token, so only a client's token shows whether the account has the role for it.
        let denied = self.denied_token.lock().clone();
        if let Some(token) = denied {
            if let Err(error) = self.validate(&token, false).await {
                return Some(self.describe_failure(&error));
            }
            *self.denied_token.lock() = None;
        }

        // A node that has left the load balancer gets no request that could end these failures.
        if was_unreachable || before == Some(Error::Refused(StatusCode::UNAUTHORIZED)) {
            let _ = self.log_availability_change(Ok(()));
        }
        None
    }

    /// Returns a problem if no token can be validated, because Keystone has refused this client's own login.
    pub fn login_refusal(&self) -> Option<Problem> {
        let is_refused = self.project_token.is_missing_after_refusal();
        is_refused.then(|| self.describe_failure(&Error::Refused(StatusCode::UNAUTHORIZED)))
    }

    /// Returns true if Keystone has refused this client's own login ever since the start. Such a client has validated no
    /// token, whereas one whose password was changed later still knows some.
    pub fn is_refused_since_start(&self) -> bool {
        self.project_token.is_refused_since_start()
    }

    /// Returns why the most recent call for a request failed, if it did.
    pub fn last_failure(&self) -> Option<Problem> {
        let failure = self.failure.lock().clone()?;
        Some(self.describe_failure(&failure))
    }

    async fn try_account(&self, account: &OwnToken, must_connect: bool) -> Result<(), Error> {
        let renewal = timeout(self.timeout, account.get_or_renew(&self.transport));
        let token = renewal.await.map_err(|_| Error::Late)??;
        // Report a refused renewal while the old token still works.
        if account.is_refused() {
            return Err(Error::Refused(StatusCode::UNAUTHORIZED));
        }
        if must_connect {
            let subject = [(SUBJECT_TOKEN, token.value.clone())];
            self.send_get_as_service_account(account, "/auth/tokens?nocatalog", &subject)
                .await?;
        }
        Ok(())
    }

    fn describe_failure(&self, error: &Error) -> Problem {
        let section = match self.limits_endpoint {
            Some(_) => "limits.keystone",
            None => "auth.keystone",
        };

        let (key, message) = match error {
            Error::Refused(StatusCode::UNAUTHORIZED) => (
                "",
                format!(
                    "Keystone refused the login (401): the password or secret is wrong, or the user is locked or \
                     lacks a role; {}",
                    refusals::ADVICE
                ),
            ),
            Error::Refused(StatusCode::FORBIDDEN) => (
                "",
                "Keystone denied the service's user a call (403); check its roles".to_owned(),
            ),
            Error::Refused(status) => (
                ".auth_url",
                format!("the login at Keystone returned {status}"),
            ),

            Error::Untrusted {
                has_unknown_ca: true,
                ..
            } => (
                ".cafile",
                format!("Keystone's certificate is from an unknown CA; set {section}.cafile"),
            ),
            Error::Untrusted { cause, .. } => (
                ".cafile",
                format!("Keystone's certificate is not trusted: {cause}"),
            ),
            Error::Unreachable(cause) => (
                ".auth_url",
                format!("Keystone is unavailable: no connection: {cause}"),
            ),
            Error::Late | Error::Answer(_) | Error::Busy => {
                (".auth_url", format!("Keystone is unavailable: {error}"))
            }
        };

        Problem::new(format!("{section}{key}"), message)
    }
}

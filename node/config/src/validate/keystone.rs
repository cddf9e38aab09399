//! Validates the Keystone accounts in `[auth.keystone]` and `[limits.keystone]`, and warns about their insecure or
//! ignored settings.

use crate::{
    AuthMode, Config, KeystoneConfig, LimitsKeystoneConfig, Problems,
    problems::is_header_safe_http_url,
};

const NOT_A_URL: &str = "must be a URL such as \"https://identity.example.org/v3\"";

impl Config {
    pub(crate) fn warn_keystone(&self, found: &mut Problems) {
        let keystone = &self.auth.keystone;
        if keystone.insecure {
            let message = "anyone between this node and Keystone can make any token appear valid";
            found.add("auth.keystone.insecure", message);
        }
        if !keystone.service_token_roles_required {
            let message = "any valid token is accepted as a service token";
            found.add("auth.keystone.service_token_roles_required", message);
        }
    }

    pub(super) fn check_keystone(&self, found: &mut Problems) {
        let keystone = &self.auth.keystone;
        keystone.validate_url_and_tls_files("auth.keystone", found);
        let uri = &keystone.www_authenticate_uri;
        if !uri.is_empty() && !is_header_safe_http_url(uri) {
            found.add("auth.keystone.www_authenticate_uri", NOT_A_URL);
        }
        if self.auth.mode == AuthMode::Keystone {
            keystone.require_password_or_secret(
                "auth.keystone",
                "auth.mode is \"keystone\"",
                found,
            );
        }
    }

    pub(crate) fn warn_limits_keystone(&self, found: &mut Problems) {
        let limits_keystone = &self.limits.keystone;
        let is_set = *limits_keystone != LimitsKeystoneConfig::default();
        if is_set && !self.limits.unified {
            found.add("limits.keystone", "has no effect: limits.unified is off");
        } else if is_set && limits_keystone.auth_url.is_empty() {
            found.add("limits.keystone", "has no effect without auth_url");
        } else if limits_keystone.insecure {
            let message =
                "anyone between this node and Keystone can read the password and change the limits";
            found.add("limits.keystone.insecure", message);
        }
    }

    pub(super) fn check_unified_limits(&self, found: &mut Problems) {
        if !self.limits.unified {
            return;
        }
        if let Some(account) = self.limits_account() {
            account.validate_url_and_tls_files("limits.keystone", found);
            account.require_password_or_secret(
                "limits.keystone",
                "limits.keystone.auth_url is set",
                found,
            );
        } else if self.auth.mode != AuthMode::Keystone {
            let message = "needs auth.mode = \"keystone\", or an account in [limits.keystone]";
            found.add("limits.unified", message);
        } else if self.auth.keystone.password.is_empty() {
            let message = "needs auth.keystone.password, or an account in [limits.keystone]: \
                           an application credential cannot get a system-scoped token";
            found.add("limits.unified", message);
        }
    }
}

impl KeystoneConfig {
    /// Checks the URL and the TLS files.
    fn validate_url_and_tls_files(&self, section: &str, found: &mut Problems) {
        if !is_header_safe_http_url(&self.auth_url) {
            found.add(format!("{section}.auth_url"), NOT_A_URL);
        }
        found.add_if_file_unreadable(&format!("{section}.cafile"), self.cafile.as_deref());
        found.add_if_file_unreadable(&format!("{section}.certfile"), self.certfile.as_deref());
        found.add_if_file_unreadable(&format!("{section}.keyfile"), self.keyfile.as_deref());
        if self.certfile.is_some() != self.keyfile.is_some() {
            let key = format!("{section}.certfile");
            found.add(key, "must be set together with keyfile");
        }
    }

    /// Checks that the account has its password or secret. `reason` says why the account is needed.
    fn require_password_or_secret(&self, section: &str, reason: &str, found: &mut Problems) {
        let (key, secret) = if self.has_application_credential() {
            (
                "application_credential_secret",
                &self.application_credential_secret,
            )
        } else {
            ("password", &self.password)
        };
        if secret.is_empty() {
            let message = format!("must be set: {reason}");
            found.add(format!("{section}.{key}"), message);
        }
    }
}

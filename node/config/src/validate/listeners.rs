//! Validates the listen addresses and the TLS, CORS and health check settings.

use std::net::SocketAddr;

use crate::{AuthMode, Config, Network, Problems};

impl Config {
    pub(super) fn check_listeners(&self, found: &mut Problems) {
        let form = "must be an IP address and a port, such as \"127.0.0.1:9292\" or \"[::1]:9292\"";
        let api = self.api.listen.parse::<SocketAddr>();
        let is_guarded = match self.auth.mode {
            AuthMode::Keystone => true,
            // An edge is safe without its own authentication, because the upstream authorizes its requests.
            AuthMode::None => self.edge.is_on(),
            AuthMode::TrustedHeaders => false,
        };
        match api {
            Err(_) => found.add("api.listen", form),
            Ok(address)
                if !(address.ip().is_loopback() || self.auth.allow_insecure || is_guarded) =>
            {
                let mode = self.auth.mode.as_str();
                let message = format!(
                    "{mode:?} requires a loopback address, but api.listen is {address}; change one of them, or set \
                     auth.allow_insecure = true"
                );
                found.add("auth.mode", message);
            }
            Ok(_) => {}
        }

        let tls = &self.api.tls;
        match (&tls.cert, &tls.key) {
            (Some(cert), Some(key)) => {
                found.add_if_error("api.tls", glimpse_base::tls::check(cert, key))
            }
            (Some(_), None) => found.add("api.tls.key", "must be set together with api.tls.cert"),
            (None, Some(_)) => found.add("api.tls.cert", "must be set together with api.tls.key"),
            (None, None) => {}
        }

        if !self.admin.listen.is_empty() {
            match self.admin.listen.parse::<SocketAddr>() {
                Err(_) => found.add("admin.listen", form),
                Ok(admin) if admin.port() != 0 && api.is_ok_and(|api| api == admin) => {
                    found.add("admin.listen", "must not be the same as api.listen");
                }
                Ok(_) => {}
            }
        }
    }

    pub(super) fn check_cors_and_healthcheck(&self, found: &mut Problems) {
        let cors = &self.api.cors;
        for (key, words) in [
            ("api.cors.allowed_origin", &cors.allowed_origin),
            ("api.cors.expose_headers", &cors.expose_headers),
            ("api.cors.allow_methods", &cors.allow_methods),
            ("api.cors.allow_headers", &cors.allow_headers),
        ] {
            let plain =
                |word: &String| !word.is_empty() && word.bytes().all(|b| b.is_ascii_graphic());
            if !words.iter().all(plain) {
                let message = "each entry must be printable ASCII without spaces, and not empty";
                found.add(key, message);
            }
        }
        for (key, networks) in [
            (
                "api.healthcheck_allowed_sources",
                &self.api.healthcheck_allowed_sources,
            ),
            (
                "api.proxy_protocol_sources",
                &self.api.proxy_protocol_sources,
            ),
        ] {
            for network in networks {
                if Network::parse(network).is_none() {
                    let message =
                        format!("{network:?} is not a network such as \"10.0.0.0/8\" or \"::1\"");
                    found.add(key, message);
                }
            }
        }
    }
}

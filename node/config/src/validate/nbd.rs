//! Validates an edge's Unix socket and NBD listeners. Each NBD listener needs exactly one socket or address, which must
//! be loopback unless `allow_insecure` is set, and valid login settings.

use std::net::SocketAddr;

use glimpse_base::ImageId;
use glimpse_keystone::cloud::credentials::validate_cloud_login_settings;

use crate::{Config, Problems};

impl Config {
    pub(super) fn check_socket_and_nbd(&self, found: &mut Problems) {
        let edge = &self.edge;
        for (key, is_set) in [
            ("edge.socket", edge.socket.is_some()),
            ("edge.nbd", !edge.nbd.is_empty()),
        ] {
            if is_set && !edge.is_on() {
                found.add(key, "needs edge.upstream");
            }
        }
        for (index, nbd) in edge.nbd.iter().enumerate() {
            let mut refuse =
                |key, message: &str| found.add(format!("edge.nbd[{index}].{key}"), message);
            match (&nbd.socket, nbd.listen.parse::<SocketAddr>()) {
                (Some(_), _) if nbd.listen.is_empty() => {}
                (Some(_), _) => refuse("listen", "must be empty if socket is set"),
                (None, Err(_)) => refuse(
                    "listen",
                    "must be an IP address and a port, such as \"127.0.0.1:10809\", unless socket is set",
                ),
                (None, Ok(address)) if address.ip().is_loopback() || nbd.allow_insecure => {}
                (None, Ok(_)) => refuse(
                    "listen",
                    "must be a loopback address unless allow_insecure = true, because NBD has no authentication",
                ),
            }
            if !nbd.image.is_empty() && nbd.image.parse::<ImageId>().is_err() {
                refuse("image", "must be an image ID, or empty");
            }
            if nbd.credentials.is_some() == nbd.cloud.is_empty() {
                refuse("cloud", "must be set together with credentials");
            } else if let Err(cause) =
                validate_cloud_login_settings(nbd.credentials.as_deref(), &nbd.cloud)
            {
                refuse("credentials", &cause.to_string());
            }
        }
    }
}

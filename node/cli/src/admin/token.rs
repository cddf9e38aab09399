//! Finds the admin token for a listener that has responded with 401.
//!
//! Any local process can listen on a free port and name a file in its response. A token is therefore chosen only if the
//! response proves that the listener at the connected address already has that token.

use std::{
    fs::File,
    io::ErrorKind,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use glimpse_base::data_dir::admin_token::{AdminToken, FILE_NAME, describe_read_error};
use glimpse_protocol::reports::listener::TokenRequired;

use crate::output::CommandError;

/// The places where a command looks for the token, apart from the file that the listener names.
#[derive(Debug, Default)]
pub(super) struct TokenSource {
    /// The value of `--token-file`.
    pub(super) file: Option<PathBuf>,
    /// The configured `node.data_dir`.
    pub(super) data_dir: Option<PathBuf>,
}

/// A request that a listener has refused with 401.
pub(super) struct Refusal<'a> {
    /// The random value that the request carried.
    pub(super) challenge: &'a str,
    /// The body of the response, if it has the expected form.
    pub(super) body: Option<TokenRequired>,
    /// The command's end of the connection.
    pub(super) local: SocketAddr,
    /// The listener's end of the connection.
    pub(super) peer: SocketAddr,
}

impl TokenSource {
    /// Returns the token with which to repeat the refused request, or a message that says why there is none.
    pub(super) fn find_token(&self, refusal: &Refusal<'_>) -> Result<AdminToken, CommandError> {
        // The user chose both the file and the listener, which may be behind a tunnel and unable to prove its address.
        if let Some(path) = &self.file {
            let token = File::open(path).and_then(AdminToken::read);
            return token.map_err(|cause| describe_read_error(path, &cause).into());
        }
        let configured = self.data_dir.as_ref().map(|dir| dir.join(FILE_NAME));
        let named = refusal
            .body
            .as_ref()
            .map(|body| Path::new(&body.token_file));
        let named = named.filter(|path| path.is_absolute() && path.ends_with(FILE_NAME));
        let mut failure = None;
        for path in named.into_iter().chain(configured.as_deref()) {
            let reason = match AdminToken::read_regular_file(path) {
                Ok(token) if refusal.proves_server_knows_token(&token) => return Ok(token),
                Ok(_) => format!(
                    "the server did not prove that it uses the admin token {}, so the token was not sent. If \
                     the file has changed, restart the node. Through a tunnel or a proxy, use --token-file",
                    path.display()
                ),
                Err(cause) if cause.kind() == ErrorKind::PermissionDenied => {
                    describe_read_error(path, &cause)
                }
                Err(cause) => {
                    let advice = "Run this command on the node's machine, or use --token-file";
                    format!("{}. {advice}", describe_read_error(path, &cause))
                }
            };
            failure.get_or_insert(reason);
        }
        let missing = || "the server requires a token; use --token-file".to_owned();
        Err(failure.unwrap_or_else(missing).into())
    }
}

impl Refusal<'_> {
    fn proves_server_knows_token(&self, token: &AdminToken) -> bool {
        let Some(body) = &self.body else {
            return false;
        };
        body.listen.parse::<SocketAddr>().is_ok_and(|listen| {
            connection_reaches_listener(self.local, self.peer, listen)
                && body.proof == Some(token.proof(self.challenge.as_bytes(), listen))
        })
    }
}

/// Returns true if a connection from `local` to `peer` ends at the socket that is bound to `listen`.
fn connection_reaches_listener(local: SocketAddr, peer: SocketAddr, listen: SocketAddr) -> bool {
    let is_this_machine = peer.ip().is_loopback() || peer.ip() == local.ip();
    // `[::]` also accepts IPv4 connections, but `0.0.0.0` leaves the IPv6 port to other processes.
    let is_wildcard = listen.ip().is_unspecified() && (listen.is_ipv6() || peer.is_ipv4());
    peer.port() == listen.port() && (peer.ip() == listen.ip() || is_wildcard && is_this_machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_must_reach_claimed_listen_address() {
        for (local, peer, listen, expected) in [
            ("127.0.0.1:9", "127.0.0.1:1", "127.0.0.1:1", true),
            ("127.0.0.1:9", "127.0.0.1:2", "127.0.0.1:1", false),
            ("127.0.0.1:9", "127.0.0.2:1", "127.0.0.1:1", false),
            ("127.0.0.1:9", "127.0.0.1:1", "0.0.0.0:1", true),
            ("127.0.0.1:9", "127.0.0.1:1", "[::]:1", true),
            ("[::1]:9", "[::1]:1", "0.0.0.0:1", false),
            ("192.0.2.1:9", "192.0.2.1:1", "0.0.0.0:1", true),
            ("192.0.2.1:9", "192.0.2.2:1", "0.0.0.0:1", false),
        ] {
            let [local, peer, listen] =
                [local, peer, listen].map(|text| text.parse::<SocketAddr>().unwrap());
            assert_eq!(
                connection_reaches_listener(local, peer, listen),
                expected,
                "{peer} {listen}"
            );
        }
    }
}

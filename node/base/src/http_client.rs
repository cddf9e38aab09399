//! The settings that all of Glimpse's HTTP clients share, and helpers for their responses and errors.

use std::{error::Error, iter::successors};

use reqwest::{ClientBuilder, Response, redirect::Policy};
use rustls::ClientConfig;

use crate::tls::describe_error;

/// Which proxies a client uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proxies {
    /// Only those that the caller adds to the builder.
    Explicit,
    /// Those that the variables `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy` select.
    FromEnvironment,
}

/// Starts building an HTTP client. The caller adds its own timeouts. TCP keepalive closes an idle connection to a
/// server that has vanished.
///
/// The client follows no redirect, because that could send credentials to another server or bypass a URI filter.
pub fn builder(tls: ClientConfig, proxies: Proxies) -> ClientBuilder {
    let builder = reqwest::Client::builder()
        .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        // Linux applies this timeout also to a live server that does not read yet. reqwest's default of 30 s would
        // therefore cut every longer timeout of the caller short.
        .tcp_user_timeout(None)
        .tls_backend_preconfigured(tls);
    match proxies {
        Proxies::Explicit => builder.no_proxy(),
        Proxies::FromEnvironment => builder,
    }
}

/// Reads the body of a response into memory. Returns `None` if it is larger than `limit` bytes.
pub async fn read_body(response: &mut Response, limit: usize) -> reqwest::Result<Option<Vec<u8>>> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await? {
        if body.len() + piece.len() > limit {
            return Ok(None);
        }
        body.extend_from_slice(&piece);
    }
    Ok(Some(body))
}

/// Formats a request error and its causes. Omits the URL, which may contain secrets.
pub fn format_request_error(error: reqwest::Error) -> String {
    format_causes(&error.without_url())
}

/// Formats an error and its chain of causes on one line, with TLS errors in plain words.
pub fn format_causes(error: &dyn Error) -> String {
    causes(error).fold(describe_error(error), |text, cause| {
        format!("{text}: {}", describe_error(cause))
    })
}

/// Returns the causes of an error, from the outermost to the innermost.
pub fn causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(error.source(), |&cause| cause.source())
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        net::SocketAddr,
        os::fd::{AsRawFd as _, OwnedFd},
    };

    use rustix::{
        net::{getpeername, sockopt},
        process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open},
    };
    use tokio::net::TcpListener;

    use super::*;
    use crate::tls::{Trust, client_config};

    /// Returns a duplicate of this process's connection to `server`. reqwest gives no access to its sockets.
    fn find_connection_to(server: SocketAddr, process: &OwnedFd) -> Option<OwnedFd> {
        fs::read_dir("/proc/self/fd").unwrap().find_map(|entry| {
            let entry = entry.ok()?;
            // A duplicate of another test's file would keep that file locked.
            let target = fs::read_link(entry.path()).ok()?;
            if !target.to_str()?.starts_with("socket:") {
                return None;
            }
            let number = entry.file_name().to_str()?.parse().ok()?;
            let socket = pidfd_getfd(process, number, PidfdGetfdFlags::empty()).ok()?;
            let peer = SocketAddr::try_from(getpeername(&socket).ok()??).ok()?;
            (peer == server).then_some(socket)
        })
    }

    #[tokio::test]
    async fn kernel_sets_no_limit_for_a_server_that_does_not_read() {
        let process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
        if pidfd_getfd(&process, process.as_raw_fd(), PidfdGetfdFlags::empty()).is_err() {
            println!("skipped, because this container forbids pidfd_getfd");
            return;
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tls = client_config(Trust::Nothing, None).unwrap();
        let client = builder(tls, Proxies::Explicit).build().unwrap();
        let _request = tokio::spawn(client.get(format!("http://{address}")).send());
        let _connection = listener.accept().await.unwrap();

        let socket = find_connection_to(address, &process).unwrap();
        assert_eq!(sockopt::tcp_user_timeout(&socket).unwrap(), 0);
        assert!(sockopt::socket_keepalive(&socket).unwrap());
    }
}

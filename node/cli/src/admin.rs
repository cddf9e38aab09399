//! Selects the admin listener of a running node or edge, and sends requests to it.

mod token;

use std::{
    fmt,
    io::{self, ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use glimpse_base::data_dir::admin_token::CHALLENGE_HEADER;
use glimpse_config::{Config, ConfigError};
use reqwest::Url;
use serde_json::Value;

use self::token::{Refusal, TokenSource};
use crate::{
    arguments::{ConfigFile, OutputFormat},
    output::{CommandError, Output},
    packaged::{EDGE_FILE, NODE_FILE, admin_is_listening, find_usable_config},
    reports,
    status::StatusOutline,
};

/// The timeout for each step of an admin request: connecting, writing and, by default, reading.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for probing whether `--endpoint` is an admin listener. The probe only improves an error message.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The `registry.timeout` that is assumed for a node whose configuration is not available.
const ASSUMED_REGISTRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// The options of the commands that use the admin listener.
#[derive(Debug, Args)]
pub struct AdminOptions {
    #[command(flatten)]
    config: ConfigFile,
    /// URL of the admin listener [default: `admin.listen` of the configuration]
    #[arg(long, value_name = "URL", global = true)]
    endpoint: Option<String>,
    /// File with the admin token [default: `ADMIN_TOKEN` in the data directory]
    #[arg(long, value_name = "FILE", global = true)]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    output: OutputFormat,
}

impl AdminOptions {
    /// Returns the selected output format.
    pub fn output(&self) -> Output {
        self.output.output
    }

    /// Returns true if the command line names a node or an edge. `GLIMPSE_CONFIG` does not count.
    pub fn names_listener(&self) -> bool {
        self.endpoint.is_some() || self.config.config.is_some()
    }

    /// Returns the `--config` argument.
    pub fn config(&self) -> &ConfigFile {
        &self.config
    }

    /// Returns the listener that `--endpoint` or else the configuration names.
    pub(crate) fn listener(&self) -> Result<AdminListener, CommandError> {
        self.select_listener(
            ConfigFile::load,
            &[NODE_FILE, EDGE_FILE],
            admin_is_listening,
        )
    }

    /// Returns the admin listener of an edge. Without `--endpoint` or `--config`, it is taken from the configuration
    /// file that `glimpse edge up` wrote.
    pub(crate) fn edge_listener(&self) -> Result<AdminListener, CommandError> {
        self.select_listener(ConfigFile::load_edge, &[EDGE_FILE], edge_is_running)
    }

    fn select_listener(
        &self,
        load: fn(&ConfigFile) -> Result<Config, ConfigError>,
        packaged: &[&str],
        is_running: fn(&Config) -> bool,
    ) -> Result<AdminListener, CommandError> {
        let config = load(&self.config);
        let mut listener = match &self.endpoint {
            Some(endpoint) => {
                let mut listener = AdminListener::from_url(endpoint)?;
                // The configuration is optional here: it only adds a place to look for the token.
                listener.token.data_dir = config.ok().map(|config| config.node.data_dir);
                listener
            }
            None => AdminListener::from_config(&find_usable_config(config?, packaged, is_running)),
        };
        listener.token.file.clone_from(&self.token_file);
        Ok(listener)
    }
}

fn edge_is_running(config: &Config) -> bool {
    let response =
        AdminListener::from_config(config).call_node_or_edge("GET /status", ADMIN_TIMEOUT);
    response.is_ok_and(|(_, status)| {
        reports::parse::<StatusOutline>(&status).is_ok_and(|status| status.is_edge())
    })
}

/// The admin listener of a node or an edge.
pub struct AdminListener {
    /// The listener's address, or `None` if `admin.listen` is empty.
    pub(crate) address: Option<SocketAddr>,
    /// The name of the listener in error messages.
    name: String,
    pub(crate) is_edge: bool,
    /// How long the node may wait for its registry before it responds.
    pub(crate) registry_timeout: Duration,
    token: TokenSource,
}

impl AdminListener {
    /// Returns the listener of the node that `config` configures.
    pub fn from_config(config: &Config) -> Self {
        let listen = &config.admin.listen;
        Self {
            address: listen.parse().ok(),
            name: format!("{listen} (admin.listen)"),
            is_edge: config.edge.is_on(),
            registry_timeout: config.registry.timeout,
            token: TokenSource {
                file: None,
                data_dir: Some(config.node.data_dir.clone()),
            },
        }
    }

    /// Returns the listener at a URL. Reads its status first, so that no command is sent to another kind of server.
    fn from_url(endpoint: &str) -> Result<Self, CommandError> {
        // The error omits the URL, which may contain credentials.
        let url = parse_listener_url(endpoint).ok_or_else(|| {
            let message = "--endpoint must be the URL of an admin listener, such as http://127.0.0.1:9295: \
                           plain HTTP, without a path or credentials";
            CommandError::Usage(message.to_owned())
        })?;
        let name = url.origin().ascii_serialization();
        let _notice = crate::progress::WaitNotice::start(format!("a response from {name}"));
        let (address, stream) = connect_to_first_address(&url, ADMIN_TIMEOUT)
            .map_err(|cause| no_response_message(&name, &cause))?;
        match send_admin_request(stream, "GET /status", "", ADMIN_TIMEOUT)
            .and_then(parse_json_response_body)
            .map(|(code, status)| (code, reports::parse::<StatusOutline>(&status)))
        {
            Ok((200, Ok(status))) => Ok(Self {
                address: Some(address),
                name,
                is_edge: status.is_edge(),
                registry_timeout: ASSUMED_REGISTRY_TIMEOUT,
                token: TokenSource::default(),
            }),
            Err(cause) if matches!(cause.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => {
                Err(no_response_message(&name, &cause).into())
            }
            Ok(_) | Err(_) => Err(CommandError::Usage(format!(
                "{name} did not respond like an admin listener. This command needs the address in admin.listen \
                 (port 9295 by default), not the Image API."
            ))),
        }
    }

    /// Sends a request that only a node can answer. Fails without sending if the listener belongs to an edge.
    pub fn call(&self, request: &str, timeout: Duration) -> Result<(u16, Value), String> {
        if self.is_edge {
            let message =
                "this is an edge, which has no registry and no workers; see `glimpse edge --help`";
            return Err(message.to_owned());
        }
        let response = self.call_node_or_edge(request, timeout);
        response.map_err(|error| error.to_string())
    }

    /// Sends one request (method and path) to the listener, and returns the status code and the JSON body. Repeats
    /// the request with the admin token if the listener asks for it. Fails without sending if the listener is disabled.
    pub(crate) fn call_node_or_edge(
        &self,
        request: &str,
        timeout: Duration,
    ) -> Result<(u16, Value), CommandError> {
        let disabled = "admin.listen is empty, but this command needs the node's admin listener";
        let address = self.address.ok_or(disabled)?;
        let attempt = |header: String| -> io::Result<_> {
            let stream = TcpStream::connect_timeout(&address, ADMIN_TIMEOUT)?;
            let (local, peer) = (stream.local_addr()?, stream.peer_addr()?);
            let (status, body) = send_admin_request(stream, request, &header, timeout)
                .and_then(parse_json_response_body)?;
            Ok((status, body, local, peer))
        };
        let failed = |cause: io::Error| no_response_message(&self.name, &cause);
        let challenge = format!("{:032x}", rand::random::<u128>());
        let (status, body, local, peer) =
            attempt(format!("{CHALLENGE_HEADER}: {challenge}\r\n")).map_err(failed)?;
        if status != 401 {
            return Ok((status, body));
        }
        let token = self.token.find_token(&Refusal {
            challenge: &challenge,
            body: reports::parse(&body).ok(),
            local,
            peer,
        })?;
        match attempt(format!("Authorization: Bearer {}\r\n", token.expose())).map_err(failed)? {
            (401, ..) => Err(format!("{self} rejected the admin token").into()),
            (status, body, ..) => Ok((status, body)),
        }
    }
}

impl fmt::Display for AdminListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

fn no_response_message(name: &str, cause: &io::Error) -> String {
    // A socket reports the end of its read timeout as "Resource temporarily unavailable".
    let cause = if cause.kind() == ErrorKind::WouldBlock {
        "timed out".to_owned()
    } else {
        cause.to_string()
    };
    format!("no response from {name}: {cause}. Check that the node is running at this address.")
}

/// Parses `endpoint`, or returns `None` if an admin listener cannot have such a URL.
fn parse_listener_url(endpoint: &str) -> Option<Url> {
    Url::parse(endpoint).ok().filter(|url| {
        let is_bare = url.username().is_empty() && url.password().is_none();
        url.scheme() == "http" && is_bare && url.path() == "/" && url.query().is_none()
    })
}

/// Returns true if `endpoint`, which the user gave as an Image API URL, is really an admin listener.
pub(crate) fn is_admin_listener(endpoint: &str) -> bool {
    let base = endpoint.trim_end_matches('/').trim_end_matches("/v2");
    parse_listener_url(base).is_some_and(|url| {
        connect_to_first_address(&url, PROBE_TIMEOUT)
            .and_then(|(_, stream)| send_admin_request(stream, "GET /live", "", PROBE_TIMEOUT))
            .is_ok_and(|(status, body)| status == 200 && body == "alive\n")
    })
}

/// Connects to the first address of the URL's host that accepts the connection.
fn connect_to_first_address(url: &Url, timeout: Duration) -> io::Result<(SocketAddr, TcpStream)> {
    let mut last_error = io::Error::other("the host has no address");
    for address in url.socket_addrs(|| None)? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => return Ok((address, stream)),
            Err(cause) => last_error = cause,
        }
    }
    Err(last_error)
}

/// Sends one request (method and path) without a token, and returns the status code and the JSON body. `timeout` is
/// the read timeout.
pub fn exchange(address: SocketAddr, request: &str, timeout: Duration) -> io::Result<(u16, Value)> {
    let stream = TcpStream::connect_timeout(&address, ADMIN_TIMEOUT)?;
    send_admin_request(stream, request, "", timeout).and_then(parse_json_response_body)
}

/// Sends one request, and returns the status code and the body. Each line of `headers` ends with CRLF.
///
/// It uses HTTP/1.0, where the response ends with the connection, so no HTTP client library is needed.
fn send_admin_request(
    mut stream: TcpStream,
    request: &str,
    headers: &str,
    timeout: Duration,
) -> io::Result<(u16, String)> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(ADMIN_TIMEOUT))?;
    stream.write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n").as_bytes())?;
    let mut response = String::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let first = head.lines().next().unwrap_or_default();
    let status = first.split(' ').nth(1).and_then(|text| text.parse().ok());
    let status =
        status.ok_or_else(|| io::Error::other(format!("invalid status line {first:?}")))?;
    Ok((status, body.to_owned()))
}

fn parse_json_response_body((status, body): (u16, String)) -> io::Result<(u16, Value)> {
    let value = serde_json::from_str(if body.is_empty() { "null" } else { &body });
    Ok((status, value.map_err(io::Error::other)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_client_refuses_node_commands_for_edge() {
        let edge = AdminListener {
            address: None,
            name: String::new(),
            is_edge: true,
            registry_timeout: Duration::ZERO,
            token: TokenSource::default(),
        };
        let request = "GET /workers/status";
        let error = edge.call(request, ADMIN_TIMEOUT).unwrap_err();
        assert!(error.starts_with("this is an edge"), "{error}");
        let error = edge.call_node_or_edge(request, ADMIN_TIMEOUT).unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("admin.listen is empty"), "{error}");
    }
}

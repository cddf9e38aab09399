//! `glimpse status` and `glimpse edge status`: query the admin listener of a running node.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use glimpse_config::{Config, ConfigError};
use serde_json::{Value, json};

use crate::{
    edge::status as edge_status,
    output::{CommandError, CommandResult, Output, print_json, table},
};

/// The timeout for each step of an admin request: connecting, writing and, by default, reading.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// Runs `glimpse status`.
pub fn run(loaded: Result<Config, ConfigError>, output: Output) -> CommandResult {
    show(loaded, output, fetch_status)
}

/// Runs `glimpse edge status`.
pub fn run_for_edge(loaded: Result<Config, ConfigError>, output: Output) -> CommandResult {
    show(loaded, output, |config| {
        let status = fetch_status(config)?;
        match edge_status::is_edge_status(&status) {
            true => Ok(status),
            false => Err(format!("the node at {} is no edge", config.admin.listen)),
        }
    })
}

/// Fetches a status with the given function and prints it. The exit code is 1 if the node is not ready.
fn show(
    loaded: Result<Config, ConfigError>,
    output: Output,
    fetch: impl Fn(&Config) -> Result<Value, String>,
) -> CommandResult {
    let loaded = loaded.map_err(CommandError::from);
    let status = match loaded.and_then(|config| fetch(&config).map_err(CommandError::Failed)) {
        Ok(status) => status,
        Err(error) if output == Output::Json => {
            let report = json!({"ready": false, "error": error.to_string()});
            return Ok(print_json(&report, error.code()));
        }
        Err(error) => return Err(error),
    };
    let text = || match edge_status::is_edge_status(&status) {
        true => edge_status::table(&status),
        false => table(&status),
    };
    Ok(output.print(&status, u8::from(status["ready"] != true), text))
}

/// Fetches the node's status and adds a `ready` field to it.
fn fetch_status(config: &Config) -> Result<Value, String> {
    let mut status = match call(config, "GET /status", ADMIN_TIMEOUT)? {
        (200, status) => status,
        (other, _) => return Err(format!("{} answered {other}", config.admin.listen)),
    };
    let ready = status["not_ready"].as_array().is_some_and(Vec::is_empty);
    if let Some(fields) = status.as_object_mut() {
        fields.insert("ready".to_owned(), ready.into());
    }
    edge_status::add_hit_ratio(&mut status);
    Ok(status)
}

/// Sends a request to the configured admin listener, using [`exchange`].
pub fn call(config: &Config, request: &str, timeout: Duration) -> Result<(u16, Value), String> {
    let is_for_edge = request.contains("/status") || request.contains("/boot-sets");
    if config.edge.is_on() && !is_for_edge {
        let message =
            "this is an edge, which has no registry and no workers; see `glimpse edge --help`";
        return Err(message.to_owned());
    }
    let listen = &config.admin.listen;
    let address = listen
        .parse()
        .map_err(|_| "admin.listen is empty: there is nobody to ask")?;
    exchange(address, request, timeout)
        .map_err(|cause| format!("no answer from {listen} (admin.listen): {cause}"))
}

/// Sends one request (method and path), and returns the status code and the JSON body. `timeout` is the read timeout.
///
/// It uses HTTP/1.0, where the response ends with the connection, so no HTTP client library is needed.
pub fn exchange(address: SocketAddr, request: &str, timeout: Duration) -> io::Result<(u16, Value)> {
    let mut stream = TcpStream::connect_timeout(&address, ADMIN_TIMEOUT)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(ADMIN_TIMEOUT))?;
    stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let first = head.lines().next().unwrap_or_default();
    let status = first.split(' ').nth(1).and_then(|text| text.parse().ok());
    let status = status.ok_or_else(|| io::Error::other(format!("it answered {first:?}")))?;
    let value = serde_json::from_str(if body.is_empty() { "null" } else { body });
    Ok((status, value.map_err(io::Error::other)?))
}

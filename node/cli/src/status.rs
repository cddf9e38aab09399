//! `glimpse status` and `glimpse edge status`: query the admin listener of a running node.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    process::ExitCode,
    time::Duration,
};

use glimpse_config::{Config, ConfigError};
use serde_json::{Value, json};

use crate::{
    arguments::EXIT_USAGE,
    edge::status as edge_status,
    output::{Output, fail, print, print_json, table},
};

/// The timeout for each step of an admin request: connecting, writing and, by default, reading.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// Runs `glimpse status`.
pub fn run(loaded: Result<Config, ConfigError>, output: Output) -> ExitCode {
    show(loaded, output, fetch_status)
}

/// Runs `glimpse edge status`.
pub fn run_for_edge(loaded: Result<Config, ConfigError>, output: Output) -> ExitCode {
    show(loaded, output, |config| {
        let status = fetch_status(config)?;
        match edge_status::is_edge_status(&status) {
            true => Ok(status),
            false => Err(format!("the node at {} is no edge", config.admin.listen)),
        }
    })
}

/// Fetches a status with the given function and prints it. The exit code is 1 if the node is not ready.
pub(crate) fn show(
    loaded: Result<Config, ConfigError>,
    output: Output,
    look: impl Fn(&Config) -> Result<Value, String>,
) -> ExitCode {
    let status = match loaded {
        Ok(config) => look(&config).map_err(|cause| (1, cause)),
        Err(error) => Err((EXIT_USAGE, error.to_string())),
    };
    match (status, output) {
        (Ok(status), _) => {
            let code = if is_ready(&status) { 0 } else { 1 };
            match output {
                Output::Json => print_json(&status, code),
                Output::Table if edge_status::is_edge_status(&status) => {
                    print(edge_status::table(&status).as_bytes(), code)
                }
                Output::Table => print(table(&status).as_bytes(), code),
            }
        }
        (Err((code, cause)), Output::Json) => {
            print_json(&json!({"ready": false, "error": cause}), code)
        }
        (Err((code, cause)), Output::Table) => fail(code, &cause),
    }
}

/// Fetches the node's status and adds a `ready` field to it.
pub(crate) fn fetch_status(config: &Config) -> Result<Value, String> {
    let mut status = match call(config, "GET /status", ADMIN_TIMEOUT)? {
        (200, status) => status,
        (other, _) => return Err(format!("{} answered {other}", config.admin.listen)),
    };
    let ready = status
        .get("not_ready")
        .and_then(Value::as_array)
        .is_some_and(Vec::is_empty);
    if let Some(fields) = status.as_object_mut() {
        fields.insert("ready".to_owned(), ready.into());
    }
    edge_status::add_hit_ratio(&mut status);
    Ok(status)
}

fn is_ready(status: &Value) -> bool {
    status.get("ready") == Some(&Value::Bool(true))
}

/// Sends a request to the configured admin listener, using [`exchange`].
pub fn call(config: &Config, request: &str, patience: Duration) -> Result<(u16, Value), String> {
    if config.edge.is_on()
        && !["/status", "/boot-sets"]
            .iter()
            .any(|path| request.contains(path))
    {
        return Err(
            "this is an edge, which has no registry and no workers; see `glimpse edge --help`"
                .to_owned(),
        );
    }
    let listen = &config.admin.listen;
    let address = listen
        .parse()
        .map_err(|_| "admin.listen is empty: there is nobody to ask")?;
    exchange(address, request, patience)
        .map_err(|cause| format!("no answer from {listen} (admin.listen): {cause}"))
}

/// Sends one request (method and path), and returns the status code and the JSON body. `patience` is the read timeout.
///
/// It uses HTTP/1.0, where the response ends with the connection, so no HTTP client library is needed.
pub fn exchange(
    address: SocketAddr,
    request: &str,
    patience: Duration,
) -> io::Result<(u16, Value)> {
    let mut stream = TcpStream::connect_timeout(&address, ADMIN_TIMEOUT)?;
    stream.set_read_timeout(Some(patience))?;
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

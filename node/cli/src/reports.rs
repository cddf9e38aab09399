//! The reports of nodes and edges, as the commands read them.

use glimpse_protocol::reports::error;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::output::{CommandResult, Output, print, print_json};

/// Reads a report. Callers keep `json` for `-o json`, which must also show the fields of later versions.
pub(crate) fn parse<T: DeserializeOwned>(json: &Value) -> Result<T, String> {
    T::deserialize(json).map_err(|cause| format!("cannot read the server's report: {cause}"))
}

/// Returns the message in an error response, if it has one.
pub(crate) fn error_message(body: &Value) -> Option<String> {
    Some(parse::<error::ErrorBody>(body).ok()?.error)
}

/// Describes an error response by its message, or else by its status.
pub(crate) fn describe_error(status: u16, body: &Value) -> String {
    error_message(body).unwrap_or_else(|| format!("the server returned status {status}"))
}

/// Prints a report: unchanged for `-o json`, and otherwise as the text that `format` builds from it.
pub(crate) fn show<T: DeserializeOwned>(
    json: &Value,
    output: Output,
    format: impl FnOnce(T) -> String,
) -> CommandResult {
    Ok(match output {
        Output::Json => print_json(json, 0),
        Output::Table => print(&format(parse(json)?), 0),
    })
}

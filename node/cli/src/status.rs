//! `glimpse status` and `glimpse edge status`: query the admin listener of a running node.

mod node;

use serde_json::{Value, json};

use crate::{
    admin::{ADMIN_TIMEOUT, AdminListener, AdminOptions},
    edge::status as edge_status,
    output::{CommandError, CommandResult, Output, print_json},
    progress::WaitNotice,
};

/// Runs `glimpse status`.
pub fn run(options: &AdminOptions) -> CommandResult {
    let status = options.listener().and_then(|admin| fetch_status(&admin));
    print_status(status, options.output())
}

/// Runs `glimpse edge status`.
pub fn run_for_edge(options: &AdminOptions) -> CommandResult {
    let status = options.edge_listener().and_then(|admin| {
        let status = fetch_status(&admin)?;
        if edge_status::is_edge_status(&status) {
            Ok(status)
        } else {
            Err(format!("the node at {admin} is not an edge; use `glimpse status`").into())
        }
    });
    print_status(status, options.output())
}

/// Prints a status. The exit code is 1 if the node is not ready.
fn print_status(status: Result<Value, CommandError>, output: Output) -> CommandResult {
    let status = match status {
        Ok(status) => status,
        Err(error) if output == Output::Json => {
            let report = json!({"ready": false, "error": error.to_string()});
            return Ok(print_json(&report, error.code()));
        }
        Err(error) => return Err(error),
    };
    let text = || {
        if edge_status::is_edge_status(&status) {
            edge_status::format_edge_status(&status)
        } else {
            node::format_node_status(&status)
        }
    };
    Ok(output.print(&status, u8::from(status["ready"] != true), text))
}

/// Fetches the node's status and adds a `ready` field to it.
fn fetch_status(admin: &AdminListener) -> Result<Value, CommandError> {
    let _notice = WaitNotice::start(format!("the status from {admin}"));
    let mut status = match admin.call_node_or_edge("GET /status", ADMIN_TIMEOUT)? {
        (200, status) => status,
        (other, _) => return Err(format!("{admin} returned status {other}").into()),
    };
    let ready = status["not_ready"].as_array().is_some_and(Vec::is_empty);
    if let Some(fields) = status.as_object_mut() {
        fields.insert("ready".to_owned(), ready.into());
    }
    edge_status::add_hit_ratio(&mut status);
    Ok(status)
}

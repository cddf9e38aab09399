//! `glimpse reload`: makes a running node or edge reload its configuration. It uses the admin listener, which, unlike a
//! signal, can report which keys were applied.

use std::process::ExitCode;

use glimpse_auth::reload::Reloaded;
use serde_json::{Value, json};

use crate::{
    admin::{ADMIN_TIMEOUT, AdminListener, AdminOptions},
    arguments::EXIT_USAGE,
    output::{Output, fail, print, print_json},
    progress::WaitNotice,
    reports,
};

/// Runs `glimpse reload`.
pub fn run(options: &AdminOptions) -> ExitCode {
    let (code, response) = match options.listener() {
        Ok(admin) => request_reload(&admin),
        Err(error) => (error.code(), json!({"error": error.to_string()})),
    };
    match (options.output(), reports::error_message(&response)) {
        (Output::Json, _) => print_json(&response, code),
        (Output::Table, Some(cause)) => fail(code, &cause),
        (Output::Table, None) => match reports::parse::<Reloaded>(&response) {
            Ok(done) => print(&format_changed_keys(&done), code),
            Err(cause) => fail(code.max(1), &cause),
        },
    }
}

/// Requests the reload. Returns the exit code and the node's response, or an object with an `error` field if the
/// request failed.
fn request_reload(admin: &AdminListener) -> (u8, Value) {
    if admin.address.is_none() {
        let error =
            "admin.listen is empty, so this command cannot reach the node; send SIGHUP instead";
        return (1, json!({"error": error}));
    }
    let _notice = WaitNotice::start(format!("{admin} to reload its configuration"));
    match admin.call_node_or_edge("POST /reload", ADMIN_TIMEOUT) {
        Ok((200, response)) => (0, response),
        // The node rejected its configuration. It reads the file itself, which may differ from the one loaded here or
        // have changed since.
        Ok((400, response)) => (EXIT_USAGE, response),
        Ok((_, response)) if reports::error_message(&response).is_some() => (1, response),
        Ok((status, _)) => {
            let error = format!("{admin} returned status {status}");
            (1, json!({"error": error}))
        }
        Err(error) => (1, json!({"error": error.to_string()})),
    }
}

fn format_changed_keys(done: &Reloaded) -> String {
    let applied = done.applied.iter().map(|key| format!("applied  {key}\n"));
    let restart = done
        .restart
        .iter()
        .map(|key| format!("restart  {key}: has changed and needs a restart\n"));
    String::from_iter(applied.chain(restart)) + "reloaded\n"
}

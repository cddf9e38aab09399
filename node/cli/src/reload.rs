//! `glimpse reload`: makes a running node reload its configuration. It uses the admin listener, which, unlike a signal,
//! can report which keys were applied.

use std::process::ExitCode;

use glimpse_config::{Config, ConfigError};
use serde_json::{Value, json};

use crate::{
    arguments::EXIT_USAGE,
    json::items,
    output::{Output, fail, print, print_json},
    status,
};

/// Runs `glimpse reload`.
pub fn run(loaded: Result<Config, ConfigError>, output: Output) -> ExitCode {
    let (code, answer) = match loaded {
        Ok(config) => request_reload(&config),
        Err(error) => (EXIT_USAGE, json!({"error": error.to_string()})),
    };
    match (output, answer.get("error").and_then(Value::as_str)) {
        (Output::Json, _) => print_json(&answer, code),
        (Output::Table, Some(cause)) => fail(code, &cause),
        (Output::Table, None) => print(&table(&answer), code),
    }
}

/// Requests the reload. Returns the exit code and the node's response, or an object with an `error` field if the
/// request failed.
fn request_reload(config: &Config) -> (u8, Value) {
    if config.edge.is_on() {
        let error = "an edge takes changed keys only by a restart";
        return (1, json!({"error": error}));
    }
    let listen = &config.admin.listen;
    let Ok(address) = listen.parse() else {
        let error = "admin.listen is empty: there is nobody to ask (send SIGHUP instead)";
        return (1, json!({"error": error}));
    };
    match status::exchange(address, "POST /reload", status::ADMIN_TIMEOUT) {
        Ok((200, answer)) => (0, answer),
        // The node rejected its configuration. It reads the file itself, which may differ from the one loaded here or
        // have changed since.
        Ok((400, answer)) => (EXIT_USAGE, answer),
        Ok((status, _)) => (1, json!({"error": format!("{listen} answered {status}")})),
        Err(cause) => {
            let error = format!("no answer from {listen} (admin.listen): {cause}");
            (1, json!({"error": error}))
        }
    }
}

fn table(answer: &Value) -> String {
    let keys = |list: &str| items(&answer[list]).filter_map(Value::as_str);
    let applied = keys("applied").map(|key| format!("applied  {key}\n"));
    let restart =
        keys("restart").map(|key| format!("restart  {key}: has changed and needs a restart\n"));
    String::from_iter(applied.chain(restart)) + "reloaded\n"
}

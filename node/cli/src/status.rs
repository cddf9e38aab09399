//! `glimpse status` and `glimpse edge status`: query the admin listener of a running node.

mod node;

use glimpse_protocol::reports::edge::EdgeStatus;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};

use crate::{
    admin::{ADMIN_TIMEOUT, AdminListener, AdminOptions},
    edge::status as edge_status,
    hints,
    output::{CommandError, CommandResult, Output, print, print_json, print_message},
    progress::WaitNotice,
    reports,
};

/// The fields by which a command recognizes the status of a node or an edge of any version.
#[derive(Deserialize)]
pub(crate) struct StatusOutline {
    not_ready: Vec<String>,
    edge: Option<IgnoredAny>,
    hides_images: Option<bool>,
}

impl StatusOutline {
    pub(crate) fn is_edge(&self) -> bool {
        self.edge.is_some()
    }
}

/// Runs `glimpse status`.
pub fn run(options: &AdminOptions) -> CommandResult {
    let status = options.listener().and_then(|admin| fetch_status(&admin));
    print_status(status, options.output())
}

/// Runs `glimpse edge status`.
pub fn run_for_edge(options: &AdminOptions) -> CommandResult {
    let status = options.edge_listener().and_then(|admin| {
        let (outline, json) = fetch_status(&admin)?;
        if outline.is_edge() {
            Ok((outline, json))
        } else {
            Err(format!("the node at {admin} is not an edge; use `glimpse status`").into())
        }
    });
    print_status(status, options.output())
}

/// Prints a status. The exit code is 1 if the node is not ready.
fn print_status(
    status: Result<(StatusOutline, Value), CommandError>,
    output: Output,
) -> CommandResult {
    let (outline, json) = match status {
        Ok(status) => status,
        Err(error) if output == Output::Json => {
            let report = json!({"ready": false, "error": error.to_string()});
            return Ok(print_json(&report, error.code()));
        }
        Err(error) => return Err(error),
    };

    let ready = outline.not_ready.is_empty();
    let code = u8::from(!ready);
    let text = match output {
        Output::Json => return Ok(print_json(&with_derived_fields(json, ready), code)),
        Output::Table if outline.is_edge() => {
            edge_status::format_edge_status(&reports::parse(&json)?)
        }
        Output::Table => node::format_node_status(&reports::parse(&json)?),
    };
    Ok(print(&hints::with_config(&text), code))
}

/// Adds `ready` to a status, and `edge.hit_ratio` to that of an edge. All other fields pass through.
fn with_derived_fields(mut json: Value, ready: bool) -> Value {
    if let Ok(status) = reports::parse::<EdgeStatus>(&json) {
        let ratio = edge_status::hit_ratio(&status.edge);
        merge(&mut json, json!({"edge": {"hit_ratio": ratio}}));
    }
    merge(&mut json, json!({ "ready": ready }));
    json
}

/// Adds the fields of `additions` to `target`, at any depth.
fn merge(target: &mut Value, additions: Value) {
    match (target, additions) {
        (Value::Object(fields), Value::Object(additions)) => {
            for (key, value) in additions {
                merge(fields.entry(key).or_insert(Value::Null), value);
            }
        }
        (target, value) => *target = value,
    }
}

fn fetch_status(admin: &AdminListener) -> Result<(StatusOutline, Value), CommandError> {
    let (outline, json) = request_status(admin, "GET /status")?;
    if outline.hides_images != Some(true) {
        return Ok((outline, json));
    }

    // A user who cannot read the token still gets the rest of the status.
    let complete = request_status(admin, "GET /status/all");
    Ok(complete.unwrap_or_else(|cause| {
        print_message(&format!("only public images are named: {cause}"));
        (outline, json)
    }))
}

fn request_status(
    admin: &AdminListener,
    request: &str,
) -> Result<(StatusOutline, Value), CommandError> {
    let _notice = WaitNotice::start(format!("the status from {admin}"));
    match admin.call_node_or_edge(request, ADMIN_TIMEOUT)? {
        (200, json) => Ok((reports::parse(&json)?, json)),
        (other, _) => Err(format!("{admin} returned status {other}").into()),
    }
}

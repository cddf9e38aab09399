//! `glimpse hold`: lists and ends holds through the admin listener of a running node.

use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{
    admin::{ADMIN_TIMEOUT, AdminOptions},
    json::{items, text},
    output::{CommandError, CommandResult, columns_with_header},
    progress::WaitNotice,
};

/// The arguments of `glimpse hold`.
#[derive(Debug, Args)]
pub struct HoldCommand {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: AdminOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the held images, with their size and the projects that hold them
    #[command(after_help = "Example:\n  glimpse hold list -c glimpse.toml")]
    List,
    /// End all holds on an image at once
    ///
    /// If the image is deleted, its data is removed. Guests whose edges have not completed it then get I/O errors.
    #[command(
        after_help = "Example:\n  glimpse hold end 0b6a3c52-7d1e-4f0a-9c3b-5e8f2a4d6c71 -c glimpse.toml"
    )]
    End {
        /// ID of the image
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        image: String,
    },
}

/// Runs `glimpse hold`.
pub fn run(command: &HoldCommand) -> CommandResult {
    let admin = command.common.listener()?;
    let request = match &command.action {
        Action::List => "GET /holds".to_owned(),
        Action::End { image } => {
            let image = utf8_percent_encode(image, NON_ALPHANUMERIC);
            format!("POST /holds/{image}/end")
        }
    };
    let notice = WaitNotice::start(format!(
        "the node at {admin}; in a cluster, it needs a quorum"
    ));
    let (status, response) = admin.call(&request, ADMIN_TIMEOUT + admin.registry_timeout)?;
    drop(notice);
    let error = text(&response["error"]);
    match status {
        200 => {}
        404 if response["error"].is_null() => {
            return Err("the node runs a version that cannot list or end holds".into());
        }
        400 => return Err(CommandError::Usage(error.to_owned())),
        _ => return Err(error.into()),
    }
    let table = || match command.action {
        Action::List => columns_with_header(
            "IMAGE STATUS SIZE EXPIRES PROJECTS",
            items(&response).map(format_hold_row),
        ),
        Action::End { .. } => String::new(),
    };
    Ok(command.common.output().print(&response, 0, table))
}

fn format_hold_row(hold: &Value) -> Vec<String> {
    vec![
        text(&hold["image"]).to_owned(),
        text(&hold["status"]).to_owned(),
        HumanBytes(hold["size"].as_u64().unwrap_or(0)).to_string(),
        text(&hold["expires_at"]).to_owned(),
        Vec::from_iter(items(&hold["projects"]).map(text)).join(", "),
    ]
}

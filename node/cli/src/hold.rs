//! `glimpse hold`: lists and ends holds through the admin listener of a running node.

use clap::{Args, Subcommand};
use glimpse_protocol::reports::operations::HoldStatus;
use indicatif::HumanBytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{
    admin::{ADMIN_TIMEOUT, AdminOptions},
    output::{CommandError, CommandResult, columns_with_header},
    progress::WaitNotice,
    reports,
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
    let error = reports::describe_error(status, &response);
    match status {
        200 => {}
        400 => return Err(CommandError::Usage(error)),
        _ => return Err(error.into()),
    }

    let output = command.common.output();
    match command.action {
        Action::List => reports::show(&response, output, format_holds),
        Action::End { .. } => Ok(output.print(&response, 0, String::new)),
    }
}

fn format_holds(holds: Vec<HoldStatus>) -> String {
    let mut header = "IMAGE STATUS SIZE EXPIRES PROJECTS".to_owned();
    if holds.iter().any(|hold| hold.project_names.is_some()) {
        header += " PROJECT_NAMES";
    }
    let rows = holds.into_iter().map(|hold| {
        let names = hold.project_names.unwrap_or_default();
        let ids = Vec::from_iter(hold.projects);
        let names = ids
            .iter()
            .map(|id| names.get(id).map_or("-", String::as_str));
        vec![
            hold.image,
            hold.status,
            HumanBytes(hold.size).to_string(),
            hold.expires_at,
            ids.join(", "),
            Vec::from_iter(names).join(", "),
        ]
    });
    columns_with_header(&header, rows)
}

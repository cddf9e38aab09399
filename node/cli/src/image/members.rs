//! The commands that share an image with other projects, and that accept or reject a shared image.

use clap::Args;
use glimpse_client::{Client, Login, escape};
use reqwest::Method;
use serde_json::{Value, json};

use super::find::{find, find_image_by_id_or_name, id, image_api_path};
use crate::{
    client::ServerOptions,
    json::text,
    output::{
        CommandError, CommandResult, Output, columns_with_header, print_message,
        run_and_report_each,
    },
};

#[derive(Debug, Args)]
pub(super) struct ShareArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// Project IDs, not names
    #[arg(required = true, value_name = "PROJECT", value_parser = parse_project)]
    projects: Vec<String>,
}

impl ShareArgs {
    pub(super) async fn share(&self, client: &Client, server: &ServerOptions) -> CommandResult {
        let path = members_path(&find(client, &self.image).await?)?;
        if matches!(
            Login::from_cloud(&server.load_cloud_settings(None)?)?,
            Login::Keystone(_)
        ) {
            self.warn_about_project_names();
        }
        let add = async |project: &str| {
            let body = json!({"member": project});
            client.change(Method::POST, &path, Some(&body)).await
        };
        run_and_report_each(&self.projects, "shared", server.output(), add).await
    }

    /// Only warns, because a Keystone may have IDs that are not UUIDs.
    fn warn_about_project_names(&self) {
        for project in &self.projects {
            if uuid::Uuid::try_parse(project).is_err() {
                print_message(&format!(
                    "warning: {project:?} does not look like a project ID, and a name grants no access; \
                     `openstack project show NAME` prints the ID"
                ));
            }
        }
    }

    pub(super) async fn unshare(&self, client: &Client, output: Output) -> CommandResult {
        let path = members_path(&find(client, &self.image).await?)?;
        let remove = async |project: &str| {
            let member = format!("{path}/{}", escape(project));
            client.change(Method::DELETE, &member, None).await
        };
        run_and_report_each(&self.projects, "unshared", output, remove).await
    }
}

#[derive(Debug, Args)]
pub(super) struct MembershipArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// Project ID of the member [default: the only member that you can see]
    #[arg(long, value_parser = parse_project)]
    project: Option<String>,
}

impl MembershipArgs {
    pub(super) async fn set_status(
        &self,
        client: &Client,
        status: &'static str,
        output: Output,
    ) -> CommandResult {
        // An ordinary list omits the images that are not accepted.
        let scopes = [
            "&visibility=shared&member_status=all",
            "&visibility=shared&member_status=all&os_hidden=true",
        ];
        let path = members_path(&find_image_by_id_or_name(client, &self.image, &scopes).await?)?;
        let project = match &self.project {
            Some(project) => project.clone(),
            None => sole_visible_member(client, &path).await?,
        };
        let body = json!({"status": status});
        let update = async |project: &str| {
            let member = format!("{path}/{}", escape(project));
            client.change(Method::PUT, &member, Some(&body)).await
        };
        run_and_report_each(&[project], status, output, update).await
    }
}

/// Returns the one member that the caller can see. A member sees only its own project.
async fn sole_visible_member(client: &Client, path: &str) -> Result<String, CommandError> {
    match client.list(path, "members", 2).await?.as_slice() {
        [] => Err("the image is not shared with any project".into()),
        [member] => Ok(text(&member["member_id"]).to_owned()),
        _ => Err(CommandError::Usage(
            "the image has several members; choose one with --project".to_owned(),
        )),
    }
}

pub(super) async fn list_image_members(
    client: &Client,
    image: &str,
    output: Output,
) -> CommandResult {
    let path = members_path(&find(client, image).await?)?;
    let members = client.list(&path, "members", usize::MAX).await?;
    let keys = ["member_id", "status", "updated_at"];
    let row = |member: &Value| keys.map(|key| text(&member[key]).to_owned()).to_vec();
    let table = || columns_with_header("PROJECT STATUS UPDATED", members.iter().map(row));
    Ok(output.print(&members, 0, table))
}

fn members_path(image: &Value) -> Result<String, CommandError> {
    if image["visibility"] != "shared" {
        return Err(CommandError::Failed(format!(
            "the image is {}, and only shared images have members; see `glimpse image set {} --visibility shared`",
            text(&image["visibility"]),
            id(image)
        )));
    }
    Ok(format!("{}/members", image_api_path(image)))
}

/// Rejects the values that cannot be a segment of a URL. Removing the member `..` would address the image itself.
fn parse_project(text: &str) -> anyhow::Result<String> {
    anyhow::ensure!(!matches!(text, "" | "." | ".."), "expected a project ID");
    Ok(text.to_owned())
}

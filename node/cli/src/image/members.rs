//! The commands that share an image with other projects, and that accept or reject a shared image.

use clap::Args;
use glimpse_client::{Client, escape};
use glimpse_keystone::project::looks_like_id;
use reqwest::Method;
use serde_json::{Value, json};

use super::{
    find::{announce, find, find_and_announce, find_image_by_id_or_name, id, image_api_path},
    projects::table_with_names,
};
use crate::{
    json::text,
    output::{
        CommandError, CommandResult, Output, print, print_json, print_message, run_and_report_each,
    },
};

#[derive(Debug, Args)]
pub(super) struct ShareArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// Project names or IDs
    #[arg(required = true, value_name = "PROJECT", value_parser = parse_project)]
    projects: Vec<String>,
}

impl ShareArgs {
    pub(super) async fn share(&self, client: &Client, output: Output) -> CommandResult {
        let path = members_path(&find_and_announce(client, &self.image, output).await?)?;
        let add = async |project: &str| -> Result<Value, CommandError> {
            let id = resolve_project(client, project).await?;
            let body = json!({"member": id});
            Ok(client.change(Method::POST, &path, Some(&body)).await?)
        };
        run_and_report_each(&self.projects, "shared", output, add).await
    }

    pub(super) async fn unshare(&self, client: &Client, output: Output) -> CommandResult {
        let path = members_path(&find_and_announce(client, &self.image, output).await?)?;
        let remove = async |project: &str| remove_project(client, &path, project).await;
        run_and_report_each(&self.projects, "unshared", output, remove).await
    }
}

/// Returns the ID of a project, or `project` itself if there is no Keystone that lists projects.
pub(crate) async fn resolve_project(
    client: &Client,
    project: &str,
) -> Result<String, CommandError> {
    if let Some(id) = client.find_project_id(project).await? {
        return Ok(id);
    }
    if client.is_other_project(project).await? {
        print_message(&format!(
            "warning: Keystone lists no projects, so {project:?} is taken as a project ID"
        ));
    }
    Ok(project.to_owned())
}

/// Ends a project's membership, or fails. `path` is that of the image's members.
async fn remove_project(client: &Client, path: &str, project: &str) -> Result<(), CommandError> {
    let members = client.list(path, "members", usize::MAX).await?;
    let mut members = Vec::from_iter(
        members
            .iter()
            .map(|member| text(&member["member_id"]).to_owned()),
    );
    if looks_like_id(project) || !members.iter().any(|member| member == project) {
        return remove_member(client, path, &resolve_project(client, project).await?).await;
    }

    // Another client may have added the name itself as a member. That grants nothing, and the project may also be a
    // member under its ID.
    remove_member(client, path, project).await?;
    members.retain(|member| member != project);
    let cannot_ask = |cause: String| format!("cannot ask Keystone for the project's ID: {cause}");
    let Some(ids) = client.find_projects(project).await.map_err(cannot_ask)? else {
        return Ok(());
    };
    if ids.is_empty() {
        let names = client.project_names().await.map_err(cannot_ask)?;
        members.retain(|member| looks_like_id(member) && !names.contains_key(member));
    } else {
        members.retain(|member| ids.contains(member));
    }

    match (ids.as_slice(), members.as_slice()) {
        (_, []) => Ok(()),
        ([id], _) => remove_member(client, path, id).await,
        _ => Err(format!(
            "removed the member of that name, but the project may still have access under one of these IDs: {}",
            members.join(", ")
        )
        .into()),
    }
}

async fn remove_member(client: &Client, path: &str, member: &str) -> Result<(), CommandError> {
    let path = format!("{path}/{}", escape(member));
    client.change(Method::DELETE, &path, None).await?;
    Ok(())
}

#[derive(Debug, Args)]
pub(super) struct MembershipArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// Project name or ID of the member [default: the only member that you can see]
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
        let image = find_image_by_id_or_name(client, &self.image, &scopes).await?;
        announce(&self.image, &image, output);
        let path = members_path(&image)?;

        let project = match &self.project {
            Some(project) => project.clone(),
            None => sole_visible_member(client, &path).await?,
        };
        let body = json!({"status": status});
        let update = async |project: &str| -> Result<Value, CommandError> {
            let id = resolve_project(client, project).await?;
            let member = format!("{path}/{}", escape(&id));
            Ok(client.change(Method::PUT, &member, Some(&body)).await?)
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
    if output == Output::Json {
        return Ok(print_json(&members, 0));
    }

    let keys = ["member_id", "status", "updated_at"];
    let row = |member: &Value| keys.map(|key| text(&member[key]).to_owned()).to_vec();
    let rows = members.iter().map(row).collect();
    let table = table_with_names(client, "PROJECT STATUS UPDATED", "PROJECT", rows).await;
    Ok(print(&table, 0))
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

//! Decides which projects' images count as versions of an entry.
//!
//! The owner of an image can write all of its tags and properties, even if an admin has made it public. Only the owner
//! itself is beyond a tenant's control, so nothing else about an image can make it count. A project counts if the
//! catalog has been run with its login, or if the catalog file names it.

use glimpse_client::Client;
use serde_json::Value;

use super::{
    file::Entry, history::History, records::delete_image_if_unchanged, versions::candidate_record,
};
use crate::{
    json::text,
    output::{CommandError, print_message},
};

/// Sets the history's `owners` to the projects that count. `images` are those that claim to be versions of the entry
/// `name`, by falling serial number. A rollback has no `entry`, and keeps the projects of the last sync.
pub(super) async fn update_owners(
    client: &Client,
    name: &str,
    entry: Option<&Entry>,
    history: &mut History,
    images: &[Value],
    is_dry_run: bool,
) -> Result<(), CommandError> {
    let earlier = history.owners.clone();
    if let Some(entry) = entry {
        history.owners = &history.logins | &entry.other_projects;
    }

    // The login's project may have versions that were published without a history, or before it recorded logins.
    let mut unknown = Vec::from_iter(images.iter().map(|image| text(&image["owner"])));
    unknown.retain(|owner| !history.owners.contains(*owner));
    let Some(&first_publisher) = unknown.last() else {
        return Ok(());
    };

    if !is_dry_run {
        let project = find_own_project(client, name).await?;
        if unknown.contains(&project.as_str()) {
            history.add_login(&project);
        }
    } else if history.logins.is_empty() {
        // Finding the project needs a write, so a dry run has to assume one.
        let recorded = unknown
            .iter()
            .copied()
            .find(|owner| earlier.contains(*owner));
        let project = recorded.unwrap_or(first_publisher);
        print_message(&format!(
            "dry run: assuming that this login is for project {project}, which has versions of {name}"
        ));
        history.add_login(project);
    }
    Ok(())
}

/// Returns the project for which the client acts. Only a new record shows that for every kind of login.
pub(super) async fn find_own_project(client: &Client, name: &str) -> Result<String, CommandError> {
    let record = candidate_record(name);
    let created = client.create_image(&record).await?;
    // If this fails, a later run deletes the empty candidate.
    drop(delete_image_if_unchanged(client, &created).await);
    Ok(text(&created["owner"]).to_owned())
}

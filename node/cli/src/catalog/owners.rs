//! Decides which projects' images count as versions of an entry.
//!
//! The owner of an image can write all of its tags and properties, even if an admin has made it public. Only the owner
//! itself is beyond a tenant's control. The login's project always counts. Another project counts only if the catalog
//! takes the entry over from it. The history remembers both.

use glimpse_client::Client;
use glimpse_protocol::checksum::Checksum;
use serde_json::Value;

use super::{
    import::image_data_matches_checksum,
    records::delete_image_if_unchanged,
    versions::{CHECKSUM, HAS_HISTORY, PENDING, SETTINGS, Versions, candidate_record},
};
use crate::{
    image::id,
    json::{text, u64_or_zero},
    output::{CommandError, print_message},
};

/// Adds to `versions` those of `images` whose projects count. The images are sorted by falling serial number.
pub(super) async fn add_trusted_images(
    client: &Client,
    versions: &mut Versions,
    mut images: Vec<Value>,
    is_dry_run: bool,
) -> Result<(), CommandError> {
    let has_owners = !versions.history.owners.is_empty();
    add_own_project(client, versions, &images, is_dry_run).await?;
    versions.take_owned(&mut images);

    // The versions tell of earlier runs even if the history was deleted or cannot be stored.
    let is_first_run = !has_owners
        && versions
            .published
            .iter()
            .all(|image| image[HAS_HISTORY].is_null() && image[SETTINGS].is_null());
    if let Some(project) = find_other_publisher(client, versions, &images, is_first_run).await? {
        print_message(&format!(
            "project {project} has published versions of {}; the catalog now manages them",
            versions.name
        ));
        versions.history.owners.insert(project);
    }
    versions.take_owned(&mut images);
    Ok(())
}

/// Adds the login's project to the history if it has versions that were published without one.
async fn add_own_project(
    client: &Client,
    versions: &mut Versions,
    images: &[Value],
    is_dry_run: bool,
) -> Result<(), CommandError> {
    let owners = &mut versions.history.owners;
    let mut unknown = Vec::from_iter(images.iter().map(|image| text(&image["owner"])));
    unknown.retain(|owner| !owners.contains(*owner));
    let Some(&first_publisher) = unknown.last() else {
        return Ok(());
    };

    if !is_dry_run {
        let project = find_own_project(client, &versions.name).await?;
        if unknown.contains(&project.as_str()) {
            owners.insert(project);
        }
    } else if owners.is_empty() {
        // Finding the project needs a write, so a dry run has to assume one.
        owners.insert(first_publisher.to_owned());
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

/// Returns the owner of the entry's listed image, if that project has published it without recording it in the history.
/// Hidden images never bring in a project, because a tenant could plant one unseen.
async fn find_other_publisher(
    client: &Client,
    versions: &Versions,
    foreign: &[Value],
    is_first_run: bool,
) -> Result<Option<String>, CommandError> {
    // Everything depends on the image that users already get by the entry's name. An admin has made it public, and it
    // is in everyone's list, so nobody can plant it unseen.
    let mut listed = versions.published.iter().chain(foreign).filter(|image| {
        image["visibility"] == "public"
            && image["os_hidden"] != true
            && image["name"] == versions.name
    });
    let (Some(listed), None) = (listed.next(), listed.next()) else {
        return Ok(None);
    };

    let owner = text(&listed["owner"]);
    let is_taken_over = !versions.history.owners.contains(owner)
        && may_take_over(versions, is_first_run)
        && has_stated_checksum(client, listed).await?;
    Ok(is_taken_over.then(|| owner.to_owned()))
}

/// Returns whether another project's version may take the entry's place. It never displaces a current version, and
/// never fills the gap that one leaves when it is deleted or withdrawn.
fn may_take_over(versions: &Versions, is_first_run: bool) -> bool {
    if let Some(current) = versions.current() {
        // The rotation away from the other project's version was interrupted.
        return is_first_run && current[PENDING].is_string();
    }
    if is_first_run {
        return true;
    }

    // If the latest build was retired for a version that the history lacks, only an admin can have done that.
    let history = &versions.history;
    let Some(latest) = history.builds().last() else {
        return false;
    };
    let image = versions
        .published
        .iter()
        .find(|image| id(image) == latest.image);
    history.is_stored()
        && !history.is_rolled_back(latest)
        && image.is_some_and(|image| image["visibility"] == "public" && versions.is_retired(image))
}

/// Returns whether an image has the data that it claims to have, so that it cannot pass for upstream's build.
async fn has_stated_checksum(client: &Client, image: &Value) -> Result<bool, CommandError> {
    match Checksum::parse(text(&image[CHECKSUM])) {
        Some(checksum) if u64_or_zero(&image["size"]) > 0 => {
            image_data_matches_checksum(client, image, &checksum).await
        }
        Some(_) | None => Ok(false),
    }
}

//! Remembers who deleted the most recently deleted images, so that every node can tell.
//!
//! The history has a fixed size and needs no cleanup: an image's ID selects one of [`RECORDS`] internal records, which
//! keeps its last few deletions. The access log is the complete account.

use std::sync::Arc;

use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_model::image::Image;
use glimpse_protocol::reports::cache::Deletion;
use glimpse_registry::{Result, View, note::Note};

use super::table::DELETIONS;
use crate::plane::DataPlane;

/// The number of records. It determines their keys, so it never changes.
const RECORDS: u128 = 1024;
const MAX_DELETIONS_PER_RECORD: usize = 4;

fn record_of(image: ImageId) -> Note<Vec<Deletion>> {
    DELETIONS.note(u128::from_be_bytes(image.0) % RECORDS)
}

/// Records that `caller` has deleted `image`. This happens in the background, because a deletion must not wait for its
/// history or fail with it.
pub fn record(plane: &Arc<DataPlane>, image: &Image, caller: &Context) {
    let deletion = Deletion {
        image_id: image.id.to_string(),
        name: image.attributes.name.clone(),
        deleted_at: plane.registry.clock().0 / 1_000_000,
        user_id: caller.user_id.clone(),
        project_id: caller.project_id.clone(),
        node: Some(plane.config.node.name.clone()),
    };
    let (plane, id) = (Arc::clone(plane), image.id);
    glimpse_base::concurrency::spawn(async move {
        let record = record_of(id);
        let update = record.update(&plane.registry, |before| {
            Some(with_newest(
                &deletion,
                before.map(Vec::as_slice).unwrap_or_default(),
            ))
        });
        if let Err(error) = update.await {
            tracing::info!(image.id = %id, %error, "cannot record who deleted an image");
        }
    });
}

/// Returns the deletions that a record keeps once it has `newest`. That replaces an earlier deletion of the same image,
/// which has been restored since.
fn with_newest(newest: &Deletion, before: &[Deletion]) -> Vec<Deletion> {
    let others = before
        .iter()
        .filter(|other| other.image_id != newest.image_id);
    let all = std::iter::once(newest).chain(others);
    all.take(MAX_DELETIONS_PER_RECORD).cloned().collect()
}

/// Returns what is known about the deletion of an image, or `None` if the image exists or is unknown.
pub fn find(view: &View, id: ImageId) -> Result<Option<Deletion>> {
    let deleted_at = match view.image(id)? {
        Some(image) if image.is_deleted() => Some(image.updated_at),
        Some(_) => return Ok(None),
        None => view.deleted_at(id)?,
    };

    let image_id = id.to_string();
    let recorded = record_of(id).get(view)?.unwrap_or_default();
    if let Some(deletion) = recorded
        .into_iter()
        .find(|deletion| deletion.image_id == image_id)
    {
        return Ok(Some(deletion));
    }

    // Glance or an older node has deleted the image, or later deletions have displaced this one.
    Ok(deleted_at.map(|time| Deletion {
        image_id,
        deleted_at: time.0 / 1_000_000,
        ..Deletion::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_the_last_deletion_of_a_few_images() {
        let mut kept = Vec::new();
        for image in ["a", "b", "c", "d", "e", "d"] {
            let deletion = Deletion {
                image_id: image.to_owned(),
                ..Deletion::default()
            };
            kept = with_newest(&deletion, &kept);
        }
        let images = Vec::from_iter(kept.iter().map(|deletion| deletion.image_id.as_str()));
        assert_eq!(images, ["d", "e", "c", "b"]);
    }
}

//! State that the API and the workers share, and keep in the registry's internal records or in a store.

pub mod holds;
pub mod key_deletion;
pub mod removed_locations;
pub mod snapshots;
pub mod stored_boots;

use glimpse_base::ImageId;
use glimpse_registry::{Registry, Result};

use crate::{
    inherited_boots::inheritance_note,
    raw_view::{eligibility::examination_note, revision},
    usage::whole_downloads::Endpoint,
};

/// Removes the records that describe an image's data, if the image no longer has any.
pub async fn forget_image_without_data(registry: &Registry, id: ImageId) -> Result<()> {
    for key in [
        stored_boots::boots_note(id).key(),
        inheritance_note(id).key(),
        examination_note(id).key(),
        revision::last_use_note(id).key(),
        Endpoint::Raw.note(id).key(),
        Endpoint::Ordinary.note(id).key(),
    ] {
        if registry.has_note(key)?
            && (registry.image_local(id)?).is_none_or(|image| image.locations.is_empty())
        {
            registry.put_note(key, None).await?;
        }
    }
    Ok(())
}

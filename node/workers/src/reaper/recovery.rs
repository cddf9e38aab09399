//! Tells an operator how to recover an object that is stored under an image's ID, but that its record does not refer
//! to. The commands depend on the state of that image, because only a `queued` image accepts data.

use glimpse_base::ImageId;
use glimpse_model::{image::Image, import::STAGING, status::Status};
use glimpse_registry::View;

/// An object that no record refers to.
pub(super) struct UnusedObject<'a> {
    pub(super) image: ImageId,
    pub(super) store: &'a str,
    pub(super) url: &'a str,
    /// Whether the object has the key that an upload to its image needs.
    pub(super) blocks_uploads: bool,
}

impl UnusedObject<'_> {
    /// Returns the steps that make the object the data of its image, or of a new image if that one accepts none.
    pub(super) fn recovery_steps(&self, view: &View) -> String {
        // A new image is also the right advice if the record cannot be read.
        let image = view.image(self.image).ok().flatten();
        let upload = match image.as_deref() {
            Some(image) if image.status == Status::Queued || is_staged(image) => {
                self.upload_to_own_image(image)
            }
            image => upload_to_new_image(image),
        };
        format!("`glimpse store get {} FILE`, then {upload}", self.url)
    }

    fn upload_to_own_image(&self, image: &Image) -> String {
        let id = image.id;
        let mut steps = Vec::new();
        if self.blocks_uploads {
            steps.push("move the object out of the store on each node that lists it".to_owned());
        }

        let attributes = &image.attributes;
        let mut formats = String::new();
        if attributes.disk_format.is_none() {
            formats += " --disk-format FORMAT";
        }
        if attributes.container_format.is_none() {
            formats += " --container-format bare";
        }
        if !formats.is_empty() {
            steps.push(format!("`glimpse image set {id}{formats}`"));
        }

        // The default store may have another such object, which would refuse the upload.
        let mut upload = format!("glimpse image upload FILE --image {id}");
        if self.store != STAGING {
            upload += &format!(" --store {}", self.store);
        }
        steps.push(if is_staged(image) {
            // Only an import ends the state `uploading`. One that fails returns the image to `queued`.
            format!(
                "`glimpse image import {id} --wait`. If that fails because the staged data is gone, run `{upload}`"
            )
        } else {
            format!("`{upload}`")
        });
        steps.join(", then ")
    }
}

fn upload_to_new_image(image: Option<&Image>) -> String {
    let attributes = image.map(|image| &image.attributes);
    let disk = attributes.and_then(|attributes| attributes.disk_format.as_deref());
    let container = attributes.and_then(|attributes| attributes.container_format.as_deref());
    let state = image.map_or("gone", |image| image.status.as_str());
    format!(
        "`glimpse image upload FILE --disk-format {} --container-format {}`. That creates a new image, because the \
         old one is {state}",
        disk.unwrap_or("FORMAT"),
        container.unwrap_or("bare")
    )
}

/// Returns true if the record says that a node has staged the image's data, and no import has begun.
fn is_staged(image: &Image) -> bool {
    let import = image.import.as_deref();
    image.status == Status::Uploading && import.is_some_and(|import| import.staged.is_some())
}

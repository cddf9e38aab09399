//! Holds the tokens of users whose encryption keys await deletion. The tokens are never written to disk.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_registry::image::ImageId;
use http::HeaderValue;
use parking_lot::Mutex;

/// A caller's token. The caller's request holds a second reference while it is running.
pub type Token = Arc<Option<HeaderValue>>;

/// The callers' tokens for the pending key deletions of this process.
#[derive(Debug, Default)]
pub struct DeletionTokens {
    /// The token of the caller that deleted each image.
    pub by_image: Mutex<BTreeMap<ImageId, Token>>,
    /// Held while a key deletion is recorded, so that concurrent deletes cannot all pass the capacity check.
    pub record_lock: tokio::sync::Mutex<()>,
}

impl DeletionTokens {
    /// Returns the token that is held for an image, if there is one.
    pub fn get(&self, image: ImageId) -> Option<HeaderValue> {
        self.by_image.lock().get(&image)?.as_ref().clone()
    }

    /// Returns true if the request that supplied the image's token is still running.
    pub fn is_in_use(&self, image: ImageId) -> bool {
        let tokens = self.by_image.lock();
        let token = tokens.get(&image);
        token.is_some_and(|token| Arc::strong_count(token) > 1)
    }

    /// Keeps only the tokens of the images for which `is_owed` returns true.
    pub fn retain(&self, is_owed: impl Fn(ImageId) -> bool) {
        self.by_image.lock().retain(|image, _| is_owed(*image));
    }
}

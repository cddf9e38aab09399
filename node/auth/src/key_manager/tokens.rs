//! Holds the tokens of users who deleted an image whose encryption key awaits deletion.
//! The tokens are never written to disk.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_base::ImageId;
use http::HeaderValue;
use parking_lot::Mutex;

/// The Keystone token of a user who deleted an image. The DELETE request holds a second `Arc` while it is running.
pub type Token = Arc<Option<HeaderValue>>;

/// The users' Keystone tokens that this node needs to delete the encryption keys of deleted images.
#[derive(Debug, Default)]
pub struct DeletionTokens {
    /// The token of the caller that deleted each image.
    pub by_image: Mutex<BTreeMap<ImageId, Token>>,
    /// Held while a pending key deletion is recorded, so that concurrent requests cannot together exceed the limit on
    /// pending deletions.
    pub record_lock: tokio::sync::Mutex<()>,
}

impl DeletionTokens {
    /// Returns the token of the user who deleted the image, if this node holds it.
    pub fn get(&self, image: ImageId) -> Option<HeaderValue> {
        self.by_image.lock().get(&image)?.as_ref().clone()
    }

    /// Returns true if the request that deletes the image, and that supplied the token, is still running.
    pub fn is_in_use(&self, image: ImageId) -> bool {
        let tokens = self.by_image.lock();
        let token = tokens.get(&image);
        token.is_some_and(|token| Arc::strong_count(token) > 1)
    }

    /// Keeps only the tokens of the images whose encryption key must still be deleted, according to `is_owed`.
    pub fn retain(&self, is_owed: impl Fn(ImageId) -> bool) {
        self.by_image.lock().retain(|image, _| is_owed(*image));
    }
}

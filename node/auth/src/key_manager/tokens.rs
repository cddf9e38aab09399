//! Holds the tokens of users whose encryption keys await deletion. The tokens are never written to disk.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_registry::image::ImageId;
use http::HeaderValue;
use parking_lot::Mutex;

/// A caller's token. The caller's request holds a second reference while it is running.
pub type Token = Arc<Option<HeaderValue>>;

/// The callers' tokens for the pending key deletions of this process.
#[derive(Debug, Default)]
pub struct Tokens {
    /// The token of the caller that deleted each image.
    pub held: Mutex<BTreeMap<ImageId, Token>>,
    /// Held while a key deletion is recorded, so that concurrent deletes cannot all pass the capacity check.
    pub turn: tokio::sync::Mutex<()>,
}

impl Tokens {
    /// Returns the token that is held for an image, if there is one.
    pub fn of(&self, image: ImageId) -> Option<HeaderValue> {
        self.held.lock().get(&image)?.as_ref().clone()
    }

    /// Returns true if the request that supplied the image's token is still running.
    pub fn is_in_use(&self, image: ImageId) -> bool {
        let tokens = self.held.lock();
        let token = tokens.get(&image);
        token.is_some_and(|token| Arc::strong_count(token) > 1)
    }

    /// Keeps only the tokens of the images for which `is_owed` returns true.
    pub fn retain(&self, is_owed: impl Fn(ImageId) -> bool) {
        self.held.lock().retain(|image, _| is_owed(*image));
    }
}

//! Counts the readers of each image, so that `/status` can list the images that are being transferred.

use std::sync::{Arc, atomic::Ordering};

use super::Image;

/// Marks an image as being transferred until it is dropped.
pub(super) struct Transfer(Arc<Image>);

impl Transfer {
    pub(super) fn start(image: &Arc<Image>) -> Self {
        image.transfers.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(image))
    }
}

impl Clone for Transfer {
    fn clone(&self) -> Self {
        Self::start(&self.0)
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.transfers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Image {
    /// Returns true while a download, a prefetch or another task is reading the image.
    pub(crate) fn is_being_transferred(&self) -> bool {
        self.transfers.load(Ordering::Relaxed) > 0
    }
}

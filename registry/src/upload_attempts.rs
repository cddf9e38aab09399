//! Names the internal records in which the API describes the first attempt of an upload, so that it can recognize a
//! repetition that lacks the start of the file. Such a record is obsolete once its image has data or is deleted.

use glimpse_base::ImageId;

const PREFIX: &str = "upload-attempt/";

/// Returns the key of an image's record.
pub fn record_key(image: ImageId) -> String {
    format!("{PREFIX}{image}")
}

/// Returns the image if `key` is the key of such a record.
pub(crate) fn image_of_key(key: &str) -> Option<ImageId> {
    key.strip_prefix(PREFIX)?.parse().ok()
}

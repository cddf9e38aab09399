//! The entity tag of image data. Nodes and edges derive it from the manifest, so both give the same tag.

use glimpse_cache::ManifestName;
use http::HeaderValue;

/// Returns the strong ETag for image data, including the quotes.
pub fn etag(name: ManifestName) -> HeaderValue {
    let mut text = String::with_capacity(66);
    text.push('"');
    text.push_str(&hex::encode(name.0));
    text.push('"');
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("\"\""))
}

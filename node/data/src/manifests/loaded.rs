//! The outcome of loading or computing a manifest.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, Manifest, ManifestName};
use glimpse_model::image::ManifestRef;
use glimpse_protocol::etag::etag;
use http::HeaderValue;

/// A decoded manifest, ready for serving requests.
#[derive(Debug)]
pub struct LoadedManifest {
    /// The digest of the manifest.
    pub name: ManifestName,
    /// The digests of the image's chunks.
    pub manifest: Manifest,
    /// The strong ETag of the image's data, which is the manifest's digest.
    pub etag: HeaderValue,
}

impl LoadedManifest {
    pub(super) fn new(name: ManifestName, manifest: Manifest) -> Arc<Self> {
        Arc::new(Self {
            name,
            manifest,
            etag: etag(name),
        })
    }

    /// Returns the encoded manifest. It counts as in use until the bytes are dropped, so other requests share them.
    pub fn body(self: Arc<Self>) -> Bytes {
        Bytes::from_owner(SharedBody(self))
    }
}

struct SharedBody(Arc<LoadedManifest>);

impl AsRef<[u8]> for SharedBody {
    fn as_ref(&self) -> &[u8] {
        self.0.manifest.as_ref()
    }
}

/// Returns what an image's record says about its manifest.
pub(super) fn compute_manifest_reference(manifest: &Manifest) -> ManifestRef {
    ManifestRef {
        name: manifest.encode().0.0,
        length: manifest.length(),
        chunk_size: CHUNK_SIZE,
    }
}

/// Why a manifest is unavailable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ManifestError {
    /// No manifest with this digest is stored on this node.
    #[error("the manifest of the image is not stored on this node")]
    Missing,
    /// The manifest does not match the image record.
    #[error("the manifest does not match the image record")]
    Mismatch,
    /// The stored manifest does not match its digest or cannot be decoded.
    #[error("the manifest of the image is damaged")]
    Damaged,
    /// The manifest cannot be rebuilt, because no store returns data that matches the record.
    #[error(
        "the manifest of the image is missing and cannot be rebuilt: no store has matching data"
    )]
    Lost,
    /// The store is unreachable, so the state of the data is unknown.
    #[error("the image data is currently unreachable")]
    Unreachable,
    /// Every location returned data, but none of it matches the record.
    #[error("the data at the image's locations does not match the image record")]
    Differs,
    /// Too many manifests are being rebuilt.
    #[error(
        "the manifest of the image must be rebuilt, but too many other manifests are being rebuilt"
    )]
    Busy,
    /// The caller has waited long enough for the manifest, which is still being computed.
    #[error("the image data is still being verified; try again later")]
    Pending,
    /// Reading the stored manifest failed.
    #[error(transparent)]
    Cache(glimpse_cache::Error),
    /// The task that was loading or computing the manifest failed.
    #[error("reading the manifest failed: {0}")]
    Task(String),
    /// The data at a location that is being added failed the format inspection.
    #[error(transparent)]
    Refused(glimpse_format::FormatError),
}

impl From<glimpse_cache::Error> for ManifestError {
    fn from(error: glimpse_cache::Error) -> Self {
        if error == glimpse_cache::Error::BadManifest {
            return Self::Damaged;
        }
        Self::Cache(error)
    }
}

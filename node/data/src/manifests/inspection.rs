//! Gives the data at a location that a client adds the same format inspection as an upload.
//!
//! Nova and Cinder may use a location without a download, so its data is inspected before the location is accepted. If
//! the image waits for the data to be hashed, that read inspects it (`pass`). Otherwise [`inspect_location`] reads only
//! the ranges that the checks need. The data can change afterwards, so its first full read repeats the safety checks.

use std::{mem, time::Duration};

use futures_util::TryStreamExt as _;
use glimpse_config::Config;
use glimpse_format::{
    FormatError, Inspection, InspectionRules, Inspector, detect_virtual_disk_format,
};
use glimpse_model::{image::Image, status::Status};
use glimpse_store::{Store, StoreError};

use crate::inspection;

/// Maximum number of ranges that are read before a location is accepted.
const MAX_RANGES: usize = 64;
/// The time limit for all of those ranges together. It is below the minute after which proxies usually give up.
const RANGES_TIMEOUT: Duration = Duration::from_secs(50);

/// The declared formats under which a location may hold raw data. Nova declares a snapshot inside Ceph as its
/// `snapshot_image_format`, although it is always raw, and Tempest declares any data at a location as qcow2.
const MAY_BE_RAW: [&str; 3] = ["qcow2", "vmdk", "vdi"];
/// The number of bytes that show whether data is in a virtual disk format.
const HEAD_BYTES: usize = 512;

/// Why the data at a new location has not passed its inspection.
#[derive(Debug, thiserror::Error)]
pub enum InspectionError {
    /// An upload of the same data would be rejected.
    #[error(transparent)]
    Refused(#[from] FormatError),
    /// The store failed or was too slow. Only the log has the cause, because a client could use it to scan servers.
    #[error(
        "The data at the location could not be read for its inspection. Add the location again, or upload the data."
    )]
    Unreadable,
}

/// Fails if an upload of the `size` bytes at `url` into `image` would be rejected for its format, or if the ranges that
/// decide this cannot be read.
pub async fn inspect_location(
    config: &Config,
    image: &Image,
    store: &dyn Store,
    url: &str,
    size: u64,
) -> Result<(), InspectionError> {
    let mut inspector = LocationInspector::new(image, config, inspection::inspector);
    let reading = inspector.read_ranges(store, url, size);
    let outcome = tokio::time::timeout(RANGES_TIMEOUT, reading).await;

    // A fault in the ranges that did arrive comes first, because another attempt would not help.
    inspector.inspector.finish_ranges(size)?;
    let cause = match outcome {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::info!(image.id = %image.id, cause, "cannot read enough of a new location to finish its inspection");
    Err(InspectionError::Unreadable)
}

/// Inspects the data at a location under its declared format, or as raw data if [`MAY_BE_RAW`] allows that.
pub(super) struct LocationInspector {
    inspector: Inspector,
    /// Replaces `inspector` if the data is in no virtual disk format. It is `None` once that is decided.
    raw_inspector: Option<Inspector>,
    /// The data that has arrived before that decision.
    head: Vec<u8>,
}

impl LocationInspector {
    /// Creates the inspector for the first full read of a location. An image that is already active gets only the
    /// safety checks, so that it stays readable if it was accepted under other rules.
    pub(super) fn for_full_read(image: &Image, config: &Config) -> Self {
        if image.status == Status::Importing {
            Self::new(image, config, inspection::inspector)
        } else {
            Self::new(image, config, safety_inspector)
        }
    }

    fn new(image: &Image, config: &Config, create: fn(&Image, &Config) -> Inspector) -> Self {
        let declared = image.attributes.disk_format.as_deref().unwrap_or_default();
        let raw_inspector = MAY_BE_RAW.contains(&declared).then(|| {
            let mut raw = image.clone();
            raw.attributes.disk_format = Some("raw".to_owned());
            create(&raw, config)
        });
        Self {
            inspector: create(image, config),
            raw_inspector,
            head: Vec::new(),
        }
    }

    /// Feeds the next bytes of the data. Fails as soon as rejection is certain.
    pub(super) fn update(&mut self, piece: &[u8]) -> Result<(), FormatError> {
        if self.raw_inspector.is_none() {
            return self.inspector.update(piece);
        }
        self.head.extend_from_slice(piece);
        if self.head.len() < HEAD_BYTES {
            return Ok(());
        }
        self.choose_inspector()
    }

    /// Ends a full read and returns its result.
    pub(super) fn finish(mut self) -> Result<Inspection, FormatError> {
        self.choose_inspector()?;
        self.inspector.finish()
    }

    /// Decides whether the data is raw, unless that is known, and passes on the bytes that have waited for it.
    fn choose_inspector(&mut self) -> Result<(), FormatError> {
        let Some(raw_inspector) = self.raw_inspector.take() else {
            return Ok(());
        };
        let head = mem::take(&mut self.head);
        if detect_virtual_disk_format(&head).is_none() {
            self.inspector = raw_inspector;
        }
        self.inspector.update(&head)
    }

    /// Reads the ranges that the inspector asks for. It remembers a rejection, so that needs no handling here.
    async fn read_ranges(
        &mut self,
        store: &dyn Store,
        url: &str,
        size: u64,
    ) -> Result<(), StoreError> {
        for _ in 0..MAX_RANGES {
            let Some(range) = self.inspector.skip_to_next_range(size) else {
                break;
            };
            let mut pieces = store.get(url, range).await?;
            while let Some(piece) = pieces.try_next().await? {
                drop(self.update(&piece));
            }
            // The whole file may be shorter than `HEAD_BYTES`.
            drop(self.choose_inspector());
        }
        Ok(())
    }
}

/// Returns an inspector that rejects only unsafe data, in any container format.
fn safety_inspector(image: &Image, config: &Config) -> Inspector {
    let rules = InspectionRules {
        require_match: false,
        ..inspection::rules(image, config)
    };
    inspection::allow_guest_data(Inspector::for_new_data(rules).with_waivers(), image)
}

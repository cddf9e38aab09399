//! Determines what a rejected `finish_upload` means by examining the image's current record.

use glimpse_model::image::{Image, UploadId};
use glimpse_registry::{command::UploadedData, outcome::Rejection};

use super::UploadError;
use crate::pipeline::TransferError;

/// The actual outcome of an upload whose commit was rejected.
#[derive(Debug)]
pub enum CommitOutcome {
    /// An earlier commit was applied, but its response was lost.
    Applied,
    /// The upload failed, and this task must remove the object under the key.
    Failed(UploadError),
    /// The upload was aborted elsewhere. The object under the key may belong to a newer upload and must be kept.
    AbortedElsewhere(UploadError),
}

/// Derives the upload's outcome from the rejection and the image's current record.
pub fn classify_rejection(
    rejection: Rejection,
    image: Option<&Image>,
    upload: UploadId,
    data: &UploadedData,
) -> CommitOutcome {
    let Some(image) = image else {
        // The ID of a deleted image is never reused, so no other upload can own the object and it is safe to remove.
        return CommitOutcome::Failed(UploadError::Gone);
    };
    let staged = image.import.as_ref().and_then(|i| i.staged.as_ref());
    let is_applied = image.manifest == Some(data.manifest)
        && image
            .locations
            .iter()
            .any(|location| location.url == data.location.url)
        || staged.is_some_and(|s| s.manifest == data.manifest && s.location == data.location);
    if is_applied {
        CommitOutcome::Applied
    } else if rejection != Rejection::UploadLost
        && image.upload.as_ref().is_some_and(|u| u.id == upload)
    {
        CommitOutcome::Failed(TransferError::Registry(rejection.into()).into())
    } else {
        // Keep the object even if this upload's lease has merely expired. A reaper may already have freed the key for a
        // new upload, whose object this task would then delete.
        CommitOutcome::AbortedElsewhere(UploadError::Abandoned)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use glimpse_base::{ImageId, Timestamp};
    use glimpse_cache::CHUNK_SIZE;
    use glimpse_model::{
        image::{Attributes, Location, ManifestRef, Upload, Visibility},
        status::Status,
    };

    use super::*;

    const OURS: UploadId = UploadId(1);

    fn data() -> UploadedData {
        UploadedData {
            size: 4,
            virtual_size: None,
            checksum: "c".to_owned(),
            os_hash_algo: "sha512".to_owned(),
            os_hash_value: "h".to_owned(),
            manifest: ManifestRef {
                name: [1; 32],
                length: 4,
                chunk_size: CHUNK_SIZE,
            },
            location: Location {
                url: "file:///images/i".to_owned(),
                store: "local".to_owned(),
                metadata: BTreeMap::new(),
            },
        }
    }

    fn image(status: Status, upload: Option<UploadId>, data: Option<&UploadedData>) -> Image {
        Image {
            id: ImageId([1; 16]),
            row: 1,
            version: 1,
            status,
            attributes: Attributes {
                name: None,
                visibility: Visibility::Private,
                protected: false,
                os_hidden: false,
                owner: None,
                disk_format: None,
                container_format: None,
                min_disk: 0,
                min_ram: 0,
                tags: BTreeSet::new(),
                properties: BTreeMap::new(),
            },
            size: None,
            virtual_size: None,
            checksum: None,
            os_hash_algo: None,
            os_hash_value: None,
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
            locations: data.map(|data| data.location.clone()).into_iter().collect(),
            manifest: data.map(|data| data.manifest),
            upload: upload.map(|id| Upload {
                id,
                node: 1,
                incarnation: 1,
                store: "local".to_owned(),
                reserved: 0,
                lease_until: Timestamp(0),
            }),
            import: None,
        }
    }

    /// In the table, `ours` means that the object may be removed, and `kept` that it must not be.
    #[test]
    fn rejected_commit_is_classified_by_current_record() {
        let mine = data();
        let mut other = data();
        other.manifest.name = [2; 32];
        let lost = Rejection::UploadLost;
        let quota = Rejection::StorageQuota {
            used: 1,
            requested: 2,
            limit: 2,
        };
        let table = [
            // An earlier commit was applied, whatever has happened to the image since.
            (
                &lost,
                Some(image(Status::Active, None, Some(&mine))),
                "applied",
            ),
            (
                &lost,
                Some(image(Status::Deactivated, None, Some(&mine))),
                "applied",
            ),
            // The image was deleted, before or after the commit.
            (&lost, None, "ours"),
            (&Rejection::ImageNotFound, None, "ours"),
            // The commit was rejected while the upload was still ours.
            (
                &quota,
                Some(image(Status::Saving, Some(OURS), None)),
                "ours",
            ),
            // The lease has expired, so a reaper may be cleaning up and another upload may follow.
            (&lost, Some(image(Status::Saving, Some(OURS), None)), "kept"),
            (&lost, Some(image(Status::Queued, None, None)), "kept"),
            (
                &lost,
                Some(image(Status::Saving, Some(UploadId(2)), None)),
                "kept",
            ),
            // Another upload with different data finished first under the same key.
            (
                &lost,
                Some(image(Status::Active, None, Some(&other))),
                "kept",
            ),
        ];
        for (rejection, image, expected) in table {
            let settled = classify_rejection(rejection.clone(), image.as_ref(), OURS, &mine);
            let got = match settled {
                CommitOutcome::Applied => "applied",
                CommitOutcome::Failed(_) => "ours",
                CommitOutcome::AbortedElsewhere(_) => "kept",
            };
            assert_eq!(got, expected, "{rejection:?} {image:?}");
        }
    }
}

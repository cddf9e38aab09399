//! The kinds of things that a return to Glance can leave behind, each with its remedy.

/// A kind of finding. The report lists them in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli::registry) enum Kind {
    Unchecked,
    FilesElsewhere,
    FilesInDataDir,
    OwnStore,
    DefectiveCopies,
    S3KeysMissing,
    S3KeysUnknown,
    S3KeysOutdated,
    Imports,
    Uploads,
    StagedData,
    Holds,
    RawView,
    RawCopies,
    RetainedImages,
    QueuedDeletions,
    Leftovers,
    EncryptionKeys,
    Notifications,
    Triggers,
}

impl Kind {
    /// Returns the name in JSON, the problem and the remedy.
    pub(in crate::cli::registry) const fn describe(
        self,
    ) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Unchecked => (
                "unchecked",
                "the metadata cannot be read, so nothing is checked or settled",
                "If you are going back to Glance, correct this first.",
            ),
            Self::FilesElsewhere => (
                "files_elsewhere",
                "Glance on this host cannot read these images, because their files are not here",
                "Copy each file to the same path on every host of Glance, or mount one directory on all of them. \
                 A file that `glimpse doctor objects` reports as missing is on no node, and only a backup can replace it.",
            ),
            Self::FilesInDataDir => (
                "files_in_data_dir",
                "the only copies of these images are in node.data_dir",
                "Do not delete that directory, and let Glance read it. Or copy each image to another store with \
                 `glance image-import ID --import-method copy-image --stores STORE`.",
            ),
            Self::OwnStore => (
                "own_store",
                "these images are only in stores that Glance's configuration lacks",
                "Add each store to enabled_backends under the same name, or copy its images to another store.",
            ),
            Self::DefectiveCopies => (
                "defective_copies",
                "Glance would serve these copies, although they are known to be defective",
                "Let the nodes repair them, or remove each from its store. `glimpse doctor` shows their state.",
            ),
            Self::S3KeysMissing => (
                "s3_keys_missing",
                "the S3 locations of these images lack the keys that Glance up to 32 needs",
                "Restart a node, which adds them.",
            ),
            Self::S3KeysUnknown => (
                "s3_keys_unknown",
                "the S3 locations of these images have no keys, so Glance up to 32 cannot read them",
                "Glance 33 needs nothing. For an earlier release, give the store an access_key and a secret_key, set \
                 registry.s3_keys_in_locations to \"always\", and run this command with --yes.",
            ),
            Self::S3KeysOutdated => (
                "s3_keys_outdated",
                "the S3 locations of these images have other keys than their store, and Glance up to 32 uses those",
                "Keep the earlier keys valid, or replace them in the table image_locations.",
            ),
            Self::Imports => (
                "imports",
                "Glance will not finish these imports",
                "Keep a node running until they end. Otherwise delete each image that stays `importing`, and import it \
                 again.",
            ),
            Self::Uploads => (
                "uploads",
                "Glance cannot continue the uploads of these images",
                "Keep the nodes running until they end.",
            ),
            Self::StagedData => (
                "staged_data",
                "Glance's staging directory on this host does not have the staged data of these images",
                "Import them before you go back, or at least before you delete a node's data directory.",
            ),
            Self::Holds => (
                "holds",
                "edges hold these images for running guests, and Glance does not serve held data",
                "Run `glimpse edge leave` on each compute host while the nodes still serve. After that, no \
                 guest needs the holds, although those of a silent host stay listed until they expire.",
            ),
            Self::RawView => (
                "raw_view",
                "Nova or Cinder use the endpoint /raw, which Glance does not have",
                "Remove /raw from both settings, and restart those services, before Glance serves again.",
            ),
            Self::RawCopies => (
                "raw_copies",
                "Glance does not know these raw copies of qcow2 images, and will never delete them",
                "Once Nova and Cinder no longer use /raw, run `glimpse store raw-copies --remove all`. It needs neither a \
                 node nor the database, and clones keep their data.",
            ),
            Self::RetainedImages => (
                "retained_images",
                "these deleted images are within their retention, which only Glance's scrubber will end",
                "Run glance-scrubber regularly, with a scrub_time that is not shorter than the retention.",
            ),
            Self::QueuedDeletions => (
                "queued_deletions",
                "the data of these deleted images is still in the stores",
                "Keep a node running until it has removed the data.",
            ),
            Self::Leftovers => (
                "leftovers",
                "this data is queued for deletion, and Glance's scrubber cannot remove it",
                "Keep the nodes running until they have removed it. Otherwise delete it yourself, before its image \
                 gets new data in that store.",
            ),
            Self::EncryptionKeys => (
                "encryption_keys",
                "these encryption keys were to be deleted with their images",
                "Once an image is gone for good, delete its key with `openstack secret delete`.",
            ),
            Self::Notifications => (
                "notifications",
                "Glance will not send these notifications",
                "Keep a node running until it has sent them. `glimpse doctor` shows why they wait.",
            ),
            Self::Triggers => (
                "triggers",
                "--yes would fail, and leave Glimpse's triggers and tables in the database",
                "Correct this before the cleanup. It does not keep Glance from serving.",
            ),
        }
    }

    /// Says what `--yes` does about findings of this kind, if it settles them.
    pub(in crate::cli::registry) fn settlement(self) -> Option<&'static str> {
        let settlements = [
            (Self::S3KeysMissing, "The locations get their store's keys."),
            (
                Self::Uploads,
                "The images become `queued`, and can be uploaded again. If Glance then reports that the data exists, \
                 delete the partial object from the store.",
            ),
            (
                Self::QueuedDeletions,
                "The images become `pending_delete`. Run glance-scrubber to remove their data.",
            ),
        ];
        let found = settlements.into_iter().find(|(kind, _)| *kind == self);
        found.map(|(_, text)| text)
    }
}

//! Finds what only Glimpse can serve or finish, and decides which of it can be left to Glance.

mod deletions;
mod kind;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use glimpse_base::Timestamp;
use glimpse_config::{Config, StoreConfig, glance::UNKNOWN_RETENTION_DAYS};
use glimpse_data::{
    records::{holds, key_deletion},
    stores::hung::find_hung_directories,
};
use glimpse_derived::raw_view::{self, copies};
use glimpse_model::{
    image::{Image, Location},
    status::Status,
};
use glimpse_registry::View;
use glimpse_sql::{S3Locations, Settlement};

pub(super) use self::kind::Kind;
use crate::migration::Result;

/// Number of images that are read at once.
const PAGE_IMAGES: usize = 1000;

/// What a return to Glance would leave behind.
#[derive(Default)]
pub(super) struct Findings {
    /// The affected images and other things, by kind. No entry contains a store's keys.
    pub(super) subjects: BTreeMap<Kind, BTreeSet<String>>,
    pub(super) settlement: Settlement,
}

/// What Glance would find on this host.
struct Host<'s> {
    config: &'s Config,
    data_dirs: Vec<PathBuf>,
    hung_directories: Vec<PathBuf>,
}

impl<'s> Host<'s> {
    fn new(config: &'s Config) -> Self {
        Self {
            config,
            data_dirs: spellings(&config.node.data_dir),
            hung_directories: find_hung_directories(config),
        }
    }

    fn has_file(&self, file: &Path) -> bool {
        let mut hung = self.hung_directories.iter();
        !hung.any(|directory| file.starts_with(directory)) && file.exists()
    }

    fn is_in_store(&self, file: &Path) -> bool {
        let stores = self.config.stores.iter();
        let directories = stores.flat_map(StoreConfig::weighted_directories);
        directories
            .filter(|(directory, _)| !self.hung_directories.iter().any(|hung| hung == directory))
            .flat_map(|(directory, _)| spellings(directory))
            .any(|directory| file.starts_with(directory))
    }

    /// Returns whether Glance's files are known, and only Glimpse's own keys configure the store.
    fn is_own_store(&self, name: &str) -> bool {
        let report = self.config.glance.as_ref();
        report.is_some_and(|report| report.own_stores.iter().any(|own| own == name))
    }

    /// Returns why Glance cannot rely on a location, and where its data is.
    fn location_problem(&self, location: &Location) -> Option<(Kind, String)> {
        if self.is_own_store(&location.store) {
            return Some((Kind::OwnStore, format!("store {}", location.store)));
        }

        let file = Path::new(location.url.strip_prefix("file://")?);
        let copies = location.copies();
        // A file that another node keeps in a directory of its own is not Glance's here, even if this host can see it.
        let is_other_nodes =
            copies.iter().all(|copy| copy.holder().is_some()) && !self.is_in_store(file);
        if is_other_nodes || !self.has_file(file) {
            let places = Vec::from_iter(copies.iter().map(describe_place));
            return Some((Kind::FilesElsewhere, places.join(", ")));
        }
        let is_in_data_dir = self.data_dirs.iter().any(|dir| file.starts_with(dir));
        is_in_data_dir.then(|| (Kind::FilesInDataDir, file.display().to_string()))
    }

    /// Returns whether Glance can import the image's staged data without a node's data directory.
    fn has_staged_file(&self, image: &Image) -> bool {
        let report = self.config.glance.as_ref();
        let Some(directory) = report.and_then(|report| report.staging_dir.as_ref()) else {
            return false;
        };
        let found = directory.join(image.id.to_string()).symlink_metadata();
        found.is_ok_and(|found| found.is_file())
    }
}

/// Returns a directory's absolute path, with and without its symbolic links resolved.
fn spellings(directory: &Path) -> Vec<PathBuf> {
    let paths = [std::path::absolute(directory), directory.canonicalize()];
    paths.into_iter().flatten().collect()
}

/// Returns a copy's URL without credentials, and the node that has the copy.
fn describe_place(copy: &Location) -> String {
    let url = glimpse_http::outbound::without_credentials(&copy.url);
    match copy.holder() {
        Some(node) => format!("{url} on node {node}"),
        None => url.into_owned(),
    }
}

impl Findings {
    pub(super) fn add(&mut self, kind: Kind, subject: String) {
        self.subjects.entry(kind).or_default().insert(subject);
    }

    /// Examines the records in `view`, and the files on this host. Blocks.
    pub(super) fn collect(
        config: &Config,
        view: &View,
        s3: S3Locations,
        now: Timestamp,
    ) -> Result<Self> {
        let host = Host::new(config);
        let mut findings = Self::default();
        for page in view.pages(PAGE_IMAGES) {
            for image in page? {
                findings.examine_image(&host, &image);
            }
        }
        findings.examine_unfinished_work(view, now)?;
        findings.examine_deletion_queue(&host, view)?;
        findings.examine_raw_view(view, now)?;

        for (kind, images) in [
            (Kind::S3KeysMissing, &s3.incomplete_images()),
            (Kind::S3KeysUnknown, &s3.without_keys),
            (Kind::S3KeysOutdated, &s3.with_other_keys),
        ] {
            for id in images {
                findings.add(kind, id.clone());
            }
        }
        findings.settlement.s3 = s3;
        Ok(findings)
    }

    fn examine_image(&mut self, host: &Host<'_>, image: &Image) {
        let id = image.id;
        let retention = host.config.workers.reaper.keep_deleted;
        if image.is_deleted() && !retention.is_zero() {
            let seconds = retention.as_secs();
            let subject = if seconds == UNKNOWN_RETENTION_DAYS * 86_400 {
                format!("{id}: no period is set, so it is kept indefinitely")
            } else {
                format!("{id}: the retention is {seconds} s")
            };
            self.add(Kind::RetainedImages, subject);
        }

        let import = image.import.as_ref();
        let is_staged = import.is_some_and(|import| import.staged.is_some());
        if is_staged && image.status == Status::Uploading && !host.has_staged_file(image) {
            self.add(Kind::StagedData, id.to_string());
        }

        // A deleted image can be restored only with its files.
        if !image.is_deleted() && !matches!(image.status, Status::Active | Status::Deactivated) {
            return;
        }
        let remark = if image.is_deleted() { " (deleted)" } else { "" };
        // Glance tries each location in turn, so one that it can read is enough.
        let problems: Option<Vec<(Kind, String)>> = image
            .locations
            .iter()
            .map(|location| host.location_problem(location))
            .collect();
        for (kind, place) in problems.unwrap_or_default() {
            self.add(kind, format!("{id}: {place}{remark}"));
        }
        for copy in image.copies().filter(|copy| copy.defect().is_some()) {
            let place = describe_place(&copy);
            self.add(Kind::DefectiveCopies, format!("{id}: {place}{remark}"));
        }
    }

    fn examine_raw_view(&mut self, view: &View, now: Timestamp) -> Result<()> {
        let raw_copies = copies::all_copies(view)?;
        if !raw_copies.is_empty() || raw_view::is_in_use(view, now)? {
            for setting in [
                "cinder-volume: glance_api_servers",
                "nova-compute: [glance] endpoint_override",
            ] {
                self.add(Kind::RawView, setting.to_owned());
            }
        }
        for copy in raw_copies {
            self.add(Kind::RawCopies, format!("{}: {}", copy.image, copy.url));
        }
        Ok(())
    }

    fn examine_unfinished_work(&mut self, view: &View, now: Timestamp) -> Result<()> {
        for task in view.open_tasks()? {
            if task.is_ours_to_do() {
                self.add(Kind::Imports, format!("{}: task {}", task.image, task.id));
            }
        }
        for row in view.uploads(None, usize::MAX)? {
            if row.image_exists {
                self.add(Kind::Uploads, row.image_id.to_string());
                self.settlement.uploads.push(row.image_id);
            } else {
                let (id, store) = (row.image_id, row.upload.store);
                let subject = format!("{id}: a partial upload in store {store}");
                self.add(Kind::Leftovers, subject);
            }
        }

        for held in holds::held_images(view, now)? {
            self.add(Kind::Holds, held.id.to_string());
        }
        for (id, pending) in key_deletion::pending_key_deletions(view)? {
            let key = pending.secret;
            self.add(Kind::EncryptionKeys, format!("{id}: key {key}"));
        }
        for destination in view.event_queue()?.destinations {
            if destination.backlog > 0 {
                let subject = format!("{} for {}", destination.backlog, destination.name);
                self.add(Kind::Notifications, subject);
            }
        }
        Ok(())
    }
}

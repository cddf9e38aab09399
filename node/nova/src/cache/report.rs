//! The state of Nova's image cache after the latest update, as `/status`, the metrics and `glimpse doctor` show it.

use std::{collections::BTreeMap, io};

use glimpse_base::{Finding, ImageId, metrics::StateLabel};
use glimpse_protocol::reports::edge::{BootReport, NovaImage, NovaStatus};
use rustix::fs::{Access, access};

use super::{Nova, NovaMetrics, link_check::LinkCheck, settings};

/// The state of one image. `docs/nova.md` explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Lazy,
    Filling,
    Complete,
    Seeding,
    Seeded,
    Waiting,
    Withdrawn,
    Foreign,
    Skipped,
    Failed,
}

const STATES: [(State, &str); 10] = [
    (State::Lazy, "lazy"),
    (State::Filling, "filling"),
    (State::Complete, "complete"),
    (State::Seeding, "seeding"),
    (State::Seeded, "seeded"),
    (State::Waiting, "waiting"),
    (State::Withdrawn, "withdrawn"),
    (State::Foreign, "foreign"),
    (State::Skipped, "skipped"),
    (State::Failed, "failed"),
];

impl State {
    pub(super) fn name(self) -> &'static str {
        let found = STATES.iter().find(|(state, _)| *state == self);
        found.map_or("", |(_, name)| *name)
    }
}

/// What the edge reports about one image.
pub(super) struct ImageReport {
    pub(super) title: String,
    pub(super) state: State,
    pub(super) reason: Option<String>,
    pub(super) disk_bytes: u64,
}

/// Returns the finding for an instances directory that the edge cannot use.
pub(super) fn unusable_directory_finding(cause: &io::Error) -> Finding {
    let is_wrong_path = matches!(
        cause.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    );
    let remedy = if is_wrong_path {
        CORRECT_PATH
    } else {
        GRANT_ACCESS
    };
    Finding::new(INSTANCES_PATH, cause.to_string(), remedy)
}

/// Returns the subject of a finding about instances.
pub(super) fn format_instances(instances: &[String]) -> String {
    match instances {
        [] => "an unknown instance".to_owned(),
        [one] => format!("instance {one}"),
        several => format!("instances {}", several.join(", ")),
    }
}

const INSTANCES_PATH: &str = "edge.nova.instances_path";
const CORRECT_PATH: &str = "set edge.nova.instances_path to Nova's instances directory, which must exist, and restart the edge";
pub(super) const GRANT_ACCESS: &str = "run the edge as Nova's user, who must own edge.nova.instances_path and be able to read its disks";

/// The result of one update.
#[derive(Default)]
pub(super) struct Report {
    /// All images except `links.only_linked`, whose state is `Lazy`.
    pub(super) images: BTreeMap<ImageId, ImageReport>,
    pub(super) links: LinkCheck,
    pub(super) problems: Vec<Finding>,
    pub(super) disk_bytes: u64,
    /// The budget in force, if the disk could be measured.
    pub(super) budget_bytes: Option<u64>,
    pub(super) is_mounted: bool,
    /// The view is mounted, but its open files would not survive the mount's process.
    pub(super) lacks_standby: bool,
}

impl Report {
    /// Sets the state of an image, and adds the image if it is new.
    pub(super) fn set_state(&mut self, id: ImageId, state: State, reason: Option<String>) {
        let image = self.images.entry(id).or_insert(ImageReport {
            title: String::new(),
            state,
            reason: None,
            disk_bytes: 0,
        });
        (image.state, image.reason) = (state, reason);
    }

    pub(super) fn status(&self, nova: &Nova, boots: Vec<BootReport>) -> NovaStatus {
        let images = self.images.iter().map(|(id, image)| NovaImage {
            id: id.to_string(),
            name: image.title.clone(),
            state: image.state.name().to_owned(),
            reason: image.reason.clone(),
            disk_bytes: image.disk_bytes,
        });
        let only_linked = self.links.only_linked.iter().map(|(id, title)| NovaImage {
            id: id.to_string(),
            name: title.clone(),
            state: State::Lazy.name().to_owned(),
            reason: None,
            disk_bytes: 0,
        });
        let mut images = Vec::from_iter(images.chain(only_linked));
        images.sort_by(|a, b| a.id.cmp(&b.id));

        let affected = nova.affected.lock().clone();
        let problems = affected
            .iter()
            .chain(&self.problems)
            .map(|found| format!("{}: {}", found.subject, found.message));
        NovaStatus {
            mounted: self.is_mounted,
            disk_bytes: self.disk_bytes,
            budget_bytes: self
                .budget_bytes
                .or(nova.config.budget)
                .unwrap_or(super::inventory::MIN_DEFAULT_BUDGET),
            problems: problems.collect(),
            images,
            boots,
        }
    }

    pub(super) fn set_metrics(&self, metrics: &NovaMetrics) {
        for (state, name) in STATES {
            let mut count = self
                .images
                .values()
                .filter(|image| image.state == state)
                .count();
            if state == State::Lazy {
                count += self.links.only_linked.len();
            }
            metrics
                .nova_images
                .get_or_create(&StateLabel { state: name })
                .set(count as i64);
        }
        metrics.nova_disk.set(self.disk_bytes.cast_signed());
        metrics.nova_mounted.set(self.is_mounted.into());
        metrics.nova_problems.set(self.problems.len() as i64);
    }

    /// Returns the problems of the update, and the images that have failed.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let remedy = "fix the cause, or exclude the image with a rule that has mode = \"skip\"";
        let failed = self
            .images
            .iter()
            .filter(|(_, image)| image.state == State::Failed);
        let failed = failed.map(|(id, image)| {
            let reason = image.reason.as_deref().unwrap_or_default();
            Finding::new(id.to_string(), reason, remedy)
        });
        let standby = self.lacks_standby.then(|| {
            Finding::new(
                "the mount",
                "has no standby, so its guests get I/O errors if it is killed",
                "see the mount's log, and restart glimpse-mount",
            )
        });
        let mut found = self.problems.clone();
        found.extend(failed.chain(standby));
        found
    }
}

/// Adds the affected instances, and the problems with the directories' permissions and Nova's settings, to `found`.
/// Blocks on disk I/O.
pub(super) fn check_nova_host_setup(nova: &Nova, found: &mut Vec<Finding>) {
    found.splice(..0, nova.affected.lock().clone());
    // The directories in an unusable instances directory would only repeat its problem.
    if !found.iter().any(|known| known.subject == INSTANCES_PATH) {
        found.extend(find_unwritable_directories(nova));
    }
    found.extend(settings::find_incompatible_settings(nova));
}

fn find_unwritable_directories(nova: &Nova) -> Vec<Finding> {
    let base = &nova.base;
    let mut found = Vec::new();
    for path in [
        &base.path,
        &base.locks,
        &base.seeds_directory(),
        &nova.layout.images(),
    ] {
        if let Err(cause) = access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK) {
            found.push(Finding::new(
                path.to_string_lossy(),
                format!("is not writable: {cause}"),
                GRANT_ACCESS,
            ));
        }
    }
    found
}

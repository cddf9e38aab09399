//! Chooses the modes that are safe with Nova's settings, and finds the settings that `glimpse doctor` reports.

use std::path::Path;

use glimpse_base::Finding;
use glimpse_config::{NovaMode, nova_settings::NovaSettings};

use super::Nova;

const SAME_VALUE: &str =
    "restart the edge if Nova's value has changed; otherwise give [edge.nova] the same value";
const USE_SEED: &str = "change that setting, or use only rules with mode = \"seed\"";
const REMOVE_SECTION: &str = "remove [edge.nova] from this host";

const VERIFIES: &str = "with verify_glance_signatures = true, Nova must verify each image itself";
const CLONES: &str =
    "with images_type = rbd, Nova would import a cached image instead of cloning it";

pub(super) const NO_HOLDS: &str = "the upstream cannot verify its chunks and hold it, so a guest could get wrong data or lose its disk";

/// The reasons for which images are left to Nova, although a rule selects them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Obstacles {
    /// Applies to all images.
    pub(super) any: Option<&'static str>,
    pub(super) lazy: Option<&'static str>,
    /// Applies only to the images that Nova can clone.
    pub(super) seed: Option<&'static str>,
}

impl Obstacles {
    pub(super) fn new(settings: &NovaSettings, nova: &Nova) -> Self {
        let config = &nova.config;
        let any = settings.verifies_signatures.then_some(VERIFIES);
        let clones = settings.images_type == "rbd";
        let lazy = if any.is_some() {
            any
        } else if clones {
            Some(CLONES)
        } else if settings.images_type != "qcow2" {
            Some("with this images_type or use_cow_images, Nova copies each image before the boot")
        } else if settings.preallocates {
            Some("with preallocate_images = space, a read that waits for data would stall QEMU")
        } else if settings.uses_rsync {
            Some("with remote_filesystem_transport = rsync, a migration cannot copy a link")
        } else {
            nova.lacks_required_holds().then_some(NO_HOLDS)
        };
        Self {
            any,
            lazy: if config.has_mode(NovaMode::Lazy) {
                lazy
            } else {
                None
            },
            seed: (clones && config.has_mode(NovaMode::Seed)).then_some(CLONES),
        }
    }
}

/// Returns the settings of Nova that do not work with `[edge.nova]`. Blocks on disk I/O.
pub(super) fn find_incompatible_settings(nova: &Nova) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(path) = &nova.config.nova_config {
        let mut add = |problem: String, remedy: &'static str| {
            found.push(Finding::new(path.to_string_lossy(), problem, remedy))
        };
        match NovaSettings::read(path) {
            Ok(settings) => report_setting_conflicts(&settings, nova, add),
            Err(cause) => add(
                format!("cannot be read: {cause}"),
                "set edge.nova.nova_config to Nova's configuration file, or to \"\" to assume Nova's defaults",
            ),
        }
    }
    found
}

/// Calls `add` with each problem and its remedy.
fn report_setting_conflicts(
    settings: &NovaSettings,
    nova: &Nova,
    mut add: impl FnMut(String, &'static str),
) {
    let config = &nova.config;
    let path = &settings.instances_path;
    // A path that does not exist here is one inside Nova's container, which cannot be compared.
    if let Ok(novas) = Path::new(path).canonicalize()
        && let Ok(ours) = nova.base.instances.canonicalize()
        && ours != novas
    {
        add(format!("has instances_path = {path}"), SAME_VALUE);
    }

    let base = &settings.base_directory;
    // Only the text before an unresolved reference can be compared.
    let is_same_base = match base.split_once('$') {
        Some((prefix, _)) => config.base_directory.starts_with(prefix),
        None => *base == config.base_directory,
    };
    if !is_same_base {
        add(
            format!("has [image_cache] subdirectory_name = {base}"),
            SAME_VALUE,
        );
    }

    if settings.force_raw_images != config.force_raw_images {
        add(
            format!("has force_raw_images = {}", settings.force_raw_images),
            SAME_VALUE,
        );
    }

    let obstacles = Obstacles::new(settings, nova);
    if let Some(reason) = obstacles.any {
        add(
            format!("makes the edge leave all images to Nova: {reason}"),
            REMOVE_SECTION,
        );
    } else if let Some(reason) = obstacles.lazy.filter(|reason| *reason != NO_HOLDS) {
        let remedy = if reason == CLONES {
            REMOVE_SECTION
        } else {
            USE_SEED
        };
        add(
            format!("makes the edge leave its lazy images to Nova: {reason}"),
            remedy,
        );
    }

    if let Some(age) = settings.max_unused_seconds
        && age < config.poll_interval.as_secs().saturating_mul(2)
    {
        let name = "remove_unused_original_minimum_age_seconds";
        add(
            format!("has [image_cache] {name} = {age}, so Nova removes the edge's unused files"),
            "raise it to at least twice edge.nova.poll_interval",
        );
    }
}

//! Chooses the modes that are safe with Nova's settings, and finds the settings that `glimpse doctor` reports.

use std::path::Path;

use glimpse_config::{NovaConfig, NovaMode, nova_settings::NovaSettings};
use glimpse_http::admin::doctor::Finding;

use super::Nova;

const SAME_VALUE: &str =
    "restart the edge if Nova's value has changed; otherwise give [edge.nova] the same value";
const USE_SEED: &str = "change that setting, or use only rules with mode = \"seed\"";

/// A setting of Nova with which images cannot be lazy.
#[derive(Clone, Copy)]
pub(super) struct Fallback {
    /// The mode that replaces `lazy`.
    pub(super) mode: NovaMode,
    pub(super) reason: &'static str,
}

/// Returns what the edge does instead of making links, or `None` if links are safe or no rule asks for them.
pub(super) fn fallback_for_lazy_mode(
    settings: &NovaSettings,
    config: &NovaConfig,
) -> Option<Fallback> {
    let instead = |mode, reason| Some(Fallback { mode, reason });
    let skip = |reason| instead(NovaMode::Skip, reason);
    let seed = |reason| instead(NovaMode::Seed, reason);
    if !config.has_mode(NovaMode::Lazy) {
        None
    } else if settings.verifies_signatures && config.images.is_empty() {
        skip("with verify_glance_signatures = true, Nova must verify each image itself")
    } else if settings.images_type == "rbd" {
        skip("with images_type = rbd, Nova would import a cached image instead of cloning it")
    } else if settings.images_type != "qcow2" {
        seed("with this images_type or use_cow_images, Nova copies each image before the boot")
    } else if settings.preallocates {
        seed("with preallocate_images = space, a read that waits for data would stall QEMU")
    } else if settings.uses_rsync {
        seed("with remote_filesystem_transport = rsync, a migration cannot copy a link")
    } else {
        None
    }
}

/// Returns the settings of Nova and SELinux that do not work with `[edge.nova]`. Blocks on disk I/O.
pub(super) fn find_incompatible_settings(nova: &Nova) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut makes_links = nova.config.has_mode(NovaMode::Lazy);
    if let Some(path) = &nova.config.nova_config {
        let mut add = |problem: String, remedy: &'static str| {
            found.push(Finding::new(path.to_string_lossy(), problem, remedy))
        };
        match NovaSettings::read(path) {
            Ok(settings) => {
                makes_links &= fallback_for_lazy_mode(&settings, &nova.config).is_none();
                report_setting_conflicts(&settings, nova, add);
            }
            Err(cause) => add(
                format!("cannot be read: {cause}"),
                "set edge.nova.nova_config to Nova's configuration file, or to \"\" to assume Nova's defaults",
            ),
        }
    }
    if makes_links && selinux_denies_fuse() {
        found.push(Finding::new(
            "SELinux",
            "virt_use_fusefs is off, so QEMU cannot read lazy images",
            "run `setsebool -P virt_use_fusefs on`",
        ));
    }
    found
}

fn selinux_denies_fuse() -> bool {
    // A boolean's file has its current value, and then its pending one.
    let has_value = |file: &str, value: char| {
        glimpse_text::read(Path::new("/sys/fs/selinux").join(file))
            .is_ok_and(|text| text.starts_with(value))
    };
    has_value("enforce", '1') && has_value("booleans/virt_use_fusefs", '0')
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

    if let Some(Fallback { mode, reason }) = fallback_for_lazy_mode(settings, config) {
        if mode == NovaMode::Seed {
            add(
                format!("makes the edge seed its lazy images: {reason}"),
                USE_SEED,
            );
        } else {
            add(
                format!("makes the edge leave its lazy images to Nova: {reason}"),
                "remove [edge.nova] from this host",
            );
        }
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

    if settings.verifies_signatures && !config.images.is_empty() {
        let problem = "has [glance] verify_glance_signatures = true, but Nova does not verify the edge's files";
        add(
            problem.to_owned(),
            "remove [edge.nova] from hosts that must boot only verified images",
        );
    }
}

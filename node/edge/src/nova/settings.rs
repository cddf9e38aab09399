//! Compares Nova's configuration file with `[edge.nova]`, for `glimpse doctor`. The file holds secrets, so only the
//! options that are named here are ever quoted.

use std::path::Path;

use glimpse_config::{NovaConfig, NovaMode};
use glimpse_text::ini::{self, Assignment, DEFAULT};

/// A problem and its remedy.
pub(super) type Mismatch = (String, &'static str);

const SAME_VALUE: &str = "give Nova and [edge.nova] the same value, and restart what you change";

struct Options<'a>(Vec<Assignment<'a>>);

impl Options<'_> {
    /// Returns the last value of an option.
    fn get(&self, group: &str, name: &str) -> Option<&str> {
        let is_option = |found: &&Assignment<'_>| {
            found.name == name && ini::normalize_group(found.group) == group
        };
        self.0
            .iter()
            .rev()
            .find(is_option)
            .map(|found| found.value.as_str())
    }

    /// Returns an option of `[image_cache]`, which older releases of Nova had in another group.
    fn of_image_cache(&self, name: &str, old_name: &str) -> Option<&str> {
        self.get("image_cache", name)
            .or(self.get(DEFAULT, old_name))
    }

    fn boolean(&self, group: &str, name: &str) -> Option<bool> {
        self.get(group, name).and_then(ini::boolean)
    }
}

/// Returns the settings in `text`, the content of `nova.conf`, that do not work with `config`.
pub(super) fn compare(
    text: &str,
    config: &NovaConfig,
    instances: &Path,
) -> Result<Vec<Mismatch>, String> {
    let options = Options(ini::parse(text).map_err(|cause| cause.to_string())?);
    let mut found = Vec::new();
    let path = options
        .get(DEFAULT, "instances_path")
        .unwrap_or("$state_path/instances");
    let path = match options.get(DEFAULT, "state_path") {
        Some(state) => path
            .replace("$state_path", state)
            .replace("${state_path}", state),
        None => path.to_owned(),
    };
    // A path that does not exist here is one inside Nova's container, which cannot be compared.
    if let (Ok(novas), Ok(ours)) = (Path::new(&path).canonicalize(), instances.canonicalize())
        && novas != ours
    {
        found.push((format!("has instances_path = {path}"), SAME_VALUE));
    }
    let base = options
        .of_image_cache("subdirectory_name", "image_cache_subdirectory_name")
        .unwrap_or("_base");
    if base != config.base_directory {
        found.push((
            format!("has [image_cache] subdirectory_name = {base}"),
            SAME_VALUE,
        ));
    }
    let force_raw = options.boolean(DEFAULT, "force_raw_images").unwrap_or(true);
    if force_raw != config.force_raw_images {
        found.push((format!("has force_raw_images = {force_raw}"), SAME_VALUE));
    }
    let images_type = match options.get("libvirt", "images_type").unwrap_or("default") {
        "default" if options.boolean(DEFAULT, "use_cow_images") == Some(false) => "flat",
        "default" => "qcow2",
        other => other,
    };
    if config.has_mode(NovaMode::Lazy) && images_type != "qcow2" {
        let problem = format!(
            "has [libvirt] images_type = {images_type}, which copies a lazy image before the boot"
        );
        found.push((
            problem,
            "use images_type = qcow2, or only rules with mode = \"seed\"",
        ));
    }
    let name = "remove_unused_original_minimum_age_seconds";
    let age = options
        .of_image_cache(name, name)
        .and_then(|age| age.parse::<u64>().ok());
    let removes = options.of_image_cache("remove_unused_base_images", "remove_unused_base_images");
    if let Some(age) = age.filter(|age| *age < config.poll_interval.as_secs().saturating_mul(2))
        && removes.and_then(ini::boolean) != Some(false)
    {
        let problem =
            format!("has [image_cache] {name} = {age}, so Nova removes the edge's unused files");
        found.push((
            problem,
            "raise it to at least twice edge.nova.poll_interval",
        ));
    }
    if options.boolean("glance", "verify_glance_signatures") == Some(true) {
        let problem = "has [glance] verify_glance_signatures = true, but Nova does not verify the edge's files";
        found.push((
            problem.to_owned(),
            "remove [edge.nova] from hosts that must boot only verified images",
        ));
    }
    Ok(found)
}

//! Validates the image format and import settings.

use crate::{
    AuthMode, Config, Problem,
    sections::import::{GLANCE_DOWNLOAD, METHODS, PLUGINS},
};

impl Config {
    pub(super) fn check_formats(&self, found: &mut Vec<Problem>) {
        let formats = &self.image_format;
        for (key, names) in [
            ("image_format.disk_formats", &formats.disk_formats),
            ("image_format.container_formats", &formats.container_formats),
        ] {
            if names.is_empty() {
                found.push(Problem::new(
                    key,
                    "must not be empty: no image could be active",
                ));
            }
        }
        for (key, names, known) in [
            (
                "image_format.vmdk_allowed_types",
                &formats.vmdk_allowed_types,
                &glimpse_format::VMDK_TYPES[..],
            ),
            (
                "image_format.gpt_safety_checks_nonfatal",
                &formats.gpt_safety_checks_nonfatal,
                &glimpse_format::GPT_CHECKS,
            ),
        ] {
            let is_known = |name: &str| known.iter().any(|known| known.eq_ignore_ascii_case(name));
            for name in names.iter().filter(|name| !is_known(name)) {
                found.push(Problem::new(
                    key,
                    format!("{name:?} cannot be allowed, only {}", known.join(" and ")),
                ));
            }
        }
    }

    pub(super) fn check_import(&self, found: &mut Vec<Problem>) {
        let import = &self.import;
        for method in &import.methods {
            let wrong = match method.as_str() {
                GLANCE_DOWNLOAD if self.auth.mode == AuthMode::Keystone => continue,
                GLANCE_DOWNLOAD => "needs auth.mode = \"keystone\"",
                known if METHODS.contains(&known) => continue,
                _ => "is no import method",
            };
            let text = format!("{method:?} {wrong}");
            found.push(Problem::new("import.methods", text));
        }
    }

    pub(super) fn check_plugins(&self, found: &mut Vec<Problem>) {
        let import = &self.import;
        let known = |plugin: &String| PLUGINS.contains(&plugin.as_str());
        for plugin in import.plugins.iter().filter(|plugin| !known(plugin)) {
            found.push(Problem::new(
                "import.plugins",
                format!("{plugin:?} is none of {}", PLUGINS.join(", ")),
            ));
        }
        let format = &import.conversion.output_format;
        if !matches!(format.as_str(), "raw" | "qcow2" | "vmdk") {
            found.push(Problem::new(
                "import.conversion.output_format",
                format!("{format:?} is none of raw, qcow2, vmdk"),
            ));
        }
        for pair in &import.inject.properties {
            if pair.split_once('=').is_none_or(|(name, _)| name.is_empty()) {
                found.push(Problem::new(
                    "import.inject.properties",
                    format!("{pair:?} is not of the form \"name=value\""),
                ));
            }
        }
    }
}

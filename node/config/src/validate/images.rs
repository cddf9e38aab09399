//! Validates the image format and import settings.

use crate::{
    AuthMode, Config, Problems,
    sections::import::{GLANCE_DOWNLOAD, METHODS, PLUGINS},
};

impl Config {
    pub(super) fn validate_format_safety_settings(&self, found: &mut Problems) {
        let formats = &self.image_format;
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
                let message = format!("{name:?} cannot be allowed, only {}", known.join(" and "));
                found.add(key, message);
            }
        }
    }

    pub(super) fn validate_import_methods(&self, found: &mut Problems) {
        let import = &self.import;
        for method in &import.methods {
            let wrong = match method.as_str() {
                GLANCE_DOWNLOAD if self.auth.mode == AuthMode::Keystone => continue,
                GLANCE_DOWNLOAD => "needs auth.mode = \"keystone\"",
                known if METHODS.contains(&known) => continue,
                _ => "is not an import method",
            };
            found.add("import.methods", format!("{method:?} {wrong}"));
        }
    }

    pub(super) fn validate_import_plugins(&self, found: &mut Problems) {
        let import = &self.import;
        let known = |plugin: &String| PLUGINS.contains(&plugin.as_str());
        for plugin in import.plugins.iter().filter(|plugin| !known(plugin)) {
            let message = format!("{plugin:?} is not one of {}", PLUGINS.join(", "));
            found.add("import.plugins", message);
        }
        let format = &import.conversion.output_format;
        if !matches!(format.as_str(), "raw" | "qcow2" | "vmdk") {
            let message = format!("{format:?} is not one of raw, qcow2, vmdk");
            found.add("import.conversion.output_format", message);
        }
        for pair in &import.inject.properties {
            if pair.split_once('=').is_none_or(|(name, _)| name.is_empty()) {
                let message = format!("{pair:?} is not of the form \"name=value\"");
                found.add("import.inject.properties", message);
            }
        }
    }
}

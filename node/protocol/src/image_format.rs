//! `[image_format]`: the allowed image formats and the definitions of custom properties.

use std::path::PathBuf;

use glimpse_base::values::{self, strings};

use crate::properties::Properties;

glimpse_base::section! {
    /// The `[image_format]` section of the configuration.
    pub struct ImageFormatConfig {
        /// Allowed container formats.
        pub container_formats: Vec<String> = strings(&[
            "ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed", "luks",
        ]) => require(|names| !names.is_empty(), "must not be empty: no image could become active");
        /// Allowed disk formats. Additions other than "gpt" and "luks" count as plain data.
        pub disk_formats: Vec<String> = strings(&[
            "ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "iso", "ploop",
        ]) => common, require(|names| !names.is_empty(), "must not be empty: no image could become active");
        /// Disk formats that may be uploaded directly. Others need an import. Empty allows all.
        pub allowed_upload_formats: Vec<String>;
        /// Allowed VMDK createType values. Only the defaults are possible; other types refer to further files.
        pub vmdk_allowed_types: Vec<String> = strings(&["streamOptimized", "monolithicSparse"]);
        /// Reject data that does not match the image's declared format.
        pub require_image_format_match: bool = true;
        /// GPT safety checks whose failure is only reported. Only "mbr" is possible.
        pub gpt_safety_checks_nonfatal: Vec<String>;
        /// Custom properties for the image schema (schema-image.json). Empty uses Glance's. `type`, `enum`, `pattern`,
        /// `minLength` and `maxLength` of strings are enforced, and at creation `required` in `{"properties": {..},
        /// "required": [..]}`.
        pub schema_file: Option<PathBuf>, with "values::optional_path";
    }
    skipped {
        /// The custom property definitions, from `schema_file` or the defaults.
        pub properties: Properties;
    }
}

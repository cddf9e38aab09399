//! `[image_format]`: the allowed image formats and the definitions of custom properties.

use std::path::PathBuf;

use glimpse_host::values::{self, strings};
use serde::{Deserialize, Serialize};

use crate::properties::Properties;

/// The `[image_format]` section of the configuration: the allowed image formats and how image data is inspected.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageFormatConfig {
    /// Allowed container formats.
    pub container_formats: Vec<String>,
    /// Allowed disk formats.
    pub disk_formats: Vec<String>,
    /// The allowed VMDK `createType` values.
    pub vmdk_allowed_types: Vec<String>,
    /// Reject data that does not match the declared format.
    pub require_image_format_match: bool,
    /// Names of the GPT safety checks whose failure does not reject the image.
    pub gpt_safety_checks_nonfatal: Vec<String>,
    /// A file of custom property definitions that replaces the default ones.
    #[serde(with = "values::optional_path")]
    pub schema_file: Option<PathBuf>,
    /// The custom property definitions, from `schema_file` or the defaults.
    #[serde(skip)]
    pub properties: Properties,
}

impl Default for ImageFormatConfig {
    fn default() -> Self {
        Self {
            container_formats: strings(&[
                "ami",
                "ari",
                "aki",
                "bare",
                "ovf",
                "ova",
                "docker",
                "compressed",
            ]),
            disk_formats: strings(&[
                "ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "iso", "ploop",
            ]),
            vmdk_allowed_types: strings(&["streamOptimized", "monolithicSparse"]),
            require_image_format_match: true,
            gpt_safety_checks_nonfatal: Vec::new(),
            schema_file: None,
            properties: Properties::default(),
        }
    }
}

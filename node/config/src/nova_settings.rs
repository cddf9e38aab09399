//! Reads the settings of `nova-compute` that matter to an edge, from the files that oslo.config reads by default. The
//! files hold secrets, so errors quote no value.
//!
//! On Kolla hosts the edge gets only the options that `copy-nova-settings.sh` in the Ansible role names. Add new ones there.

use std::path::{Path, PathBuf};

use glimpse_base::text::ini::DEFAULT;

use crate::service_options::{ServiceFileError, ServiceOptions, default_files};

/// Nova's own default is the directory of its code, which the distributions replace with this one.
pub const STATE_PATH: &str = "/var/lib/nova";

const IMAGE_CACHE: &str = "image_cache";
const LIBVIRT: &str = "libvirt";
const REMOVES_UNUSED: &str = "remove_unused_base_images";
const MINIMUM_AGE: &str = "remove_unused_original_minimum_age_seconds";

/// Nova's settings. A reference to an option that no file sets, such as `$my_ip`, stays in the value.
#[derive(Debug, Clone)]
pub struct NovaSettings {
    /// `instances_path`.
    pub instances_path: String,
    /// `[image_cache] subdirectory_name`.
    pub base_directory: String,
    /// `force_raw_images`.
    pub force_raw_images: bool,
    /// `[libvirt] images_type`, with `default` resolved by `use_cow_images`.
    pub images_type: String,
    /// `preallocate_images` is `space`.
    pub preallocates: bool,
    /// `[libvirt] remote_filesystem_transport` is `rsync`.
    pub uses_rsync: bool,
    /// `[glance] verify_glance_signatures`.
    pub verifies_signatures: bool,
    /// `[libvirt] rescue_kernel_id` and `rescue_ramdisk_id`.
    pub rescue_kernel_and_ramdisk: Vec<String>,
    /// The age in seconds at which Nova removes an unused image, if it removes any.
    pub max_unused_seconds: Option<u64>,
}

impl NovaSettings {
    /// Reads `file`, and the [other files](default_files) that `nova-compute` reads with it. Blocks on disk I/O.
    pub fn read(file: &Path) -> Result<Self, ServiceFileError> {
        let options = read_nova_options(&default_files(file, "nova-compute")?)?;
        Ok(Self::from_options(&options))
    }

    /// Takes the settings from the result of [`read_nova_options`].
    pub fn from_options(options: &ServiceOptions) -> Self {
        let text = |group: &str, name: &str| options.text(group, name);
        let boolean = |group: &str, name: &str| options.boolean(group, name);
        let images_type = text(LIBVIRT, "images_type");
        let images_type = match images_type.as_str() {
            "" | "default" if boolean(DEFAULT, "use_cow_images") == Some(false) => "flat",
            "" | "default" => "qcow2",
            other => other,
        };
        let rescue =
            ["rescue_kernel_id", "rescue_ramdisk_id"].map(|name| options.get(LIBVIRT, name));
        let removes_unused = boolean(IMAGE_CACHE, REMOVES_UNUSED).unwrap_or(true);
        let minimum_age = text(IMAGE_CACHE, MINIMUM_AGE)
            .parse::<u64>()
            .unwrap_or(24 * 3600);
        Self {
            instances_path: text(DEFAULT, "instances_path"),
            base_directory: text(IMAGE_CACHE, "subdirectory_name"),
            force_raw_images: boolean(DEFAULT, "force_raw_images").unwrap_or(true),
            images_type: images_type.to_owned(),
            preallocates: text(DEFAULT, "preallocate_images") == "space",
            uses_rsync: text(LIBVIRT, "remote_filesystem_transport") == "rsync",
            verifies_signatures: boolean("glance", "verify_glance_signatures").unwrap_or(false),
            rescue_kernel_and_ramdisk: rescue.into_iter().flatten().collect(),
            max_unused_seconds: removes_unused.then_some(minimum_age),
        }
    }
}

impl Default for NovaSettings {
    fn default() -> Self {
        Self::from_options(&default_options())
    }
}

/// Reads exactly these files of `nova-compute`, on top of its defaults. Blocks on disk I/O.
pub fn read_nova_options(files: &[PathBuf]) -> Result<ServiceOptions, ServiceFileError> {
    let moved = [
        (
            "image_cache_subdirectory_name",
            IMAGE_CACHE,
            "subdirectory_name",
        ),
        (REMOVES_UNUSED, IMAGE_CACHE, REMOVES_UNUSED),
        (MINIMUM_AGE, IMAGE_CACHE, MINIMUM_AGE),
    ];
    let mut options = default_options();
    options.read(files, &moved)?;
    Ok(options)
}

fn default_options() -> ServiceOptions {
    let mut options = ServiceOptions::default();
    options.set(DEFAULT, "state_path", STATE_PATH);
    options.set(DEFAULT, "instances_path", "$state_path/instances");
    options.set(IMAGE_CACHE, "subdirectory_name", "_base");
    options
}

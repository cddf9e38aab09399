//! Reads the settings of `nova-compute` that matter to an edge, from the files that oslo.config reads by default. The
//! files hold secrets, so errors quote no value.
//!
//! On Kolla hosts the edge gets only the options that `copy-nova-settings.sh` in the Ansible role names. Add new ones there.

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
};

use glimpse_base::text::ini::{self, DEFAULT};

/// Nova's own default is the directory of its code, which the distributions replace with this one.
const STATE_PATH: &str = "/var/lib/nova";

/// The maximum number of references that are expanded for one value. This also ends cycles.
const MAX_REFERENCES: usize = 100;

const IMAGE_CACHE: &str = "image_cache";
const LIBVIRT: &str = "libvirt";
const REMOVES_UNUSED: &str = "remove_unused_base_images";
const MINIMUM_AGE: &str = "remove_unused_original_minimum_age_seconds";

/// Why Nova's configuration cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", path.display())]
pub struct NovaSettingsError {
    path: PathBuf,
    cause: io::Error,
}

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
    /// Reads `file`, `nova-compute.conf` beside it, and then the `*.conf` files in the `.d` directory of each. Later
    /// files override earlier ones, and at least one must exist. Blocks on disk I/O.
    pub fn read(file: &Path) -> Result<Self, NovaSettingsError> {
        let failed = |path: &Path, cause| NovaSettingsError {
            path: path.to_owned(),
            cause,
        };
        let main_files = [file.to_owned(), file.with_file_name("nova-compute.conf")];
        let mut files = main_files.to_vec();
        files.retain(|path| !matches!(path.try_exists(), Ok(false)));
        for main_file in main_files {
            let mut directory = main_file.into_os_string();
            directory.push(".d");
            let directory = Path::new(&directory);
            if directory.is_dir() {
                let found = ini::list_conf_files(directory, usize::MAX);
                files.extend(found.map_err(|cause| failed(directory, cause))?);
            }
        }
        if files.is_empty() {
            return Err(failed(file, io::Error::other("the file does not exist")));
        }
        let mut options = Options::new();
        for path in &files {
            options
                .read_ini_file(path)
                .map_err(|cause| failed(path, cause))?;
        }
        Ok(options.to_nova_settings())
    }
}

impl Default for NovaSettings {
    fn default() -> Self {
        Options::new().to_nova_settings()
    }
}

/// The last value of each option, by `group.name`.
struct Options(HashMap<String, String>);

impl Options {
    fn new() -> Self {
        let mut options = Self(HashMap::new());
        options.set(DEFAULT, "state_path", STATE_PATH);
        options.set(DEFAULT, "instances_path", "$state_path/instances");
        options.set(IMAGE_CACHE, "subdirectory_name", "_base");
        options
    }

    fn set(&mut self, group: &str, name: &str, value: &str) {
        self.0.insert(format!("{group}.{name}"), value.to_owned());
    }

    fn raw(&self, group: &str, name: &str) -> Option<&String> {
        self.0.get(&format!("{group}.{name}"))
    }

    fn read_ini_file(&mut self, path: &Path) -> io::Result<()> {
        let text = glimpse_base::text::read(path)?;
        let assignments = ini::parse(&text).map_err(io::Error::other)?;
        // An option's deprecated name overrides earlier files, but not its current name in the same file.
        for old in assignments.iter().filter(|found| found.group == DEFAULT) {
            let name = match old.name {
                "image_cache_subdirectory_name" => "subdirectory_name",
                REMOVES_UNUSED | MINIMUM_AGE => old.name,
                _ => continue,
            };
            self.set(IMAGE_CACHE, name, &old.value);
        }
        for found in &assignments {
            self.set(&ini::normalize_group(found.group), found.name, &found.value);
        }
        Ok(())
    }

    fn get(&self, group: &str, name: &str) -> Option<String> {
        Some(self.expand_option_references(group, self.raw(group, name)?, &mut 0))
    }

    /// Expands `$name`, `${name}` and `${group.name}` in a value of `group`, and counts them in `references`.
    fn expand_option_references(&self, group: &str, value: &str, references: &mut usize) -> String {
        let resolve = |key: &str| {
            *references += 1;
            let (group, name) = match key.split_once('.') {
                Some(qualified) => qualified,
                None if self.raw(group, key).is_some() => (group, key),
                None => (DEFAULT, key),
            };
            let value = self
                .raw(group, name)
                .filter(|_| *references <= MAX_REFERENCES);
            let value = value.map(|value| self.expand_option_references(group, value, references));
            Ok::<_, !>(value)
        };
        let Ok(text) = ini::expand_references(value, resolve);
        text
    }

    fn to_nova_settings(&self) -> NovaSettings {
        let text = |group: &str, name: &str| self.get(group, name).unwrap_or_default();
        let boolean = |group: &str, name: &str| ini::boolean(&text(group, name));
        let images_type = text(LIBVIRT, "images_type");
        let images_type = match images_type.as_str() {
            "" | "default" if boolean(DEFAULT, "use_cow_images") == Some(false) => "flat",
            "" | "default" => "qcow2",
            other => other,
        };
        let rescue = ["rescue_kernel_id", "rescue_ramdisk_id"].map(|name| self.get(LIBVIRT, name));
        let removes_unused = boolean(IMAGE_CACHE, REMOVES_UNUSED).unwrap_or(true);
        let minimum_age = text(IMAGE_CACHE, MINIMUM_AGE)
            .parse::<u64>()
            .unwrap_or(24 * 3600);
        NovaSettings {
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

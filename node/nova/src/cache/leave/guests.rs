//! Finds the guests that have a file of the view open, from the descriptors in `/proc`.
//!
//! Only the last two parts of each path count. The rest differs in a container, and is lost when the view is unmounted.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use crate::mount::layout::ImageName;

/// Returns the directory names of the instances whose process reads through the mount. Only root sees all processes.
pub fn find_guests_on_mount(instances: &Path) -> BTreeSet<String> {
    let mut guests = BTreeSet::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let descriptors = fs::read_dir(process.path().join("fd"))
            .into_iter()
            .flatten();
        let files: Vec<PathBuf> = descriptors
            .filter_map(|descriptor| fs::read_link(descriptor.ok()?.path()).ok())
            .collect();
        if files.iter().any(|file| is_in_view(file)) {
            guests.extend(files.iter().filter_map(|file| instance_of(file, instances)));
        }
    }
    guests
}

fn is_in_view(file: &Path) -> bool {
    // The edge and the mount have the backing file open, which has the same name.
    let is_backing_file = file
        .parent()
        .is_some_and(|it| it.ends_with(".glimpse/images"));
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    !is_backing_file
        && name
            .trim_end_matches(" (deleted)")
            .parse::<ImageName>()
            .is_ok()
}

fn instance_of(file: &Path, instances: &Path) -> Option<String> {
    let name = file.file_name()?.to_str()?;
    let instance = file.parent()?.file_name()?.to_str()?;
    (name.starts_with("disk") && instances.join(instance).is_dir()).then(|| instance.to_owned())
}

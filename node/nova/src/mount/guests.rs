//! Finds the guests that have a file of the view open, from the descriptors in `/proc`. Only root sees all processes.
//!
//! Only the last two parts of each path count. The rest differs in a container, and is lost when the view is unmounted.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use rustix::io::Errno;

use crate::mount::{
    layout::{ImageName, VIEW_FILE_SUFFIX},
    point::{Device, device_of},
};

/// Returns the directory names of the instances whose process reads through the mount.
pub fn find_guests_on_mount(instances: &Path) -> BTreeSet<String> {
    find_guests(instances, |_| true)
}

/// Returns the instances whose process has a file of a mount that has died. `own` is the calling mount's device.
pub(crate) fn find_guests_on_dead_mounts(instances: &Path, own: Device) -> BTreeSet<String> {
    find_guests(instances, |descriptor| {
        // A mount that waits for its own answer could never finish exiting, so its standby would not take over.
        device_of(descriptor).ok() != Some(own)
            && matches!(rustix::fs::statfs(descriptor), Err(Errno::NOTCONN))
    })
}

/// Returns the instances whose process has a descriptor of a file in the view for which `is_wanted` is true.
fn find_guests(instances: &Path, is_wanted: impl Fn(&Path) -> bool) -> BTreeSet<String> {
    let mut guests = BTreeSet::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let files = open_files(&process.path());
        if files
            .iter()
            .any(|(descriptor, file)| is_in_view(file) && is_wanted(descriptor))
        {
            let disks = files.iter().map(|(_, file)| file);
            guests.extend(disks.filter_map(|file| instance_of(file, instances)));
        }
    }
    guests
}

/// Returns the path of each descriptor of a process, and that of its file.
fn open_files(process: &Path) -> Vec<(PathBuf, PathBuf)> {
    let mut files = Vec::new();
    for descriptor in fs::read_dir(process.join("fd")).into_iter().flatten() {
        if let Ok(descriptor) = descriptor
            && let Ok(file) = fs::read_link(descriptor.path())
        {
            files.push((descriptor.path(), file));
        }
    }
    files
}

fn is_in_view(file: &Path) -> bool {
    // The edge and the mount have the backing file open, whose name differs only in the suffix.
    let is_backing_file = file
        .parent()
        .is_some_and(|directory| directory.ends_with(".glimpse/images"));
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.trim_end_matches(" (deleted)");
    // The files of a mount of release 0.3.0 have no suffix.
    let name = name.trim_end_matches(VIEW_FILE_SUFFIX);
    !is_backing_file && name.parse::<ImageName>().is_ok()
}

fn instance_of(file: &Path, instances: &Path) -> Option<String> {
    let name = file.file_name()?.to_str()?;
    let instance = file.parent()?.file_name()?.to_str()?;
    (name.starts_with("disk") && instances.join(instance).is_dir()).then(|| instance.to_owned())
}

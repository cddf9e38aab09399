//! Makes a command that root runs use the identity of the service's user. Otherwise it would create files that the
//! service cannot open, and pass checks that the service fails.
//!
//! Linux keeps the identity per thread, and a new thread inherits it. Switch before starting any thread.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use glimpse_cli::{
    arguments::ConfigFile,
    output::print_message,
    packaged::{EDGE_FILE, NODE_FILE},
};
use glimpse_config::Config;
use rustix::{
    process::{Gid, Uid, geteuid},
    thread,
};

use super::running_node::RunningNode;

/// Where a package or the installation from source puts the node's unit, and the user in it.
const NODE_UNITS: [&str; 3] = [
    "/usr/lib/systemd/system/glimpse.service",
    "/lib/systemd/system/glimpse.service",
    "/etc/systemd/system/glimpse.service",
];
const NODE_DROP_INS: &str = "/etc/systemd/system/glimpse.service.d";
const PACKAGE_USER: &str = "glimpse";

/// The group that every packaged unit runs with, whichever user it has.
const PACKAGE_GROUP: &str = "glimpse";

/// The working directory of the unit that reads each packaged file.
const WORKING_DIRECTORIES: [(&str, &str); 2] = [
    (NODE_FILE, "/var/lib/glimpse"),
    (EDGE_FILE, "/var/lib/glimpse-edge"),
];

/// The directory that systemd creates for an edge's sockets.
const RUNTIME_DIRECTORY: &str = "/run/glimpse";

/// Returns true if `path` is in a directory that does not exist yet, but that systemd creates when it starts a packaged
/// unit.
pub(super) fn is_left_to_systemd(config: &Config, path: &Path) -> bool {
    let mut path = path.to_owned();
    let mut directories = vec![Path::new(RUNTIME_DIRECTORY)];
    for (packaged, directory) in WORKING_DIRECTORIES {
        if config.file.as_deref() == Some(Path::new(packaged)) {
            path = Path::new(directory).join(path);
        }
        directories.push(Path::new(directory));
    }
    directories
        .iter()
        .any(|directory| path.starts_with(directory) && !directory.exists())
}

/// Becomes the user of the service that `file` configures. Load the configuration afterwards, so that a file which that
/// user cannot read is an error.
pub(super) fn switch(file: &ConfigFile) {
    // The command itself reports an invalid configuration.
    if let Ok(config) =
        glimpse_glance::load_without_cluster_ca(file.path().as_deref(), std::env::vars_os())
    {
        limit_access(&config);
    }
}

/// Gives up root's access for that of the service's user. Returns true if it did.
pub(super) fn limit_access(config: &Config) -> bool {
    ServiceUser::find(config).is_some_and(|user| user.report(user.set_all_ids()))
}

/// Gives up root's access for that of the user who owns the data in `data_dir`. Returns true if it did.
pub(super) fn switch_to_data_owner(data_dir: &Path) -> bool {
    ServiceUser::from_owner(data_dir)
        .filter(|user| geteuid().is_root() && !user.uid.is_root())
        .is_some_and(|user| user.report(user.set_all_ids()))
}

/// Gives up root's access for that of a file's owner. Does nothing for other users.
pub(super) fn become_owner(file: &fs::Metadata) -> io::Result<()> {
    let uid = file.uid();
    if !geteuid().is_root() || uid == 0 {
        return Ok(());
    }
    passwd_entry(uid)
        .and_then(|[name, _, _, gid, ..]| ServiceUser::from_account(&name, uid, &gid))
        .unwrap_or_else(|| ServiceUser::new(uid, file.gid(), Vec::new()))
        .set_all_ids()
}

/// Changes to the service's working directory if root has named a packaged file, so that its relative paths mean the
/// same as for the service. A directory that has a node of its own is not left.
pub(super) fn enter_working_directory(file: Option<&Path>) {
    for (packaged, directory) in WORKING_DIRECTORIES {
        if file == Some(Path::new(packaged))
            && geteuid().is_root()
            && !Config::default().node.data_dir.exists()
        {
            // The directory may not exist before the first start.
            let _ = std::env::set_current_dir(directory);
        }
    }
}

struct ServiceUser {
    name: String,
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl ServiceUser {
    /// Returns the user of the service, if this process runs as root and the service does not.
    fn find(config: &Config) -> Option<Self> {
        if !geteuid().is_root() {
            return None;
        }
        let data_dir = &config.node.data_dir;
        let user = match RunningNode::find(data_dir).and_then(|node| Self::from_process(&node)) {
            Some(user) => Some(user),
            None => Self::from_owner(data_dir)
                .filter(|user| !user.uid.is_root())
                .or_else(|| Self::from_package(config)),
        };
        user.filter(|user| !user.uid.is_root())
    }

    fn from_process(node: &RunningNode) -> Option<Self> {
        Some(Self::new(
            *node.ids("Uid:").first()?,
            *node.ids("Gid:").first()?,
            node.ids("Groups:"),
        ))
    }

    /// Returns the owner of the data, or else of the directory in which the data will be created.
    fn from_owner(data_dir: &Path) -> Option<Self> {
        let format = std::path::absolute(data_dir.join("FORMAT")).ok()?;
        let owner = format.ancestors().find_map(|path| path.metadata().ok())?;
        let Some([name, _, _, gid, _, _, shell]) = passwd_entry(owner.uid()) else {
            return format
                .exists()
                .then(|| Self::new(owner.uid(), owner.gid(), Vec::new()));
        };
        // Someone who uses sudo in their own directory will start the node with sudo too.
        if !(format.exists() || shell.ends_with("/nologin") || shell.ends_with("/false")) {
            return None;
        }
        Self::from_account(&name, owner.uid(), &gid)
    }

    /// Returns the user of the installed unit, who will fail on a data directory that belongs to root.
    fn from_package(config: &Config) -> Option<Self> {
        let has_unit = NODE_UNITS.iter().any(|unit| Path::new(unit).exists());
        if !has_unit || config.file.as_deref() != Some(Path::new(NODE_FILE)) {
            return None;
        }
        if is_unit_set_to_root(&NODE_UNITS.map(Path::new), Path::new(NODE_DROP_INS)) {
            return None;
        }
        let mut accounts = read_entries::<7>("/etc/passwd").into_iter();
        let [name, _, uid, gid, ..] = accounts.find(|entry| entry[0] == PACKAGE_USER)?;
        Self::from_account(&name, uid.parse().ok()?, &gid)
    }

    fn from_account(name: &str, uid: u32, gid: &str) -> Option<Self> {
        let mut groups = Vec::new();
        for [group, _, id, members] in read_entries::<4>("/etc/group") {
            if group == PACKAGE_GROUP || members.split(',').any(|member| member == name) {
                groups.extend(id.parse::<u32>().ok());
            }
        }
        Some(Self::new(uid, gid.parse().ok()?, groups))
    }

    fn new(uid: u32, gid: u32, groups: Vec<u32>) -> Self {
        Self {
            name: passwd_entry(uid).map_or_else(|| uid.to_string(), |[name, ..]| name),
            uid: Uid::from_raw_unchecked(uid),
            gid: Gid::from_raw_unchecked(gid),
            groups: groups.into_iter().map(Gid::from_raw_unchecked).collect(),
        }
    }

    fn set_all_ids(&self) -> io::Result<()> {
        thread::set_thread_groups(&self.groups)?;
        thread::set_thread_gid(self.gid)?;
        Ok(thread::set_thread_uid(self.uid)?)
    }

    /// Prints the result of a switch, and returns true if it succeeded. Root may lack the right in a container.
    fn report(&self, result: io::Result<()>) -> bool {
        let name = &self.name;
        print_message(&match &result {
            Ok(()) => format!("running as the service's user {name}"),
            Err(cause) => format!("warning: cannot switch to the service's user {name}: {cause}"),
        });
        result.is_ok()
    }
}

/// Returns true if the operator has made the unit run as root. As for systemd, the last `User=` counts, and drop-ins
/// follow the unit in the order of their names.
fn is_unit_set_to_root(units: &[&Path], drop_ins: &Path) -> bool {
    let entries = fs::read_dir(drop_ins).into_iter().flatten().flatten();
    let mut drop_ins = Vec::from_iter(entries.map(|entry| entry.path()));
    drop_ins.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "conf")
    });
    drop_ins.sort();

    let mut is_root = false;
    for file in units
        .iter()
        .copied()
        .chain(drop_ins.iter().map(AsRef::as_ref))
    {
        for line in fs::read_to_string(file).unwrap_or_default().lines() {
            if let Some((key, user)) = line.split_once('=')
                && key.trim() == "User"
            {
                is_root = matches!(user.trim(), "" | "root" | "0");
            }
        }
    }
    is_root
}

fn passwd_entry(uid: u32) -> Option<[String; 7]> {
    let uid = uid.to_string();
    read_entries::<7>("/etc/passwd")
        .into_iter()
        .find(|entry| entry[2] == uid)
}

/// Reads the lines of a file that have `N` fields separated by colons.
fn read_entries<const N: usize>(path: &str) -> Vec<[String; N]> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines()
        .filter_map(|line| {
            Vec::from_iter(line.split(':').map(str::to_owned))
                .try_into()
                .ok()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_drop_in_decides_whether_the_unit_runs_as_root() {
        let folder = tempfile::tempdir().unwrap();
        let unit = folder.path().join("glimpse.service");
        for (file, text, is_root) in [
            ("glimpse.service", "[Service]\nUser=glimpse\n", false),
            ("10.conf.disabled", "User=root\n", false),
            ("10.conf", "[Service]\r\nUser = root\r\n", true),
            ("20.conf", "User=glimpse\n#User=root\n", false),
            ("30.conf", "User=\n", true),
        ] {
            fs::write(folder.path().join(file), text).unwrap();
            assert_eq!(
                is_unit_set_to_root(&[&unit], folder.path()),
                is_root,
                "{file}"
            );
        }
    }
}

//! Ownership of a store's directory. A marker file records which store of which cluster the directory belongs to.
//!
//! Neither an empty mount point nor a directory of unrelated files has a marker. An unmounted disk is thus never
//! mistaken for an empty store, and no object is written, removed or reported missing there.
//!
//! A store's first directory is marked automatically if it is empty. A directory that contains files, or that replaces
//! a lost one, is claimed only after an operator has created an empty marker in it.

use std::{
    ffi::OsStr,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use glimpse_base::durable;

use super::disk::create_dir_all_durably;

/// File name of the marker. It cannot collide with a key or a temporary upload.
pub const MARKER: &str = ".glimpse-store";
/// The marker format version that this build writes and reads.
const VERSION: &str = "1";
/// File name prefix of a marker that is still being written.
const TEMP_MARKER_PREFIX: &str = ".glimpse-store.new";

/// The owner of a directory: one store of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The cluster's id.
    pub cluster: String,
    /// The store's name.
    pub store: String,
}

/// Why a store cannot use a directory. The messages contain paths and are meant for operators.
#[derive(Debug, thiserror::Error)]
pub enum NotOurs {
    /// The directory is missing or has no marker.
    #[error(
        "{} is missing or has no {MARKER} in it: mount its disk. To use a different directory, empty or with images, \
         create an empty file {MARKER} there and start the node again",
        dir.display()
    )]
    Unmarked {
        /// The directory.
        dir: PathBuf,
    },
    /// The store has never had a directory, and the one that it would claim is not empty.
    #[error(
        "{} is not empty (it contains {found:?}). To use it with its contents, create an empty file {MARKER} in it \
         and start the node again",
        dir.display()
    )]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
        /// The name of one entry in the directory.
        found: String,
    },
    /// The marker file is empty. The node writes the owner into it at its next start.
    #[error("{} has an empty {MARKER}: start the node again to use this directory", dir.display())]
    Blank {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory belongs to another store.
    #[error(
        "{} belongs to store {:?} of cluster {}, according to its {MARKER}. Give each store of each cluster its own \
         directory. If only the marker is damaged, empty it and start the node again",
        dir.display(), owner.store, owner.cluster
    )]
    Other {
        /// The directory.
        dir: PathBuf,
        /// The owner that the marker names.
        owner: Owner,
    },
    /// The marker's contents are not recognized.
    #[error(
        "{}: this version does not recognize the store marker. If it is damaged, empty it and start the node again",
        path.display()
    )]
    Unknown {
        /// The path of the marker.
        path: PathBuf,
    },
    /// A file system call failed.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The path that was accessed.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
}

impl Owner {
    /// Verifies that the directory's marker file names this owner. Returns a cutoff time: every file that was there
    /// before the store claimed the directory was last modified at or before it. Blocks.
    pub fn check(&self, dir: &Path) -> Result<SystemTime, NotOurs> {
        let path = dir.join(MARKER);
        let read = fs::read_to_string(&path)
            .and_then(|text| Ok((text, fs::symlink_metadata(&path)?.modified()?)));
        let dir = || dir.to_owned();
        let (text, since) = match read {
            Ok(read) => read,
            Err(cause)
                if matches!(cause.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Err(NotOurs::Unmarked { dir: dir() });
            }
            Err(cause) if cause.kind() == ErrorKind::InvalidData => {
                return Err(NotOurs::Unknown { path });
            }
            Err(cause) => return Err(NotOurs::Io { path, cause }),
        };
        if text.is_empty() {
            return Err(NotOurs::Blank { dir: dir() });
        }
        match Self::parse_marker(&text) {
            Some(owner) if owner == *self => Ok(parse_marker_cutoff_time(&text).unwrap_or(since)),
            Some(owner) => Err(NotOurs::Other { dir: dir(), owner }),
            None => Err(NotOurs::Unknown { path }),
        }
    }

    /// Returns the ID of a marked directory. It is the same on every node that mounts the directory, but also in a copy
    /// of it. For an older marker without an ID, its modification time is used. Blocks.
    pub fn directory_id(dir: &Path) -> io::Result<String> {
        let path = dir.join(MARKER);
        if let Some(id) = marker_file_field(&fs::read_to_string(&path)?, "id") {
            return Ok(id.to_owned());
        }
        let age = fs::metadata(&path)?.modified()?.duration_since(UNIX_EPOCH);
        // Use whole seconds, because some network file system clients see no finer timestamps.
        Ok(age.unwrap_or_default().as_secs().to_string())
    }

    /// Gives a marked directory a new ID. Its owner stays, and so does the set of files that predate the claim. Blocks.
    pub fn renew_directory_id(dir: &Path) -> Result<(), NotOurs> {
        let path = dir.join(MARKER);
        let text = fs::read_to_string(&path).map_err(io_error_mapper_for_path(&path))?;
        let owner = Self::parse_marker(&text).ok_or(NotOurs::Unknown { path })?;
        let since = owner.check(dir)?.duration_since(UNIX_EPOCH);
        owner.write_marker_with_cutoff(dir, since.unwrap_or_default())
    }

    /// Claims the directory at startup, writing the marker if needed. `known` means that the store has had a directory
    /// before, so a missing one is not created. Blocks.
    pub fn claim(&self, dir: &Path, known: bool) -> Result<(), NotOurs> {
        let claimed = match self.claimable(dir, known) {
            Ok(false) => return Ok(()),
            Ok(true) => create_dir_all_durably(dir, 0o777)
                .map_err(io_error_mapper_for_path(dir))
                .and_then(|()| self.write_marker(dir)),
            Err(problem) => Err(problem),
        };
        // Ignore an error if the marker now names this owner: another node may have claimed the directory meanwhile.
        claimed.or_else(|problem| self.check(dir).map(drop).map_err(|_| problem))
    }

    /// Performs the checks of [`Owner::claim`] without changing anything. Returns whether a marker needs to be written.
    /// Blocks.
    pub fn claimable(&self, dir: &Path, known: bool) -> Result<bool, NotOurs> {
        match self.check(dir) {
            Ok(_) => Ok(false),
            Err(NotOurs::Unmarked { .. }) if !known => require_empty_directory(dir).map(|()| true),
            Err(NotOurs::Blank { .. }) => Ok(true),
            Err(other) => Err(other),
        }
    }

    /// Transfers the directory to the owner `to`. All existing files then count as not written by that store, because
    /// it may not know whose data they hold. Does nothing if the marker file is missing or empty. Blocks.
    pub fn transfer_to(&self, dir: &Path, to: &Self) -> Result<(), NotOurs> {
        match self.check(dir) {
            Ok(_) => to.write_marker(dir),
            Err(NotOurs::Unmarked { .. } | NotOurs::Blank { .. }) => Ok(()),
            Err(other) => Err(other),
        }
    }

    /// Returns true if a file was in the directory before the store claimed it, judging by its modification time. If a
    /// clock error or a copy makes one of the store's own files look that old, it is merely never removed as an orphan.
    pub(super) fn file_predates_claim(
        dir: &Path,
        name: &str,
        since: SystemTime,
    ) -> io::Result<bool> {
        Ok(fs::symlink_metadata(dir.join(name))?.modified()? <= since)
    }

    fn write_marker(&self, dir: &Path) -> Result<(), NotOurs> {
        let since = newest_mtime(dir).map_err(io_error_mapper_for_path(dir))?;
        self.write_marker_with_cutoff(dir, since)
    }

    fn write_marker_with_cutoff(&self, dir: &Path, since: Duration) -> Result<(), NotOurs> {
        // The time and process ID keep the temporary marker's name and the directory's ID distinct from another node's.
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let nanos = now.unwrap_or_default().as_nanos();
        let unique = format!("{nanos}-{}", std::process::id());
        let path = dir.join(MARKER);
        let new = dir.join(format!("{TEMP_MARKER_PREFIX}{unique}"));
        let marker = self.format_marker(since, &unique);
        durable::replace(&path, &new, 0o666, marker.as_bytes())
            .map_err(io_error_mapper_for_path(&path))
    }

    fn format_marker(&self, since: Duration, id: &str) -> String {
        let Self { cluster, store } = self;
        format!(
            "# A store of images: the files here are not to be touched by others.\n\
             version = {VERSION}\ncluster = {cluster}\nstore = {store}\nsince = {}\nid = {id}\n",
            since.as_nanos()
        )
    }

    fn parse_marker(text: &str) -> Option<Self> {
        if marker_file_field(text, "version")? != VERSION {
            return None;
        }
        Some(Self {
            cluster: marker_file_field(text, "cluster")?.to_owned(),
            store: marker_file_field(text, "store")?.to_owned(),
        })
    }
}

fn marker_file_field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once(" = "));
    let (_, value) = pairs.find(|(name, _)| *name == key)?;
    Some(value)
}

/// Returns the marker's `since` value, the newest file time in the directory when the store claimed it. Older markers
/// have none, and the caller then uses the marker's own modification time.
fn parse_marker_cutoff_time(text: &str) -> Option<SystemTime> {
    let nanoseconds = marker_file_field(text, "since")?.parse().ok()?;
    UNIX_EPOCH.checked_add(Duration::from_nanos(nanoseconds))
}

/// Returns true if `name` is a symbolic link that was in the directory before a store claimed it. Blocks.
pub(super) fn is_link_from_before_claim(dir: &Path, name: &str) -> bool {
    let marker = fs::read_to_string(dir.join(MARKER)).unwrap_or_default();
    let Some(since) = parse_marker_cutoff_time(&marker) else {
        return false;
    };
    fs::symlink_metadata(dir.join(name))
        .is_ok_and(|link| link.is_symlink() && link.modified().is_ok_and(|at| at <= since))
}

/// Returns the latest modification time in the directory, since the Unix epoch, or zero if the directory is empty.
/// Unlike the current time, it can be compared with other file times even if the file server's clock differs from ours.
fn newest_mtime(dir: &Path) -> io::Result<Duration> {
    let mut newest = Duration::ZERO;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() != MARKER && !is_ignored_directory_entry(&entry.file_name()) {
            let changed = entry.metadata()?.modified()?.duration_since(UNIX_EPOCH);
            newest = newest.max(changed.unwrap_or_default());
        }
    }
    Ok(newest)
}

/// Returns true for entries that are ignored when deciding whether a directory is empty.
fn is_ignored_directory_entry(name: &OsStr) -> bool {
    name == "lost+found" || name.to_string_lossy().starts_with(TEMP_MARKER_PREFIX)
}

fn io_error_mapper_for_path(path: &Path) -> impl FnOnce(io::Error) -> NotOurs {
    let path = path.to_owned();
    move |cause| NotOurs::Io { path, cause }
}

fn require_empty_directory(dir: &Path) -> Result<(), NotOurs> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        // A missing directory will be created.
        Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(()),
        Err(cause) => return Err(io_error_mapper_for_path(dir)(cause)),
    };
    for entry in entries {
        let found = entry.map_err(io_error_mapper_for_path(dir))?.file_name();
        if !is_ignored_directory_entry(&found) {
            return Err(NotOurs::NotEmpty {
                dir: dir.to_owned(),
                found: found.to_string_lossy().into_owned(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    fn owner(store: &str) -> Owner {
        Owner {
            cluster: "c".to_owned(),
            store: store.to_owned(),
        }
    }

    #[test]
    fn first_store_claim_creates_directory_with_owner_marker() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("images");
        assert!(matches!(
            owner("a").check(&dir),
            Err(NotOurs::Unmarked { .. })
        ));
        owner("a").claim(&dir, false).unwrap();
        owner("a").claim(&dir, false).unwrap();
        owner("a").claim(&dir, true).unwrap();
        owner("a").check(&dir).unwrap();
        // A freshly mounted file system counts as empty too.
        let mounted = temp.path().join("mounted");
        fs::create_dir_all(mounted.join("lost+found")).unwrap();
        owner("b").claim(&mounted, false).unwrap();
        // Missing parents are created only for a new store.
        let deep = temp.path().join("not/there/images");
        assert!(matches!(
            owner("c").claim(&deep, true),
            Err(NotOurs::Unmarked { .. })
        ));
        assert!(!temp.path().join("not").exists());
        owner("c").claim(&deep, false).unwrap();
        owner("c").check(&deep).unwrap();
    }

    #[test]
    fn directory_with_new_id_keeps_its_owner_and_its_files() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        owner("a").claim(dir, false).unwrap();
        fs::write(dir.join("put"), "").unwrap();
        let id = Owner::directory_id(dir).unwrap();

        Owner::renew_directory_id(dir).unwrap();
        assert_ne!(Owner::directory_id(dir).unwrap(), id);
        let since = owner("a").check(dir).unwrap();
        assert!(!Owner::file_predates_claim(dir, "put", since).unwrap());
    }

    #[test]
    fn non_utf8_owner_marker_file_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join(MARKER), b"version = 1\xff").unwrap();
        let refused = owner("a").claim(temp.path(), true).unwrap_err();
        assert!(matches!(refused, NotOurs::Unknown { .. }), "{refused}");
    }

    #[test]
    fn concurrent_directory_claims_by_same_owner_succeed() {
        let temp = tempfile::tempdir().unwrap();
        for round in 0..50 {
            let dir = temp.path().join(round.to_string());
            std::thread::scope(|scope| {
                let claims = [(); 4].map(|()| scope.spawn(|| owner("a").claim(&dir, false)));
                for claim in claims {
                    claim.join().unwrap().unwrap();
                }
            });
            owner("a").check(&dir).unwrap();
        }
    }

    #[test]
    fn replaced_store_directory_requires_empty_marker_file() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("images");
        for _ in 0..2 {
            let refused = owner("a").claim(&dir, true).unwrap_err();
            assert!(matches!(refused, NotOurs::Unmarked { .. }), "{refused}");
            let text = refused.to_string();
            assert!(text.contains(&dir.display().to_string()), "{text}");
            fs::create_dir_all(&dir).unwrap();
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
        fs::write(dir.join(MARKER), "").unwrap();
        assert!(matches!(owner("a").check(&dir), Err(NotOurs::Blank { .. })));
        owner("a").claim(&dir, true).unwrap();
        owner("a").check(&dir).unwrap();
    }

    #[test]
    fn store_does_not_own_files_predating_directory_claim() {
        let temp = tempfile::tempdir().unwrap();
        let old = File::create(temp.path().join("old")).unwrap();
        let hour = std::time::Duration::from_secs(3600);
        old.set_modified(SystemTime::now() - hour).unwrap();
        let refused = owner("a").claim(temp.path(), false).unwrap_err();
        assert!(
            matches!(refused, NotOurs::NotEmpty { ref found, .. } if found == "old"),
            "{refused}"
        );
        assert!(!temp.path().join(MARKER).exists());
        fs::write(temp.path().join(MARKER), "").unwrap();
        owner("a").claim(temp.path(), false).unwrap();
        let since = owner("a").check(temp.path()).unwrap();
        assert!(Owner::file_predates_claim(temp.path(), "old", since).unwrap());
        fs::write(temp.path().join("new"), "").unwrap();
        assert!(!Owner::file_predates_claim(temp.path(), "new", since).unwrap());
    }

    #[test]
    fn file_ownership_uses_recorded_cutoff_not_marker_mtime() {
        let temp = tempfile::tempdir().unwrap();
        let ahead = SystemTime::now() + Duration::from_secs(86_400);
        let touch = |name: &str| {
            let file = File::options().write(true).open(temp.path().join(name));
            file.unwrap().set_modified(ahead).unwrap();
        };
        let is_foreign = |name: &str| {
            let since = owner("a").check(temp.path()).unwrap();
            Owner::file_predates_claim(temp.path(), name, since).unwrap()
        };
        owner("a").claim(temp.path(), false).unwrap();
        touch(MARKER);
        fs::write(temp.path().join("put"), "").unwrap();
        assert!(!is_foreign("put"));
        // Claim the directory through an empty marker dated in the future. Which files predate the claim must depend on
        // their own modification times, not on the marker's.
        fs::write(temp.path().join(MARKER), "").unwrap();
        touch(MARKER);
        owner("a").claim(temp.path(), true).unwrap();
        assert!(is_foreign("put"));
        let later = File::create(temp.path().join("later")).unwrap();
        later
            .set_modified(SystemTime::now() + Duration::from_secs(1))
            .unwrap();
        assert!(!is_foreign("later"));
        // For a marker without a `since` line, files no newer than the marker itself count as predating the claim.
        let text = fs::read_to_string(temp.path().join(MARKER)).unwrap();
        let (text, _) = text.split_once("since").unwrap();
        fs::write(temp.path().join(MARKER), text).unwrap();
        touch(MARKER);
        assert!(is_foreign("later"));
    }

    #[test]
    fn checking_if_directory_is_claimable_writes_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("images");
        assert!(owner("a").claimable(&dir, false).unwrap());
        assert!(owner("a").claimable(&dir, true).is_err());
        assert!(!dir.exists());
        fs::create_dir(&dir).unwrap();
        assert!(owner("a").claimable(&dir, false).unwrap());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
        owner("a").claim(&dir, false).unwrap();
        assert!(!owner("a").claimable(&dir, true).unwrap());
    }

    #[test]
    fn marker_of_another_owner_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        owner("theirs").claim(temp.path(), false).unwrap();
        let before = fs::read(temp.path().join(MARKER)).unwrap();
        let stranger = Owner {
            cluster: "d".to_owned(),
            ..owner("theirs")
        };
        for other in [owner("ours"), stranger] {
            for known in [false, true] {
                let refused = other.claim(temp.path(), known).unwrap_err();
                assert!(
                    matches!(refused, NotOurs::Other { ref owner, .. } if owner.store == "theirs"),
                    "{refused}"
                );
            }
        }
        assert_eq!(fs::read(temp.path().join(MARKER)).unwrap(), before);
        for text in ["version = 2\n", "x", "version = 1\nstore = a\n"] {
            fs::write(temp.path().join(MARKER), text).unwrap();
            let refused = owner("a").claim(temp.path(), false);
            assert!(matches!(refused, Err(NotOurs::Unknown { .. })), "{text}");
        }
    }
}

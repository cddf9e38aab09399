//! Durable storage for manifests as content-addressed files: `<dir>/<first two hex digits>/<digest>`.
//!
//! A manifest is written to a temporary file, synced and renamed into place. It is verified against its digest on every
//! read.

use std::{
    fs,
    io::{self, ErrorKind},
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use glimpse_base::durable;
use parking_lot::Mutex;

use crate::{
    errors::{Error, is_transient_io_error, none_if_not_found},
    manifest::{Manifest, ManifestName},
};

/// File name prefix of temporary files.
const TEMP_PREFIX: &str = "tmp-";

/// A directory that stores manifests durably, keyed by digest.
pub struct Manifests {
    dir: PathBuf,
    next_temporary: AtomicU64,
    /// Held while a file is renamed into place or removed, so that `remove_older` cannot delete a manifest that `put`
    /// has just stored again.
    rename_lock: Mutex<()>,
}

impl Manifests {
    /// Opens the directory, creating it if needed. Only one process may have it open at a time.
    pub fn open(dir: PathBuf) -> Result<Self, Error> {
        let open = || {
            fs::create_dir_all(&dir)?;
            for entry in fs::read_dir(&dir)? {
                let entry = entry?;
                // Remove temporary files left behind by a crash.
                if entry.file_name().to_string_lossy().starts_with(TEMP_PREFIX) {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        open().map_err(|error| Error::from_disk_error("manifests", &error))?;
        Ok(Self {
            dir,
            next_temporary: AtomicU64::new(0),
            rename_lock: Mutex::default(),
        })
    }

    /// Stores a manifest durably and returns its digest. Storing it again is not an error. Blocks.
    pub fn put(&self, manifest: &Manifest) -> Result<ManifestName, Error> {
        let (name, body) = manifest.encode();
        // Write even if the file exists, since it may be corrupt or not yet durable.
        match self.write(name, &body) {
            Ok(()) => Ok(name),
            Err(error) => Err(Error::from_disk_error("manifest", &error)),
        }
    }

    /// Reads and verifies a manifest. Returns `None` if it is not stored. An entry that is permanently unreadable,
    /// because of a disk fault or because it is not a file, is reported as a bad manifest. Blocks.
    pub fn get(&self, name: ManifestName) -> Result<Option<Manifest>, Error> {
        let (subdir, file) = self.dir_and_file_name(name);
        match fs::read(subdir.join(file)) {
            Ok(body) => Manifest::decode(name, body).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if is_transient_io_error(&error) => {
                Err(Error::from_disk_error("manifest", &error))
            }
            Err(error) => {
                tracing::warn!(manifest = ?name, %error, "a manifest cannot be read");
                Err(Error::BadManifest)
            }
        }
    }

    /// Lists up to `limit` digests greater than `after`, in order, each with the time since the manifest was last
    /// stored. Ignores unrelated files. Blocks.
    pub fn list(
        &self,
        after: Option<ManifestName>,
        limit: usize,
    ) -> Result<Vec<(ManifestName, Duration)>, Error> {
        let list = || {
            let mut found = Vec::new();
            let first = after.map_or(0, |name| name.0[0]);
            for prefix in first..=u8::MAX {
                let mut names = self.list_subdirectory(prefix)?;
                names.retain(|name| after.is_none_or(|after| *name > after));
                names.sort_unstable();
                for name in names {
                    if found.len() == limit {
                        return Ok(found);
                    }
                    found.extend(self.time_since_stored(name)?.map(|age| (name, age)));
                }
            }
            Ok(found)
        };
        list().map_err(|error| Error::from_disk_error("manifests", &error))
    }

    /// Removes a manifest if it was last stored at least `age` ago, and returns whether it did. Blocks.
    pub fn remove_older(&self, name: ManifestName, age: Duration) -> Result<bool, Error> {
        let (subdir, file) = self.dir_and_file_name(name);
        let remove = || {
            let guard = self.rename_lock.lock();
            if self
                .time_since_stored(name)?
                .is_none_or(|found| found < age)
            {
                return Ok(false);
            }
            fs::remove_file(subdir.join(file))?;
            drop(guard);
            // No sync is needed: if a crash undoes the removal, the file is removed again later.
            Ok(true)
        };
        remove().map_err(|error| Error::from_disk_error("manifest", &error))
    }

    fn list_subdirectory(&self, prefix: u8) -> io::Result<Vec<ManifestName>> {
        let entries = none_if_not_found(fs::read_dir(self.dir.join(format!("{prefix:02x}"))))?;
        let mut names = Vec::new();
        for entry in entries.into_iter().flatten() {
            let name = entry?.file_name();
            let name = name.to_str().and_then(|name| {
                let lower = !name.bytes().any(|byte| byte.is_ascii_uppercase());
                lower.then(|| blake3::Hash::from_hex(name).ok()).flatten()
            });
            names.extend(name.map(|hash| ManifestName(*hash.as_bytes())));
        }
        names.retain(|name| name.0[0] == prefix);
        Ok(names)
    }

    /// Returns the time since the manifest was last stored, or `None` if it is not stored.
    fn time_since_stored(&self, name: ManifestName) -> io::Result<Option<Duration>> {
        let (subdir, file) = self.dir_and_file_name(name);
        let modified = fs::metadata(subdir.join(file)).and_then(|found| found.modified());
        Ok(none_if_not_found(modified)?.map(|time| time.elapsed().unwrap_or_default()))
    }

    fn write(&self, name: ManifestName, body: &[u8]) -> io::Result<()> {
        let (subdir, file) = self.dir_and_file_name(name);
        let number = self.next_temporary.fetch_add(1, Ordering::Relaxed);
        let temporary = self.dir.join(format!("{TEMP_PREFIX}{number}"));
        let temporary = durable::write_temporary(&temporary, 0o666, body)?;
        match fs::create_dir(&subdir) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        let guard = self.rename_lock.lock();
        temporary.persist(subdir.join(file))?;
        drop(guard);
        durable::sync_directory(&subdir)?;
        // Sync the subdirectory's own entry too. A concurrent call may have created it without syncing yet.
        durable::sync_directory(&self.dir)
    }

    /// Returns the subdirectory and file name of a manifest.
    fn dir_and_file_name(&self, name: ManifestName) -> (PathBuf, String) {
        let hex = format!("{name:?}");
        let subdir = self.dir.join(hex.get(..2).unwrap_or_default());
        (subdir, hex)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::ManifestBuilder;

    fn manifest(data: &[u8]) -> Manifest {
        let mut builder = ManifestBuilder::new();
        builder.update(data);
        builder.finish()
    }

    #[test]
    fn stored_manifest_persists_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        let manifests = Manifests::open(dir.path().join("manifests")).unwrap();
        let one = manifest(b"one");
        let name = manifests.put(&one).unwrap();
        assert_eq!(manifests.put(&one).unwrap(), name);
        drop(manifests);
        let manifests = Manifests::open(dir.path().join("manifests")).unwrap();
        assert_eq!(manifests.get(name).unwrap(), Some(one));
        assert!(manifests.remove_older(name, Duration::ZERO).unwrap());
        assert_eq!(manifests.get(name).unwrap(), None);
        assert!(!manifests.remove_older(name, Duration::ZERO).unwrap());
    }

    #[test]
    fn storing_manifest_again_resets_its_listed_age() {
        let dir = tempfile::tempdir().unwrap();
        let manifests = Manifests::open(dir.path().to_owned()).unwrap();
        let mut names: Vec<_> = (0..100_u32)
            .map(|number| manifests.put(&manifest(&number.to_le_bytes())).unwrap())
            .collect();
        names.sort_unstable();
        let subdir = dir.path().join(&format!("{:?}", names[0])[..2]);
        fs::write(subdir.join("notes.txt"), "not ours").unwrap();
        let mut listed = Vec::new();
        loop {
            let page = manifests.list(listed.last().copied(), 16).unwrap();
            assert!(page.len() <= 16);
            if page.is_empty() {
                break;
            }
            listed.extend(page.iter().map(|(name, _)| *name));
        }
        assert_eq!(listed, names);
        // Backdate one manifest by an hour, then store it again.
        let hour = Duration::from_secs(3600);
        let old = SystemTime::now() - hour;
        let again = manifest(&7_u32.to_le_bytes());
        let (subdir, file) = manifests.dir_and_file_name(manifests.put(&again).unwrap());
        let file = fs::File::options()
            .write(true)
            .open(subdir.join(file))
            .unwrap();
        file.set_modified(old).unwrap();
        let (name, _) = again.encode();
        let found = manifests.list(None, 1000).unwrap();
        let aged: Vec<_> = found.iter().filter(|(_, age)| *age >= hour).collect();
        assert_eq!(
            aged.iter().map(|(name, _)| *name).collect::<Vec<_>>(),
            [name]
        );
        manifests.put(&again).unwrap();
        assert!(!manifests.remove_older(name, hour).unwrap());
        assert_eq!(manifests.get(name).unwrap(), Some(again));
    }

    #[test]
    fn put_repairs_corrupt_manifest_file() {
        let dir = tempfile::tempdir().unwrap();
        let manifests = Manifests::open(dir.path().to_owned()).unwrap();
        let one = manifest(b"one");
        let name = manifests.put(&one).unwrap();
        let (subdir, file) = manifests.dir_and_file_name(name);
        let path = subdir.join(file);
        let body = fs::read(&path).unwrap();
        for damaged in [&body[..body.len() - 1], b"", &[&body[..], b"x"].concat()] {
            fs::write(&path, damaged).unwrap();
            assert_eq!(manifests.get(name), Err(Error::BadManifest));
        }
        manifests.put(&one).unwrap();
        assert_eq!(manifests.get(name).unwrap(), Some(one.clone()));
        // Replace the file with a directory, then its subdirectory with a file.
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(manifests.get(name), Err(Error::BadManifest));
        fs::remove_dir_all(&subdir).unwrap();
        fs::write(&subdir, "").unwrap();
        assert_eq!(manifests.get(name), Err(Error::BadManifest));
    }

    #[test]
    fn opening_manifest_store_removes_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("tmp-7"), "half").unwrap();
        Manifests::open(dir.path().to_owned()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

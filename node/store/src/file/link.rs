//! Decides whether a staged file can become an object of a store by a hard link, and prepares it for that.

use std::{
    fs::File,
    io,
    os::unix::fs::{MetadataExt as _, fchown},
};

use rustix::fs::{Timespec, Timestamps, UTIME_NOW, fgetxattr, futimens};

/// The extended attributes that control access. A new file inherits them from its directory, but a link does not.
const ACCESS_ATTRIBUTES: [&str; 3] = [
    "system.posix_acl_access",
    "system.nfs4_acl",
    "security.selinux",
];

/// The largest value of an extended attribute on Linux.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Gives `file` the group and mode of `model`, which the store has just created, and the current time. Fails if the two
/// would still differ, so that the data is copied instead. Blocks.
pub(super) fn make_like_new_file(file: &File, model: &File) -> io::Result<()> {
    let (found, wanted) = (file.metadata()?, model.metadata()?);
    if found.dev() != wanted.dev() {
        return Err(io::ErrorKind::CrossesDevices.into());
    }
    // The other name may be another store's copy, which must not share its damage with this one.
    if !found.is_file() || found.nlink() != 1 {
        return Err(io::Error::other("it is not a regular file with one name"));
    }
    // After a failure, a resumable upload opens its file for writing again.
    if wanted.mode() & 0o200 == 0 {
        return Err(io::Error::other("the store's files are read-only"));
    }
    let has_same_rules = ACCESS_ATTRIBUTES
        .iter()
        .all(|name| read_attribute(file, name) == read_attribute(model, name));
    if found.uid() != wanted.uid() || !has_same_rules {
        return Err(io::Error::other("its owner, ACL or label differs"));
    }

    if found.gid() != wanted.gid() {
        fchown(file, None, Some(wanted.gid()))?;
    }
    file.set_permissions(wanted.permissions())?;

    // A file that is older than the store's claim on its directory would count as another program's.
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    Ok(futimens(file, &times)?)
}

fn read_attribute(file: &File, name: &str) -> rustix::io::Result<Vec<u8>> {
    let mut value = vec![0_u8; MAX_ATTRIBUTE_BYTES];
    let len = fgetxattr(file, name, value.as_mut_slice())?;
    value.truncate(len);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::MetadataExt as _,
        path::{Path, PathBuf},
        time::{Duration, UNIX_EPOCH},
    };

    use bytes::Bytes;

    use crate::{
        Store as _, Write,
        file::{Config, FileStore},
    };

    const SIZE: u64 = 1 << 20;

    /// Creates an old file that has only a hole.
    fn stage(dir: &Path) -> PathBuf {
        let path = dir.join("staged");
        let file = fs::File::create(&path).unwrap();
        file.set_len(SIZE).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        path
    }

    fn open(dir: &Path, thin: bool, mode: u32) -> FileStore {
        let mut config = Config::new(dir.join("store"));
        config.thin_provisioning = thin;
        config.file_mode = Some(mode);
        FileStore::open(config).unwrap()
    }

    async fn write(store: &FileStore, key: &str, source: &Path) -> Box<dyn Write> {
        let mut writer = store.put(key, Some(SIZE)).await.unwrap();
        writer.offer_file(source).await.unwrap();
        let data = Bytes::from(fs::read(source).unwrap());
        writer.write(data).await.unwrap();
        writer
    }

    #[tokio::test]
    async fn offered_file_becomes_only_one_object() {
        let dir = tempfile::tempdir().unwrap();
        let (source, store) = (stage(dir.path()), open(dir.path(), true, 0o640));

        let aborted = write(&store, "first", &source).await;
        assert_eq!(store.remove_unfinished().await.unwrap(), 0);
        assert!(!dir.path().join("store/first").exists());
        aborted.abort().await.unwrap();
        assert_eq!(fs::read_dir(dir.path().join("store")).unwrap().count(), 0);

        for (key, is_linked) in [("first", true), ("second", false)] {
            write(&store, key, &source).await.finish().await.unwrap();
            let object = dir.path().join("store").join(key).metadata().unwrap();
            assert_eq!(object.ino() == source.metadata().unwrap().ino(), is_linked);
            assert_eq!((object.len(), object.mode() & 0o777), (SIZE, 0o640));
            assert!(object.modified().unwrap() > UNIX_EPOCH + Duration::from_secs(1));
        }
    }

    #[tokio::test]
    async fn offered_file_is_copied_into_a_dense_or_read_only_store() {
        for (thin, mode) in [(false, 0o640), (true, 0o440)] {
            let dir = tempfile::tempdir().unwrap();
            let (source, store) = (stage(dir.path()), open(dir.path(), thin, mode));

            write(&store, "key", &source).await.finish().await.unwrap();

            let object = dir.path().join("store/key").metadata().unwrap();
            assert_eq!((object.nlink(), object.len()), (1, SIZE));
            assert_eq!(object.mode() & 0o777, mode);
        }
    }
}

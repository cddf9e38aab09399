//! The POSIX access control list of a directory, with which the edge closes it to all users but Nova and QEMU.
//!
//! All functions that return an `io::Result` block on disk I/O, and none follows a symbolic link at the end of a path.

use std::{collections::BTreeMap, fs, io, os::unix::fs::MetadataExt as _, path::Path};

use rustix::{
    fs::{XattrFlags, lgetxattr, lsetxattr},
    io::Errno,
};

/// Linux shows the list as this attribute: a version, and then a tag, permissions and an ID for each entry.
const ATTRIBUTE: &str = "system.posix_acl_access";
const VERSION: [u8; 4] = 2_u32.to_le_bytes();
const MAX_BYTES: usize = 4096;

const NO_ID: u32 = u32::MAX;
const OWNER: (u16, u32) = (0x01, NO_ID);
const USER_TAG: u16 = 0x02;
const GROUP: (u16, u32) = (0x04, NO_ID);
/// Limits the permissions of all entries but the owner's and the others'.
const MASK: (u16, u32) = (0x10, NO_ID);
const OTHERS: (u16, u32) = (0x20, NO_ID);

/// The permission to reach a directory's entries by their names.
const SEARCH: u16 = 1;

/// The permissions for each tag and ID, in the order that Linux requires.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Acl(BTreeMap<(u16, u32), u16>);

impl Acl {
    /// Reads a directory's list. If it has none, returns the list that its mode stands for.
    pub(crate) fn read(directory: &Path) -> io::Result<Self> {
        let mut bytes = [0_u8; MAX_BYTES];
        let length = match lgetxattr(directory, ATTRIBUTE, &mut bytes) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => {
                return Ok(Self::from_mode(fs::symlink_metadata(directory)?.mode()));
            }
            read => read?,
        };

        let entries = bytes.get(VERSION.len()..length).unwrap_or_default();
        let entries = entries.as_chunks::<8>().0.iter().map(|entry| {
            let tag = u16::from_le_bytes([entry[0], entry[1]]);
            let permissions = u16::from_le_bytes([entry[2], entry[3]]);
            let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
            ((tag, id), permissions)
        });
        Ok(Self(entries.collect()))
    }

    fn from_mode(mode: u32) -> Self {
        let permissions = |shift: u32| ((mode >> shift) & 0o7) as u16;
        Self(BTreeMap::from([
            (OWNER, permissions(6)),
            (GROUP, permissions(3)),
            (OTHERS, permissions(0)),
        ]))
    }

    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        let mut bytes = VERSION.to_vec();
        for ((tag, id), permissions) in &self.0 {
            bytes.extend(tag.to_le_bytes());
            bytes.extend(permissions.to_le_bytes());
            bytes.extend(id.to_le_bytes());
        }
        lsetxattr(directory, ATTRIBUTE, &bytes, XattrFlags::empty())?;
        Ok(())
    }

    /// Returns true if users who have no entry may pass through the directory.
    pub(crate) fn is_open(&self) -> bool {
        self.permissions(OTHERS) & SEARCH != 0
    }

    /// Returns true if the directory is open, or if an entry for this user lets it pass.
    pub(crate) fn admits(&self, user: u32) -> bool {
        self.is_open() || self.permissions((USER_TAG, user)) & SEARCH != 0
    }

    /// Returns a list that lets `users` pass, keeps all other entries, and refuses everyone who has none.
    pub(crate) fn closed_except_for(&self, users: impl IntoIterator<Item = u32>) -> Self {
        let mut entries = self.0.clone();
        for user in users {
            *entries.entry((USER_TAG, user)).or_default() |= SEARCH;
        }
        *entries.entry(MASK).or_insert(self.permissions(GROUP)) |= SEARCH;
        entries.insert(OTHERS, 0);
        Self(entries)
    }

    fn permissions(&self, key: (u16, u32)) -> u16 {
        self.0.get(&key).copied().unwrap_or_default()
    }
}

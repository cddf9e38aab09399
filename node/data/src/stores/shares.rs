//! The metadata attached to locations in a file store (`metadata_file`). With `id` and `mountpoint`, Nova can find the
//! files on a share that it also mounts, instead of downloading them.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, absolute},
};

use anyhow::bail;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

/// The keys that each shared mount in the `metadata_file` must have. Other keys are preserved.
const REQUIRED_KEYS: [&str; 2] = ["id", "mountpoint"];

type Metadata = BTreeMap<String, String>;

/// The metadata of the shared mounts, such as NFS, that a file store's directories are on.
#[derive(Debug, Clone, Default)]
pub struct Shares(Vec<Metadata>);

/// The format of the metadata file: one share or a list of shares.
#[derive(Deserialize)]
#[serde(untagged)]
enum MetadataFile {
    One(Metadata),
    Several(Vec<Metadata>),
}

impl Shares {
    /// Reads the metadata file and checks that each of `directories` is on one of its shares.
    pub(super) fn read<'a>(
        file: &Path,
        mut directories: impl Iterator<Item = &'a Path>,
    ) -> anyhow::Result<Self> {
        let text = glimpse_base::text::read(file)?;
        let shares = match serde_json::from_str(&text) {
            Ok(MetadataFile::One(share)) => vec![share],
            Ok(MetadataFile::Several(shares)) => shares,
            Err(_) => bail!("must be a JSON object with string values, or a list of such objects"),
        };
        let lacks = |share: &Metadata| REQUIRED_KEYS.iter().any(|key| !share.contains_key(*key));
        if shares.iter().any(lacks) {
            bail!("needs `id` and `mountpoint` for each share");
        }
        let shares = Self(shares);
        let is_on_none = |directory: &&Path| {
            absolute(directory)
                .is_ok_and(|directory| shares.share_containing_path(&directory).is_none())
        };
        match directories.find(is_on_none) {
            None => Ok(shares),
            Some(directory) => bail!("has no `mountpoint` that contains {}", directory.display()),
        }
    }

    /// Returns the metadata of the share that contains a `file://` URL, or an empty map if there is none.
    pub fn of(&self, url: &str) -> Metadata {
        let path: Vec<u8> = match url.strip_prefix("file://") {
            Some(path) => percent_decode_str(path).collect(),
            None => return Metadata::new(),
        };
        let share = self.share_containing_path(Path::new(OsStr::from_bytes(&path)));
        share.cloned().unwrap_or_default()
    }

    fn share_containing_path(&self, path: &Path) -> Option<&Metadata> {
        self.0.iter().find(|share| {
            let mount = share.get("mountpoint");
            mount.is_some_and(|mount| path.starts_with(mount))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_url_resolves_to_containing_share() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("shares.json");
        let read = |text: &str, directories: &[&str]| {
            std::fs::write(&file, text).unwrap();
            Shares::read(&file, directories.iter().map(Path::new))
        };
        let one = r#"{"id": "a", "mountpoint": "/srv/one"}"#;
        let other = r#"{"id": "b", "mountpoint": "/srv/other one"}"#;
        let only = read(one, &["/srv/one/images"]).unwrap();
        assert_eq!(only.of("file:///srv/one/images/key")["id"], "a");
        let both = format!("[{one}, {other}]");
        let both = read(&both, &["/srv/one", "/srv/other one"]).unwrap();
        assert_eq!(both.of("file:///srv/one/key")["id"], "a");
        assert_eq!(both.of("file:///srv/other%20one/key")["id"], "b");
        assert!(both.of("file:///srv/key").is_empty());
        for (text, directories) in [
            (one, ["/srv/one-more", "/srv/one"]),
            (one, ["/srv/one", "/srv/other"]),
            ("{}", ["/srv/one"; 2]),
            ("[1]", ["/srv/one"; 2]),
            ("no json", ["/srv/one"; 2]),
        ] {
            assert!(read(text, &directories).is_err(), "{text}");
        }
    }
}

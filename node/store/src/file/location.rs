//! Location URLs of the `file` driver, `file:///<dir>/<key>`, and the keys that they contain.
//!
//! A location can come from a user. It is accepted only if it consists of the root and a key. This excludes everything
//! that could lead elsewhere, such as `..`, a subdirectory or a host. Glance writes the directory as it is configured,
//! so a URL may repeat a slash or lack percent-encoding.
//!
//! A store keeps its identity if its directory is moved or spelled differently. A location under an earlier root refers
//! to the same key, which is always looked up under the current root.

use std::{
    borrow::Cow,
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use glimpse_config::sections::store::is_safe_path_segment;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::{Result, StoreError};

/// The characters that are percent-encoded in a URL path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Builds and parses the location URLs of one store.
pub(super) struct Locations {
    /// The configured directory, made absolute. New URLs use this root.
    root: PathBuf,
    /// Other roots whose locations also refer to keys of this store.
    other_roots: Vec<PathBuf>,
}

impl Locations {
    pub(super) fn from_roots(root: &Path, others: impl IntoIterator<Item = PathBuf>) -> Self {
        // Collecting the components removes a trailing slash. Only absolute paths can appear in a URL.
        let others = others.into_iter().filter(|other| other.is_absolute());
        Self {
            root: root.components().collect(),
            other_roots: others.map(|other| other.components().collect()).collect(),
        }
    }

    /// Returns the URL of a file in the root directory.
    pub(super) fn url_for_key(&self, name: &str) -> String {
        let path = self.root.join(name);
        let path = percent_encode(path.as_os_str().as_bytes(), ESCAPED);
        format!("file://{path}")
    }

    /// Extracts the key from a URL, or fails if the URL is not a location of this store.
    pub(super) fn key_from_url(&self, url: &str) -> Result<String> {
        let path = url
            .strip_prefix("file://")
            .or_else(|| url.strip_prefix("filesystem://"))
            .ok_or(StoreError::BadLocation)?;
        let decoded: Cow<'_, [u8]> = percent_decode_str(path).into();
        std::iter::once(&self.root)
            .chain(&self.other_roots)
            .find_map(|root| {
                key_from_path_under_root(root, &decoded)
                    .or_else(|| key_from_path_under_root(root, path.as_bytes()))
            })
            .ok_or(StoreError::BadLocation)
    }
}

fn key_from_path_under_root(root: &Path, path: &[u8]) -> Option<String> {
    let last_slash = path.iter().rposition(|byte| *byte == b'/')?;
    // Without its trailing slash, the directory usually has the same bytes as the root, which is quickest to compare.
    let directory = path.get(..last_slash.max(1))?;
    let key = std::str::from_utf8(path.get(last_slash + 1..)?).ok()?;
    // Paths are compared by their components, so repeated slashes make no difference.
    let is_in_root = Path::new(OsStr::from_bytes(directory)) == root;
    (is_in_root && is_object_file_name(key)).then(|| key.to_owned())
}

/// Returns true for a key, and for a name that someone gave a file by hand, such as `restored.img`. The store's own
/// files begin with a dot, and a percent sign would give a URL two meanings.
fn is_object_file_name(name: &str) -> bool {
    is_safe_path_segment(name) && !name.starts_with('.') && !name.contains('%')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn locations() -> Locations {
        let others = ["/mnt/disk1/images", "/old/", "relative", ""].map(PathBuf::from);
        Locations::from_roots(Path::new("/var/lib/glance images/"), others)
    }

    #[test]
    fn key_round_trips_through_url() {
        let url = locations().url_for_key("0ab-1");
        assert_eq!(url, "file:///var/lib/glance%20images/0ab-1");
        assert_eq!(locations().key_from_url(&url).unwrap(), "0ab-1");
        let old = "filesystem:///var/lib/glance images/0ab-1";
        assert_eq!(locations().key_from_url(old).unwrap(), "0ab-1");
        assert_eq!(
            locations()
                .key_from_url("file:///mnt/disk1/images/k")
                .unwrap(),
            "k"
        );
        assert_eq!(locations().key_from_url("file:///old/k").unwrap(), "k");
    }

    #[test]
    fn directory_may_be_spelled_as_in_glances_configuration() {
        let locations = Locations::from_roots(Path::new("/srv/100%25/images"), []);
        for url in [
            "file:///srv/100%2525/images/key",
            "file:///srv/100%25/images/key",
            "file:///srv//100%25/./images//key",
        ] {
            assert_eq!(locations.key_from_url(url).unwrap(), "key", "{url}");
        }
    }

    #[test]
    fn file_may_be_named_by_hand() {
        let key = locations().key_from_url("file:///old/restored_disk%201.img");
        assert_eq!(key.unwrap(), "restored_disk 1.img");
    }

    #[test]
    fn url_outside_root_is_rejected() {
        for url in [
            "file:///etc/passwd",
            "file:///var/lib/glance%20images/../passwd",
            "file:///var/lib/glance%20images/%2e%2e/passwd",
            "file:///var/lib/glance%20images/..",
            "file:///var/lib/glance%20images/.",
            "file:///var/lib/glance%20images/",
            "file:///var/lib/glance%20images",
            "file:///var/lib/glance%20imageskey",
            "file:///var/lib/glance%20images/sub/key",
            "file:///var/lib/glance%20images/sub%2Fkey",
            "file:///var/lib/glance%20images/.upload-key-1",
            "file:///var/lib/glance%20images/key%00",
            "file:///var/lib/glance%20images/key?x",
            "file:///var/lib/glance%20images/key#x",
            "file:///old/sub/key",
            "file:///older/key",
            "file:///old/../key",
            "file:///key",
            "file://relative/key",
            "file://key",
            "file://host/var/lib/glance%20images/key",
            "file://localhost/var/lib/glance%20images/key",
            "file:/var/lib/glance%20images/key",
            "/var/lib/glance images/key",
            "http:///var/lib/glance%20images/key",
            "",
        ] {
            let key = locations().key_from_url(url);
            assert!(
                matches!(key, Err(StoreError::BadLocation)),
                "{url}: {key:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn parsed_url_never_escapes_root(tail in "\\PC{0,40}") {
            for prefix in ["file:///var/lib/glance%20images/", "file://", ""] {
                if let Ok(key) = locations().key_from_url(&format!("{prefix}{tail}")) {
                    prop_assert!(!key.is_empty() && !key.starts_with('.') && !key.contains(['/', '\0']));
                }
            }
        }
    }
}

//! The file `USAGE` in the data directory: a line with a CRC-32, then the uses and the history of used space as JSON.
//!
//! Earlier versions ignore the file, so it lacks the uses during a rollback. Every start writes a new random name to
//! `SOCKET`. The file repeats that name, and is complete only if the two still agree.

use std::{
    fs,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use glimpse_base::data_dir::{self, SOCKET};
use serde::{Deserialize, Serialize};

use super::{forecast::SpaceHistory, last_use::UseList};

const NAME: &str = "USAGE";
const VERSION: u32 = 1;

/// The most bytes that are read. A full table of uses takes a third of this.
const MAX_BYTES: u64 = 32 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct SavedUsage {
    version: u32,
    socket: Option<String>,
    pub(super) uses: UseList,
    pub(super) history: SpaceHistory,
}

pub(super) struct UsageFile {
    dir: PathBuf,
    saved_revision: Option<(u64, u64)>,
    is_failing: bool,
}

impl UsageFile {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            saved_revision: None,
            is_failing: false,
        }
    }

    /// Returns the content, and whether it has all uses that were ever served from this data directory.
    pub(super) fn load(&self) -> (Option<SavedUsage>, bool) {
        let path = self.dir.join(NAME);
        match read_usage_file(&path) {
            Ok(saved) => {
                let is_complete = saved.socket == self.read_control_socket_name();
                (Some(saved), is_complete)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (None, !self.dir.join(SOCKET).exists())
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the times of last use; tracking starts again");
                (None, false)
            }
        }
    }

    /// Writes the file unless it was last written with the same `revision`.
    pub(super) fn save_if_changed(
        &mut self,
        revision: (u64, u64),
        history: SpaceHistory,
        uses: impl FnOnce() -> UseList,
    ) {
        if self.saved_revision == Some(revision) {
            return;
        }
        let written = self.write(&SavedUsage {
            version: VERSION,
            socket: self.read_control_socket_name(),
            uses: uses(),
            history,
        });
        if let Err(error) = &written {
            // After a restart, an outdated file would make used images look unused.
            let path = self.dir.join(NAME);
            drop(fs::remove_file(path.with_extension("new")));
            drop(fs::remove_file(path));
            if !self.is_failing {
                tracing::warn!(%error, "cannot save the times of last use; they are kept in memory");
            }
        }
        self.is_failing = written.is_err();
        self.saved_revision = written.is_ok().then_some(revision);
    }

    fn write(&self, content: &SavedUsage) -> io::Result<()> {
        let json = serde_json::to_string(content)?;
        let text = format!("{}\n{json}", crc32_hex(&json));
        data_dir::replace(&self.dir, NAME, &text).map_err(io::Error::other)
    }

    fn read_control_socket_name(&self) -> Option<String> {
        fs::read_to_string(self.dir.join(SOCKET)).ok()
    }
}

fn read_usage_file(path: &Path) -> io::Result<SavedUsage> {
    let text = io::read_to_string(fs::File::open(path)?.take(MAX_BYTES))?;
    let (sum, json) = text.split_once('\n').unwrap_or_default();
    if sum != crc32_hex(json) {
        return Err(io::Error::other("the file is damaged"));
    }
    let saved: SavedUsage = serde_json::from_str(json)?;
    if saved.version != VERSION {
        return Err(io::Error::other("a later version wrote the file"));
    }
    Ok(saved)
}

fn crc32_hex(json: &str) -> String {
    format!("{:08x}", crc32fast::hash(json.as_bytes()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A node of a cluster of three wrote the fixture. Never edit or regenerate it.
    #[test]
    fn usage_file_of_version_1_is_read() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(
            dir.path().join(NAME),
            include_str!("../../fixtures/usage-1/USAGE"),
        )
        .unwrap();
        fs::write(
            dir.path().join(SOCKET),
            "glimpse/a5bc437594b38951a95c991c6c151add",
        )
        .unwrap();
        let (saved, is_complete) = UsageFile::new(dir.path()).load();
        assert!(is_complete);
        let saved = serde_json::to_value(saved.unwrap()).unwrap();
        assert_eq!(saved["uses"]["began"], 1_798_710_805);
        assert_eq!(
            saved["uses"]["images"],
            json!([["6fad97fd-b242-4641-a46a-ed69d25cfe5a", 1_798_710_827]])
        );
        assert_eq!(
            saved["history"]["local/node-2"],
            json!([[1_798_710_839, 9_437_184]])
        );
    }
}

//! Keeps a backup readable after the command has given up root's access. A restore reads it several times.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};

static KEPT: OnceLock<(PathBuf, File)> = OnceLock::new();

/// Opens the backup of this command now. If that fails, the first read reports why.
pub(crate) fn keep_open(path: &Path) {
    if path.is_file()
        && let Ok(file) = File::open(path)
    {
        drop(KEPT.set((path.to_owned(), file)));
    }
}

/// Returns a reader at the start of the backup at `path`.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn Read + Send + Sync>> {
    match KEPT.get() {
        Some((kept, file)) if kept == path => Ok(Box::new(Reader { file, offset: 0 })),
        Some(_) | None => Ok(Box::new(File::open(path)?)),
    }
}

struct Reader {
    file: &'static File,
    offset: u64,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

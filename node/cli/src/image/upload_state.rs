//! Keeps a file in the user's state directory with the ID of the image that an upload is writing to. If the command is
//! killed, running it again finds that image and resumes the upload.

use std::{
    fs::{File, create_dir_all, remove_file},
    io::{Read as _, Seek as _, Write as _},
    path::PathBuf,
};

/// The state file of an upload, locked so that only one command uses it at a time.
pub(super) struct UploadStateFile {
    path: PathBuf,
    file: File,
}

impl UploadStateFile {
    /// Opens and locks the state file for `key`. Returns `None` if another command holds the lock or the state
    /// directory is unusable.
    pub(super) fn open(key: &str) -> Option<Self> {
        let set = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
        let home = || std::env::home_dir().filter(|home| home.is_dir());
        let state = set
            .filter(|path| path.is_absolute())
            .or_else(|| Some(home()?.join(".local/state")))?;
        let folder = state.join("glimpse").join("uploads");
        create_dir_all(&folder).ok()?;
        let path = folder.join(blake3::hash(key.as_bytes()).to_hex().as_str());
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(&path).ok()?;
        file.try_lock().ok()?;
        Some(Self { path, file })
    }

    /// Returns the recorded image ID, if any.
    pub(super) fn read_image_id(&mut self) -> Option<String> {
        let mut id = String::new();
        self.file.read_to_string(&mut id).ok()?;
        uuid::Uuid::try_parse(&id).ok().map(|id| id.to_string())
    }

    /// Records the image ID. If the write fails, a killed upload just starts over.
    pub(super) fn record_image(&mut self, id: &str) {
        let written = self
            .file
            .rewind()
            .and_then(|()| self.file.set_len(0))
            .and_then(|()| self.file.write_all(id.as_bytes()));
        drop(written);
    }

    /// Deletes the state file once the upload has ended.
    pub(super) fn remove(self) {
        drop(remove_file(&self.path));
    }
}

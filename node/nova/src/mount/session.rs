//! A mounted file system, from its first request until it is unmounted.

use std::{fs::File, io, path::Path, sync::Arc, thread};

use tokio::sync::mpsc;

use crate::mount::{
    filesystem::ImageFilesystem,
    journal::{Journal, RequestBuffer},
    nova::Standby,
    point::MountPoint,
    source::Source,
    threads,
};

/// A mounted file system whose requests are not read yet.
pub(crate) struct Session<S: Source> {
    pub(crate) filesystem: Arc<ImageFilesystem<S>>,
    buffers: Vec<RequestBuffer>,
}

impl<S: Source> Session<S> {
    /// Must be called within a runtime.
    pub(crate) fn new(source: S, connection: File) -> io::Result<Self> {
        let (journal, buffers) = Journal::new(threads::thread_limit())?;
        Ok(Self {
            filesystem: ImageFilesystem::new(source, connection, journal),
            buffers,
        })
    }

    /// Starts the threads of the file system at `point`. `standby` takes over if they fail.
    pub(crate) fn serve(self, point: MountPoint, standby: Option<Arc<Standby>>) -> Mount {
        Mount {
            failures: threads::start(self.filesystem, self.buffers),
            point,
            standby,
            has_failed: false,
        }
    }
}

/// A mounted file system, served by threads of this process. Dropping it unmounts the directory.
pub struct Mount {
    point: MountPoint,
    /// The errors of the threads. It closes when the last thread has ended.
    failures: mpsc::Receiver<io::Error>,
    standby: Option<Arc<Standby>>,
    has_failed: bool,
}

impl Mount {
    /// Returns the absolute path of the mount point.
    pub fn directory(&self) -> &Path {
        &self.point.directory
    }

    /// Returns false once the directory has been unmounted.
    pub fn is_mounted(&self) -> bool {
        self.point.is_mounted()
    }

    /// Returns true if another process would take over when this one exits without dropping the mount.
    pub fn has_standby(&self) -> bool {
        self.standby.as_deref().is_some_and(Standby::is_running)
    }

    /// Removes the mount from its directory, which is then free for another process. Open files keep working.
    pub fn detach(&self) -> io::Result<()> {
        self.point.detach()
    }

    /// Waits until the file system is unmounted and its last file is closed.
    pub async fn wait(&mut self) -> io::Result<()> {
        let Some(error) = self.failures.recv().await else {
            return Ok(());
        };
        self.has_failed = true;
        Err(error)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Some(standby) = &self.standby {
            if self.has_failed || thread::panicking() {
                return;
            }
            standby.stop();
        }
        if let Err(cause) = self.detach() {
            tracing::error!(%cause, "cannot unmount");
        }
    }
}

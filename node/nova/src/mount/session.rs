//! The threads that serve a mounted file system.

use std::{fs::File, io, path::Path, sync::Arc, thread};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_base::concurrency::{BlockingTask, spawn_blocking};
use rustix::io::Errno;

use crate::mount::{
    filesystem::ImageFilesystem,
    journal::{Journal, MAX_THREADS, RequestBuffer},
    nova::Standby,
    point::MountPoint,
    source::Source,
};

/// The threads block on the disk, so even a small machine gets several.
const MIN_THREADS: usize = 4;

/// A mounted file system whose requests are not read yet.
pub(crate) struct Session<S: Source> {
    pub(crate) filesystem: Arc<ImageFilesystem<S>>,
    buffers: Vec<RequestBuffer>,
}

impl<S: Source> Session<S> {
    /// Must be called within a runtime.
    pub(crate) fn new(source: S, connection: File) -> io::Result<Self> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let (journal, buffers) = Journal::new(cores.clamp(MIN_THREADS, MAX_THREADS))?;
        Ok(Self {
            filesystem: ImageFilesystem::new(source, connection, journal),
            buffers,
        })
    }

    /// Starts the threads of the file system at `point`. `standby` takes over if they fail.
    pub(crate) fn serve(self, point: MountPoint, standby: Option<Arc<Standby>>) -> Mount {
        let threads = self.buffers.into_iter().map(|buffer| {
            let filesystem = Arc::clone(&self.filesystem);
            spawn_blocking(move || answer_requests(&filesystem, buffer))
        });
        Mount {
            threads: threads.collect(),
            point,
            standby,
            has_failed: false,
        }
    }
}

/// Returns when the file system is unmounted and its last file is closed.
fn answer_requests(
    filesystem: &Arc<ImageFilesystem<impl Source>>,
    mut buffer: RequestBuffer,
) -> io::Result<()> {
    loop {
        match buffer.receive(&filesystem.connection) {
            Ok(request) => filesystem.handle(&request),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::NODEV | Errno::CONNABORTED) => return Ok(()),
                // A signal has arrived, or the request has been withdrawn.
                Some(Errno::INTR | Errno::NOENT) => {}
                _ => return Err(error),
            },
        }
    }
}

/// A mounted file system, served by threads of this process. Dropping it unmounts the directory.
pub struct Mount {
    point: MountPoint,
    threads: FuturesUnordered<BlockingTask<io::Result<()>>>,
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
        while let Some(ended) = self.threads.next().await {
            let result = ended.map_err(io::Error::from).flatten();
            if result.is_err() {
                self.has_failed = true;
                return result;
            }
        }
        Ok(())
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

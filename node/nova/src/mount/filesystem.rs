//! Answers the kernel's FUSE requests from a [`Source`].
//!
//! A request that must wait becomes a task on the async runtime, so the FUSE threads stay free for other requests. Each
//! such task belongs to a blocked thread or to one of the kernel's pending read-ahead requests, which bounds their
//! number. Any request may be answered again by a process that takes over, so each must be safe to repeat.
//!
//! The kernel handles locks itself, because the file system does not ask for them.

use std::{
    fs::File,
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use fuser::{FileHandle, FileType, INodeNo, TimeOrNow};
use glimpse_cache::{CHUNK_SIZE, chunk_index, chunk_offset};
use parking_lot::Mutex;
use rustix::{fs::OFlags, io::Errno};
use tokio::{runtime::Handle, time::timeout};

use crate::mount::{
    buffer::Buffer,
    journal::Journal,
    reply,
    request::{Operation, Read, Request},
    signals::wait_until_killed,
    source::{Listing, OpenImage, Source},
    tables::{Handles, Inodes},
};

/// How long the kernel's read-ahead may hold up a read of the first chunk; see `is_header_read_ahead`.
const HEADER_READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(2);

/// The body of the answer, or `None` if the request needs none or its answer is sent elsewhere.
type Answer = io::Result<Option<Vec<u8>>>;

pub(crate) struct ImageFilesystem<S: Source> {
    pub(crate) source: S,
    pub(crate) connection: File,
    pub(crate) journal: Journal,
    pub(crate) inodes: Mutex<Inodes<S::Node>>,
    files: Handles<OpenFile<S::Image>>,
    listings: Handles<Listing>,
    pub(crate) runtime: Handle,
}

struct OpenFile<I> {
    image: Arc<I>,
    has_logged: AtomicBool,
}

impl<I: OpenImage> OpenFile<I> {
    fn new(image: Arc<I>) -> Self {
        let has_logged = AtomicBool::new(false);
        Self { image, has_logged }
    }

    /// Logs only a file's first error, because readers retry.
    fn log_error(&self, error: &io::Error) {
        if error.kind() != io::ErrorKind::Interrupted
            && !self.has_logged.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(image = %self.image.id(), cause = %error, "cannot read the image");
        }
    }
}

impl<S: Source> ImageFilesystem<S> {
    /// Must be called within a runtime.
    pub(crate) fn new(source: S, connection: File, journal: Journal) -> Arc<Self> {
        Arc::new(Self {
            source,
            connection,
            journal,
            inodes: Mutex::new(Inodes::new(S::ROOT)),
            files: Handles::new(),
            listings: Handles::new(),
            runtime: Handle::current(),
        })
    }

    /// Adds an open file, before the kernel learns its handle or after an earlier process has opened it.
    pub(crate) fn add_open_file(&self, handle: FileHandle, inode: INodeNo, image: Arc<S::Image>) {
        self.source.record_open(handle, inode, &image);
        self.files.insert(handle, OpenFile::new(image));
    }

    /// Answers a request, or adds it to the journal and starts the task that answers it.
    pub(crate) fn handle(self: &Arc<Self>, request: &Request<'_>) {
        if let Some(result) = self.answer(request).transpose() {
            reply::send(&self.connection, request.id, result);
        }
    }

    fn answer(self: &Arc<Self>, request: &Request<'_>) -> Answer {
        let inode = request.inode;
        let body = match request.operation()? {
            Operation::Lookup(name) => return self.lookup(request, name),
            Operation::Open(flags) => return self.open(request, flags),
            Operation::Read(read) => return self.read(request, &read),
            Operation::Forget(forgotten) => {
                let mut inodes = self.inodes.lock();
                for (inode, lookups) in forgotten {
                    inodes.forget(inode, lookups);
                }
                return Ok(None);
            }
            Operation::GetAttributes => self.attributes(inode)?,
            Operation::SetAttributes {
                truncates,
                modified,
            } => self.set_attributes(inode, truncates, modified)?,
            Operation::GetExtendedAttribute { name, max_bytes } => {
                let value = self.source.extended_attribute(name);
                reply::extended_attribute(value.ok_or(Errno::OPNOTSUPP)?, max_bytes)?
            }
            Operation::ReadLink => {
                let target = self.source.read_link(&self.node(inode)?, request.user)?;
                target.into_bytes()
            }
            Operation::Seek {
                handle,
                offset,
                wants_hole,
            } => {
                let found = seek(&*self.files.get(handle)?.image, offset, wants_hole)?;
                found.to_ne_bytes().to_vec()
            }
            Operation::Release(handle) => {
                self.source.record_close(handle);
                self.files.remove(handle);
                Vec::new()
            }
            Operation::OpenDirectory => self.open_directory(request)?,
            Operation::ReadDirectory(read) => {
                let listing = self.listings.get(read.handle)?;
                reply::directory(&listing, read.offset, read.size as usize)
            }
            Operation::ReleaseDirectory(handle) => {
                self.listings.remove(handle);
                Vec::new()
            }
            Operation::GetFilesystemStatistics => reply::filesystem_statistics(),
            // The kernel then stops sending this kind. That includes interrupts, which `answer_later` does not need.
            Operation::Unsupported => return Err(Errno::NOSYS.into()),
        };
        Ok(Some(body))
    }

    /// Runs `work` in a task, and answers with its result. The wait ends early only if the calling process is killed.
    /// Other signals must not end it, because QEMU does not retry an open that fails with `EINTR`.
    fn answer_later(
        self: &Arc<Self>,
        request: &Request<'_>,
        work: impl Future<Output = io::Result<Vec<u8>>> + Send + 'static,
    ) -> Answer {
        // A lack of memory for the journal is no reason to fail a guest's read.
        let entry = self.journal.add(request).ok();
        let (id, thread) = (request.id, request.thread);
        let filesystem = Arc::clone(self);
        self.runtime.spawn(async move {
            let result = tokio::select! {
                result = work => result,
                () = wait_until_killed(thread) => Err(Errno::INTR.into()),
            };
            reply::send(&filesystem.connection, id, result);
            if let Some(entry) = entry {
                filesystem.journal.remove(entry);
            }
        });
        Ok(None)
    }

    fn node(&self, inode: INodeNo) -> io::Result<S::Node> {
        self.inodes.lock().get(inode)
    }

    fn require_allowed_user(&self, request: &Request<'_>) -> io::Result<()> {
        if self.source.allows_user(request.user) {
            Ok(())
        } else {
            Err(Errno::ACCESS.into())
        }
    }

    fn lookup(self: &Arc<Self>, request: &Request<'_>, name: &str) -> Answer {
        self.require_allowed_user(request)?;
        let parent = self.node(request.inode)?;
        let Some(admission) = self.source.admit(name, request.thread)? else {
            return self.find_entry(&parent, name).map(Some);
        };

        let (filesystem, name) = (Arc::clone(self), name.to_owned());
        self.answer_later(request, async move {
            admission.await?;
            filesystem.find_entry(&parent, &name)
        })
    }

    fn find_entry(&self, parent: &S::Node, name: &str) -> io::Result<Vec<u8>> {
        let (node, attributes) = self.source.lookup(parent, name)?;
        let inode = self.inodes.lock().record_lookup(node);
        Ok(reply::entry(inode, &attributes))
    }

    fn attributes(&self, inode: INodeNo) -> io::Result<Vec<u8>> {
        let attributes = self.source.attributes(&self.node(inode)?);
        Ok(reply::attributes(inode, &attributes))
    }

    /// Nova touches a base image and libvirt changes its owner, and both fail on an error. A new owner or mode is
    /// therefore accepted, but has no effect.
    fn set_attributes(
        &self,
        inode: INodeNo,
        truncates: bool,
        modified: Option<TimeOrNow>,
    ) -> io::Result<Vec<u8>> {
        if truncates {
            return Err(Errno::ROFS.into());
        }
        let node = self.node(inode)?;
        match modified {
            Some(TimeOrNow::SpecificTime(time)) => self.source.set_modified(&node, time),
            Some(TimeOrNow::Now) => {
                self.source.prefetch(&node);
                self.source.set_modified(&node, SystemTime::now());
            }
            None => {}
        }
        self.attributes(inode)
    }

    fn open(self: &Arc<Self>, request: &Request<'_>, flags: OFlags) -> Answer {
        // The kernel skips the lookup of a name that it has cached for another user.
        self.require_allowed_user(request)?;
        if flags.intersects(OFlags::WRONLY | OFlags::RDWR) {
            return Err(Errno::ROFS.into());
        }
        let inode = request.inode;
        let image = self.source.open(&self.node(inode)?)?;

        // With the request's ID as the handle, a repeated request does not open a second file.
        let handle = FileHandle(request.id);
        let filesystem = Arc::clone(self);
        self.answer_later(request, async move {
            let confirmed = Arc::clone(&image).confirm().await;
            confirmed.inspect_err(
                |cause| tracing::warn!(image = %image.id(), %cause, "cannot read the image"),
            )?;
            filesystem.add_open_file(handle, inode, image);
            Ok(reply::opened(handle))
        })
    }

    fn read(self: &Arc<Self>, request: &Request<'_>, read: &Read) -> Answer {
        let file = self.files.get(read.handle)?;
        let end = read.offset.saturating_add(read.size.into());
        let range = read.offset..end.min(file.image.size());
        if range.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let is_sent = self.try_send_data(request.id, &file.image, &range);
        if is_sent.inspect_err(|error| file.log_error(error))? {
            return Ok(None);
        }

        let may_give_up = is_header_read_ahead(&range, read.flags);
        self.answer_later(request, async move {
            let data = Arc::clone(&file.image).read(range);
            let data = if may_give_up {
                let data = timeout(HEADER_READ_AHEAD_TIMEOUT, data).await;
                data.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()))
            } else {
                data.await
            };
            data.inspect_err(|error| file.log_error(error))
        })
    }

    /// Answers a read straight from a buffer. Returns false if the read must wait.
    fn try_send_data(&self, id: u64, image: &S::Image, range: &Range<u64>) -> io::Result<bool> {
        if let Some(data) = image.try_read_ahead(range) {
            reply::send(&self.connection, id, Ok(data));
            return Ok(true);
        }

        // A read that waits needs no aligned buffer.
        let Some(mut buffer) = Buffer::new((range.end - range.start) as usize) else {
            return Ok(false);
        };
        let is_present = image.try_read(range, buffer.as_mut())?;
        if is_present {
            reply::send(&self.connection, id, Ok(buffer));
        }
        Ok(is_present)
    }

    fn open_directory(&self, request: &Request<'_>) -> io::Result<Vec<u8>> {
        self.require_allowed_user(request)?;
        let mut listing = Vec::from([".", ".."].map(|name| (name.to_owned(), FileType::Directory)));
        listing.extend(self.source.list(&self.node(request.inode)?)?);
        let handle = FileHandle(request.id);
        self.listings.insert(handle, listing);
        Ok(reply::opened(handle))
    }
}

/// Returns true for a read through the page cache that starts inside the first chunk and ends after it.
///
/// Nova reads the first chunk in its own process, and must not wait for the second during an outage. Only the kernel's
/// read-ahead makes such a request. If it fails, the kernel asks again for just the pages that the reader needs.
fn is_header_read_ahead(range: &Range<u64>, flags: OFlags) -> bool {
    let boundary = u64::from(CHUNK_SIZE);
    !flags.contains(OFlags::DIRECT) && (1..boundary).contains(&range.start) && range.end > boundary
}

/// Implements `SEEK_DATA` and `SEEK_HOLE`. The holes are the chunks known to be zeros, and the end of the file.
fn seek(image: &impl OpenImage, offset: u64, wants_hole: bool) -> io::Result<u64> {
    if offset >= image.size() {
        return Err(Errno::NXIO.into());
    }
    match image.find_chunk(chunk_index(offset), wants_hole)? {
        Some(index) => Ok(chunk_offset(index).max(offset)),
        None if wants_hole => Ok(image.size()),
        None => Err(Errno::NXIO.into()),
    }
}

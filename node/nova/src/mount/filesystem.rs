//! Answers the kernel's FUSE requests from a [`Source`].
//!
//! A request that must wait becomes a task on the async runtime, so the FUSE threads stay free for other requests. Each
//! such task belongs to a blocked thread or to one of `MAX_BACKGROUND_READS`, which bounds their number.
//!
//! The kernel handles locks itself, because the file system does not ask for them.

use std::{
    collections::HashMap,
    ffi::OsStr,
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenAccMode, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen, ReplyXattr, Request, RequestId, SetAttr,
    TimeOrNow, Whence,
};
use glimpse_cache::{CHUNK_SIZE, chunk_index, chunk_offset};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::oneshot, time::timeout};

use crate::mount::{
    buffer::with_buffer,
    chunk_map::read_boot_id,
    layout::{BOOT_ID_ATTRIBUTE, LOOKUP_ATTRIBUTE, STANDBY_ATTRIBUTE},
    signals::wait_until_killed,
    source::{Attributes, Listing, OpenImage, Source},
    tables::{Handles, Inodes},
};

/// How long the kernel may cache names and attributes.
const TTL: Duration = Duration::from_secs(1);
/// Limit on the kernel's pending read-ahead requests. It is high so that those which wait do not hold up the others.
const MAX_BACKGROUND_READS: u16 = 1024;
/// The inode number in directory entries. It is libfuse's value for "unknown".
const UNKNOWN_INODE: INodeNo = INodeNo(0xffff_ffff);
/// How long the kernel's read-ahead may hold up a read of the first chunk; see `is_header_read_ahead`.
const HEADER_READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct ImageFilesystem<S: Source> {
    pub(crate) source: Arc<S>,
    runtime: Handle,
    inodes: Arc<Mutex<Inodes<S::Node>>>,
    files: Arc<Handles<OpenFile<S::Image>>>,
    listings: Handles<Listing>,
    /// The requests that wait. Dropping a sender reports that the caller has received a signal.
    waiting: Arc<Mutex<HashMap<RequestId, oneshot::Sender<()>>>>,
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

    /// Converts an error for the kernel. Only a file's first error is logged, because readers retry.
    fn log_and_convert_error(&self, error: io::Error) -> Errno {
        if error.kind() != io::ErrorKind::Interrupted
            && !self.has_logged.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(image = %self.image.id(), cause = %error, "cannot read the image");
        }
        errno(&error)
    }
}

impl<S: Source> ImageFilesystem<S> {
    pub(crate) fn new(source: S, runtime: Handle) -> Self {
        Self {
            source: Arc::new(source),
            runtime,
            inodes: Arc::new(Mutex::new(Inodes::new(S::ROOT))),
            files: Arc::new(Handles::new()),
            listings: Handles::new(),
            waiting: Arc::default(),
        }
    }

    /// Adds a file that was opened while an earlier process served the connection.
    pub(crate) fn restore_open_file(
        &self,
        handle: FileHandle,
        inode: INodeNo,
        node: S::Node,
        image: Arc<S::Image>,
    ) {
        self.source.record_open(handle, inode, &image);
        self.inodes.lock().restore(inode, node);
        self.files.insert_at(handle, OpenFile::new(image));
    }

    fn node(&self, inode: INodeNo) -> io::Result<S::Node> {
        self.inodes.lock().get(inode)
    }

    fn allows_caller(&self, request: &Request) -> bool {
        request
            .uid()
            .is_some_and(|user| self.source.allows_user(user))
    }

    /// Runs `work` in a task and passes its result to `reply`. The wait ends early only if the calling process is
    /// killed. Other signals must not end it, because QEMU does not retry an open that fails with `EINTR`.
    fn reply_in_background<T: Send + 'static>(
        &self,
        request: &Request,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
        reply: impl FnOnce(io::Result<T>) + Send + 'static,
    ) {
        let id = request.request_id();
        let waiting = Arc::clone(&self.waiting);
        let (interrupt, interrupted) = oneshot::channel();
        waiting.lock().insert(id, interrupt);
        let thread = request.pid();
        let killed = async move {
            drop(interrupted.await);
            wait_until_killed(thread).await;
        };
        self.runtime.spawn(async move {
            let result = tokio::select! {
                result = work => result,
                () = killed => Err(rustix::io::Errno::INTR.into()),
            };
            waiting.lock().remove(&id);
            reply(result);
        });
    }
}

impl<S: Source> Filesystem for ImageFilesystem<S> {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // A kernel that refuses one of these is only slower. The size of reads follows that of writes.
        let _ = config.set_max_write(CHUNK_SIZE);
        let _ = config.set_max_background(MAX_BACKGROUND_READS);
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);

        // With this, a process that waits in a direct read could not be killed.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // This changes the layout of a request, of which a process that resumes the connection would not know.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        Ok(())
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Result<(), Errno> {
        self.waiting.lock().remove(&id);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if !self.allows_caller(request) {
            return reply.error(Errno::EACCES);
        }
        let Some(name) = name.to_str().map(str::to_owned) else {
            return reply.error(Errno::ENOENT);
        };
        let admission = self.source.admit(&name, request.pid());

        let parent = self.node(parent);
        let source = Arc::clone(&self.source);
        let inodes = Arc::clone(&self.inodes);
        let finish = move |admitted: io::Result<()>| match admitted
            .and(parent)
            .and_then(|parent| source.lookup(&parent, &name))
        {
            Ok((node, attributes)) => {
                let inode = inodes.lock().record_lookup(node);
                reply.entry(&TTL, &file_attr(inode, &attributes), Generation(0));
            }
            Err(error) => reply.error(errno(&error)),
        };
        match admission {
            Ok(Some(wait)) => self.reply_in_background(request, wait, finish),
            Ok(None) => finish(Ok(())),
            Err(error) => finish(Err(error)),
        }
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        self.inodes.lock().forget(inode, lookups);
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.node(inode) {
            Ok(node) => reply.attr(&TTL, &file_attr(inode, &self.source.attributes(&node))),
            Err(error) => reply.error(errno(&error)),
        }
    }

    /// Nova touches a base image and libvirt changes its owner, and both fail on an error. A new owner or mode is
    /// therefore accepted, but has no effect.
    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        if changes.size.is_some() {
            return reply.error(Errno::EROFS);
        }
        if let (Some(mtime), Ok(node)) = (changes.mtime, self.node(inode)) {
            let time = match mtime {
                TimeOrNow::SpecificTime(time) => time,
                TimeOrNow::Now => {
                    self.source.prefetch(&node);
                    SystemTime::now()
                }
            };
            self.source.set_modified(&node, time);
        }
        self.getattr(request, inode, handle, reply);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let value: Option<Vec<u8>> = match name.to_str() {
            Some(STANDBY_ATTRIBUTE) => self.source.has_standby().then(Vec::new),
            Some(LOOKUP_ATTRIBUTE) => Some(Vec::new()),
            Some(BOOT_ID_ATTRIBUTE) => read_boot_id().ok().map(Vec::from),
            Some(_) | None => None,
        };
        match value {
            None => reply.error(Errno::EOPNOTSUPP),
            Some(value) if size == 0 => reply.size(value.len() as u32),
            Some(value) if value.len() > size as usize => reply.error(Errno::ERANGE),
            Some(value) => reply.data(&value),
        }
    }

    fn open(&self, request: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        // The kernel skips the lookup of a name that it has cached for another user.
        if !self.allows_caller(request) {
            return reply.error(Errno::EACCES);
        }
        if flags.acc_mode() != OpenAccMode::O_RDONLY {
            return reply.error(Errno::EROFS);
        }
        let image = match self.node(inode).and_then(|node| self.source.open(&node)) {
            Ok(image) => image,
            Err(error) => return reply.error(errno(&error)),
        };
        let confirmed = Arc::clone(&image).confirm();
        let file = OpenFile::new(Arc::clone(&image));
        let files = Arc::clone(&self.files);
        let source = Arc::clone(&self.source);
        self.reply_in_background(request, confirmed, move |result| match result {
            Ok(()) => {
                let handle = files.insert(file);
                source.record_open(handle, inode, &image);
                reply.opened(handle, FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(error) => reply.error(file.log_and_convert_error(error)),
        });
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Ok(file) = self.files.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        let range = offset..offset.saturating_add(size.into()).min(file.image.size());
        if range.is_empty() {
            return reply.data(&[]);
        }
        if let Some(data) = file.image.try_read_ahead(&range) {
            return reply.data(&data);
        }

        let length = (range.end - range.start) as usize;
        with_buffer(length, |buffer| match file.image.try_read(&range, buffer) {
            Ok(true) => reply.data(buffer),
            Ok(false) => {
                let may_give_up = is_header_read_ahead(&range, flags);
                let read = Arc::clone(&file.image).read(range);
                let read = async move {
                    if !may_give_up {
                        return read.await;
                    }
                    let result = timeout(HEADER_READ_AHEAD_TIMEOUT, read).await;
                    result.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()))
                };
                self.reply_in_background(request, read, move |result| match result {
                    Ok(data) => reply.data(&data),
                    Err(error) => reply.error(file.log_and_convert_error(error)),
                });
            }
            Err(error) => reply.error(file.log_and_convert_error(error)),
        });
    }

    fn lseek(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        match self
            .files
            .get(handle)
            .and_then(|file| seek_data_or_hole(&*file.image, offset, whence))
        {
            Ok(found) => reply.offset(found),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.source.record_close(handle);
        self.files.remove(handle);
        reply.ok();
    }

    fn opendir(&self, request: &Request, inode: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        if !self.allows_caller(request) {
            return reply.error(Errno::EACCES);
        }
        match self.node(inode).and_then(|node| self.source.list(&node)) {
            Ok(mut listing) => {
                listing.splice(
                    ..0,
                    [".", ".."].map(|name| (name.to_owned(), FileType::Directory)),
                );
                reply.opened(self.listings.insert(listing), FopenFlags::empty());
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn readdir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let Ok(listing) = self.listings.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        for (index, (name, kind)) in listing.iter().enumerate().skip(offset as usize) {
            if reply.add(UNKNOWN_INODE, index as u64 + 1, *kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.remove(handle);
        reply.ok();
    }
}

/// Returns true for a read through the page cache that starts inside the first chunk and ends after it.
///
/// Nova reads the first chunk in its own process, and must not wait for the second during an outage. Only the kernel's
/// read-ahead makes such a request. If it fails, the kernel asks again for just the pages that the reader needs.
fn is_header_read_ahead(range: &Range<u64>, flags: OpenFlags) -> bool {
    let is_direct = flags.0.cast_unsigned() & rustix::fs::OFlags::DIRECT.bits() != 0;
    let boundary = u64::from(CHUNK_SIZE);
    !is_direct && (1..boundary).contains(&range.start) && range.end > boundary
}

fn file_attr(ino: INodeNo, attributes: &Attributes) -> FileAttr {
    let is_directory = attributes.kind == FileType::Directory;
    FileAttr {
        ino,
        size: attributes.size,
        blocks: attributes.blocks,
        atime: attributes.modified,
        mtime: attributes.modified,
        ctime: attributes.modified,
        crtime: attributes.modified,
        kind: attributes.kind,
        perm: if is_directory { 0o555 } else { 0o444 },
        nlink: 1,
        uid: attributes.uid,
        gid: attributes.gid,
        rdev: 0,
        blksize: if is_directory { 4096 } else { CHUNK_SIZE },
        flags: 0,
    }
}

/// Implements `SEEK_DATA` and `SEEK_HOLE`. The holes are the chunks known to be zeros, and the end of the file.
fn seek_data_or_hole(image: &impl OpenImage, offset: u64, whence: Whence) -> io::Result<u64> {
    use rustix::io::Errno;
    if offset >= image.size() {
        return Err(Errno::NXIO.into());
    }
    let wants_hole = whence == Whence::Hole;
    match image.find_chunk(chunk_index(offset), wants_hole)? {
        Some(index) => Ok(chunk_offset(index).max(offset)),
        None if wants_hole => Ok(image.size()),
        None => Err(Errno::NXIO.into()),
    }
}

/// Returns the error's own number, or `EIO`. fuser would derive a number from the kind, and a reader could then take a
/// failure for a missing file or for a request to repeat the call.
fn errno(error: &io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::EIO, Errno::from_i32)
}

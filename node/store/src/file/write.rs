//! The upload path of the `file` driver. Each block is written to a temporary file while the next one fills. The file
//! gets its final name only after all data is synced. If the data already is a file on the same file system, a link to
//! that replaces the temporary file, and nothing is written.

use std::{fs, io, ops::Range, path::Path, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_base::sparse::{hole_bytes, is_zero, nonzero_ranges};
use rustix::io::Errno;
use tokio::{runtime::Handle, task::JoinHandle};

use super::{
    DirectoryHealth, FileStore, TEMP_PREFIX,
    disk::{Disk, File},
    free_space::FreeSpace,
};
use crate::{
    Result, StoreError, Stored, Write,
    buffer::{BLOCK, Block, DIRECT_ALIGNMENT},
    upload::SizeCheck,
};

/// Bytes preallocated ahead of the incoming data.
const PREALLOCATE_BYTES: u64 = 64 << 20;
/// Maximum number of retries when the cleanup of unfinished uploads takes a new temporary file before the upload can
/// lock it. A few are enough, because only one cleanup runs at a time.
const MAX_CREATE_RETRIES: u32 = 10;

/// A guard that removes a temporary file when dropped, unless the file was published. It is moved into the blocking
/// calls, so the file is also removed if they are cancelled or time out.
struct TempFileGuard {
    disk: Arc<dyn Disk>,
    name: Option<String>,
    /// Keeps the file open, so that it is closed on a blocking thread. Closing waits for the server of a share.
    file: Option<Arc<dyn File>>,
}

impl TempFileGuard {
    /// Renames the temporary file to `key`, and disarms the guard. Removing the file after that would be unsafe,
    /// because it may have been deleted in the meantime and another object may have its name.
    fn rename_to_final_name(&mut self, key: &str) -> io::Result<()> {
        if let Some(name) = &self.name {
            self.disk.rename(name, key)?;
            self.name = None;
        }
        Ok(())
    }

    fn remove(mut self) -> io::Result<()> {
        let name = self.name.take();
        name.map_or(Ok(()), |name| self.disk.remove(&name))
    }

    /// Returns the guard if `result` is `Ok`. Otherwise removes the file immediately and returns the error.
    fn remove_on_error(self, result: io::Result<()>) -> io::Result<Self> {
        if let Err(error) = result {
            // Report the original error, not one from the cleanup.
            let _ = self.remove();
            return Err(error);
        }
        Ok(self)
    }
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        let Some(name) = self.name.take() else {
            return;
        };
        let disk = Arc::clone(&self.disk);
        let file = self.file.take();
        let remove = move || {
            let _file = file;
            if let Err(error) = disk.remove(&name) {
                tracing::warn!(%error, name, "cannot remove an unfinished object");
            }
        };
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}

/// One write to an upload's temporary file: its offset, whether zero blocks become holes, and how to secure disk space.
struct WritePlan {
    offset: u64,
    thin: bool,
    /// The range to preallocate before writing.
    preallocate: Option<Range<u64>>,
    /// Whether this write needs free space, because none is preallocated for it.
    checks_space: bool,
}

impl WritePlan {
    fn write(&self, file: &dyn File, space: &FreeSpace, data: &[u8]) -> io::Result<()> {
        if self.checks_space {
            space.reclaim_space_for_write(data.len() as u64)?;
        }
        if let Some(ahead) = &self.preallocate {
            let len = ahead.end.saturating_sub(ahead.start);
            space.reclaim_space_for_write(len)?;
            file.allocate(ahead.start, len)?;
        }
        if !self.thin {
            return file.write_at(self.offset, data);
        }
        for range in nonzero_ranges(data) {
            file.write_at(self.offset + range.start as u64, &data[range])?;
        }
        Ok(())
    }
}

/// The data of one write call.
enum WriteData {
    /// Data that was copied into an aligned block.
    Copied(Block),
    /// The caller's buffer, written without copying.
    ZeroCopy(Bytes),
}

impl WriteData {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Copied(block) => block.as_slice(),
            Self::ZeroCopy(data) => data,
        }
    }

    /// Returns true if the address and length of `data` are aligned, so that it can be written directly and the next
    /// write stays aligned.
    fn is_aligned_for_direct_io(data: &Bytes) -> bool {
        data.as_ptr().addr().is_multiple_of(DIRECT_ALIGNMENT)
            && data.len().is_multiple_of(DIRECT_ALIGNMENT)
    }
}

/// An upload in progress to the `file` store.
pub(super) struct FileWrite {
    health: Arc<DirectoryHealth>,
    file: Arc<dyn File>,
    temporary: TempFileGuard,
    key: String,
    url: String,
    count: SizeCheck,
    thin: bool,
    free_space: Arc<FreeSpace>,
    /// End offset of the preallocated space.
    allocated: u64,
    /// The block that is being filled, and its offset in the file.
    block: Block,
    offset: u64,
    /// The previous write to the file, which may still be running in the background.
    writing: Option<JoinHandle<Result<Option<Block>>>>,
    /// Set when data was lost to a failed write or a cancelled call. The upload cannot continue.
    broken: bool,
    /// True if the file is a link to one that has all of the data.
    is_linked: bool,
}

impl FileWrite {
    pub(super) async fn begin(
        store: &FileStore,
        key: &str,
        url: String,
        declared: Option<u64>,
    ) -> Result<Self> {
        let disk = Arc::clone(&store.disk);
        let space = Arc::clone(&store.free_space);
        let config = &store.config;
        let thin = config.thin_provisioning;
        let mode = config.file_mode;
        let object = key.to_owned();
        let path = config.path.join(key);

        let create = store.health.writes.run(move || {
            // Fail early if the key exists. The authoritative check is the final rename.
            match disk.open(&object, false) {
                Ok(_) => return Err(Errno::EXIST.into()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if matches!(StoreError::from_io(&error), StoreError::BadLocation) => {
                    let file = path.display();
                    tracing::error!(
                        %file,
                        "cannot upload: the object's path exists and is not a regular file; move it away"
                    );
                    return Err(Errno::EXIST.into());
                }
                Err(error) => return Err(error),
            }

            // Fail early if the data cannot fit. This reserves nothing, so other uploads can still use the space.
            let dense_size = if !thin || space.has_reserve() { declared } else { None };
            if dense_size.is_some() || space.has_reserve() {
                space.warn_if_full(space.check_declared_size_fits(dense_size.unwrap_or(0)))?;
            }

            let direct = declared.is_none_or(|size| size >= BLOCK as u64);
            let (file, name) = create_temp_file(&*disk, &object, direct)?;
            let name = Some(name);
            let temporary = TempFileGuard { disk, name, file: Some(Arc::clone(&file)) };
            let prepared = mode.map_or(Ok(()), |mode| file.set_mode(mode));
            Ok((file, temporary.remove_on_error(prepared)?))
        });
        let (file, temporary) = create.await.map_err(not_found_as_unavailable)?;

        Ok(Self {
            health: store.health(),
            file,
            temporary,
            key: key.to_owned(),
            url,
            count: SizeCheck::new(declared),
            thin,
            free_space: Arc::clone(&store.free_space),
            allocated: 0,
            block: Block::with_size(BLOCK),
            offset: 0,
            writing: None,
            broken: false,
            is_linked: false,
        })
    }

    /// Waits for the previous write, then starts writing `aligned`, or the filled block if that is `None`.
    async fn start_background_write(&mut self, aligned: Option<Bytes>) -> Result<()> {
        self.broken = true;
        let free = self.await_previous_write().await?;
        let mut free = free.unwrap_or_else(|| Block::with_size(BLOCK));
        free.clear();
        let buffer = match aligned {
            Some(data) => WriteData::ZeroCopy(data),
            None => WriteData::Copied(std::mem::replace(&mut self.block, free)),
        };
        let health = Arc::clone(&self.health);
        let limiter = health.writes.clone();
        let file = Arc::clone(&self.file);
        let plan = self.plan_write(buffer.as_slice().len());
        let space = Arc::clone(&self.free_space);
        self.writing = Some(glimpse_base::concurrency::spawn(async move {
            let call = limiter.run(move || {
                let data = buffer.as_slice();
                let written = health.measure(data.len(), || plan.write(&*file, &space, data));
                space.warn_if_full(written)?;
                // The caller's buffer is released at once, so that it can be filled again.
                Ok(match buffer {
                    WriteData::Copied(block) => Some(block),
                    WriteData::ZeroCopy(_) => None,
                })
            });
            call.await.map_err(not_found_as_unavailable)
        }));
        self.broken = false;
        Ok(())
    }

    /// Plans the write of the next `len` bytes and advances the offset.
    ///
    /// Space is preallocated in steps ahead of the incoming data. This keeps a large object from fragmenting, while an
    /// upload that is declared but never sent takes no space.
    fn plan_write(&mut self, len: usize) -> WritePlan {
        let offset = self.offset;
        self.offset += len as u64;
        let dense_size = if self.thin { None } else { self.count.declared };
        let ahead = if let Some(size) = dense_size
            && self.offset > self.allocated
        {
            let step = self.allocated.saturating_add(PREALLOCATE_BYTES);
            let start = std::mem::replace(&mut self.allocated, size.min(step.max(self.offset)));
            Some(start..self.allocated)
        } else {
            None
        };
        WritePlan {
            offset,
            thin: self.thin,
            preallocate: ahead,
            checks_space: dense_size.is_none(),
        }
    }

    /// Waits for the write that is running in the background, if any, and returns its block if it had one.
    async fn await_previous_write(&mut self) -> Result<Option<Block>> {
        let Some(writing) = self.writing.take() else {
            return Ok(None);
        };
        let join_error = |_| StoreError::unavailable("a write panicked or was cancelled");
        writing.await.map_err(join_error)?
    }

    fn fail_if_earlier_write_failed(&self) -> Result<()> {
        if self.broken {
            let text = "an earlier write of this object failed";
            return Err(StoreError::unavailable(text));
        }
        Ok(())
    }
}

#[async_trait]
impl Write for FileWrite {
    async fn offer_file(&mut self, source: &Path) -> Result<()> {
        let (Some(size), Some(model)) = (self.count.declared, self.temporary.name.clone()) else {
            return Ok(());
        };
        let disk = Arc::clone(&self.temporary.disk);
        let (source, name, thin) = (source.to_owned(), temp_file_name(&self.key), self.thin);
        let link = move || {
            let found = fs::symlink_metadata(&source)?;
            if found.len() != size || !thin && hole_bytes(&found) > 0 {
                return Err(io::Error::other("it has another size, or holes"));
            }
            let file = disk.link_from(&source, &name, &model)?;
            let temporary = TempFileGuard {
                disk,
                name: Some(name),
                file: Some(Arc::clone(&file)),
            };
            Ok((file, temporary))
        };

        // A refused link is no failure of the store.
        let (file, temporary) = match self.health.writes.run(move || Ok(link())).await? {
            Ok(linked) => linked,
            Err(error) => {
                tracing::debug!(key = self.key, %error, "cannot link a staged file; copying it");
                return Ok(());
            }
        };
        self.file = file;
        self.is_linked = true;
        let unused = std::mem::replace(&mut self.temporary, temporary);
        let removed = self.health.writes.run(move || unused.remove()).await;
        removed.map_err(not_found_as_unavailable)
    }

    async fn write(&mut self, mut data: Bytes) -> Result<()> {
        self.fail_if_earlier_write_failed()?;
        if let Err(error) = self.count.add(data.len()) {
            self.broken = true;
            return Err(error);
        }
        if self.is_linked {
            return Ok(());
        }

        while !data.is_empty() {
            if self.block.is_full() {
                self.start_background_write(None).await?;
            }
            if self.block.is_empty() && WriteData::is_aligned_for_direct_io(&data) {
                if self.thin && is_zero(&data) {
                    self.offset += data.len() as u64;
                    return Ok(());
                }
                return self.start_background_write(Some(data)).await;
            }
            self.block.fill(&mut data);
        }
        Ok(())
    }

    async fn finish(mut self: Box<Self>) -> Result<Stored> {
        let last = async {
            self.fail_if_earlier_write_failed()?;
            self.count.finish()?;
            self.await_previous_write().await.map(drop)
        };
        if let Err(error) = last.await {
            // Report the original error, not one from the cleanup.
            let _ = self.abort().await;
            return Err(error);
        }

        let mut this = *self;
        let plan = this.plan_write(this.block.as_slice().len());
        let (file, block, space) = (this.file, this.block, this.free_space);
        let (key, size, thin) = (this.key, this.count.written, this.thin);
        let mut object = this.temporary;

        // This guard is dropped with the future, which tells the blocking thread that the caller has given up.
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);
        let health = Arc::clone(&this.health);
        let finish = this.health.writes.run(move || {
            let publish = |object: &mut TempFileGuard| {
                space.warn_if_full(plan.write(&*file, &space, block.as_slice()))?;
                if thin {
                    // Set the size in case the file ends with a hole.
                    file.set_size(size)?;
                }
                file.sync()?;

                // Do not publish if the caller timed out or was cancelled, because another upload may own the key by
                // now.
                if caller.strong_count() == 0 {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                object.rename_to_final_name(&key)?;
                object.disk.sync()
            };

            let published = health.measure(block.as_slice().len(), || publish(&mut object));
            object.remove_on_error(published).map(drop)
        });

        let finished = finish.await.map_err(not_found_as_unavailable);
        drop(waiting);
        finished?;
        let url = this.url;
        Ok(Stored { url, size })
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        let _ = self.await_previous_write().await;
        let temporary = self.temporary;
        drop(self.file);
        self.health.writes.run(move || temporary.remove()).await
    }
}

fn temp_file_name(key: &str) -> String {
    format!("{TEMP_PREFIX}{key}-{:016x}", rand::random::<u64>())
}

/// Creates and locks a temporary file. Retries under a new name if the cleanup of unfinished uploads locked it first.
fn create_temp_file(
    disk: &dyn Disk,
    key: &str,
    direct: bool,
) -> io::Result<(Arc<dyn File>, String)> {
    let create = || {
        let name = temp_file_name(key);
        disk.create(&name, direct).map(|file| (file, name))
    };
    for _ in 0..MAX_CREATE_RETRIES {
        match create() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            created => return created,
        }
    }
    create()
}

/// Maps `NotFound` to `Unavailable`: for a writer, a file that vanishes is a store failure, not a missing object.
fn not_found_as_unavailable(error: StoreError) -> StoreError {
    if matches!(error, StoreError::NotFound) {
        return StoreError::unavailable("its directory or the file being written has disappeared");
    }
    error
}

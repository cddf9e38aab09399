//! Bindings to librados and librbd, which are loaded at run time. This module contains all `unsafe` code of the stores.
//!
//! These rules make it sound:
//!
//! - The libraries are never unloaded, and the signatures below match `librados.h` and `librbd.h`.
//! - Each handle is created once and released once, by the `Drop` of its single owner. An [`Image`] keeps its [`Pool`]
//!   alive. Both libraries allow several threads to use the same handle.
//! - Strings are passed as `CString`s that outlive the call, and buffers are passed with their true length.
//! - An asynchronous call owns its memory until librbd reports completion, even if the waiting future is dropped.
//!
//! Everything here blocks, including dropping an [`Image`]. The exceptions are [`Image::read`], [`Image::write`] and
//! dropping a [`Pool`].
#![expect(
    unsafe_code,
    reason = "calls of C libraries; the rules above are the proof"
)]

mod inspect;

use std::{
    ffi::{CStr, CString, c_char, c_int, c_void},
    io, ptr, slice,
    sync::{Arc, OnceLock},
    thread,
};

use bytes::Bytes;
use libloading::Library;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::keyring;

/// An opaque library handle: `rados_t`, `rados_ioctx_t`, `rbd_image_t`, `rbd_image_options_t` or `rbd_completion_t`.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct Handle(*mut c_void);

// SAFETY: the pointer is only ever passed to the libraries, which synchronize access to its target.
unsafe impl Send for Handle {}
// SAFETY: the libraries also allow concurrent use of one handle from several threads.
unsafe impl Sync for Handle {}

const NONE: Handle = Handle(ptr::null_mut());

type CStrPtr = *const c_char;

/// `rbd_trash_image_info_t`.
#[derive(Clone, Copy)]
#[repr(C)]
struct TrashEntry {
    id: CStrPtr,
    name: CStrPtr,
    source: c_int,
    /// Two values of `time_t`.
    times: [i64; 2],
}

/// An image in the pool's trash.
pub(super) struct TrashedImage {
    pub(super) id: String,
    pub(super) name: String,
    /// When it was moved there, in Unix seconds.
    pub(super) moved_at: i64,
    /// True if it was removed, and is in the trash only because it had clones.
    pub(super) is_removed_parent: bool,
}

/// Generates the table of function pointers, and the code that loads it, from one list of signatures.
macro_rules! functions {
    ($(fn $name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// Function pointers into librados and librbd.
        pub(super) struct Ceph {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        fn load() -> Result<Ceph, libloading::Error> {
            // SAFETY: loading runs the library's initializers, as it does when QEMU loads it. It also loads librados.
            let library = Box::leak(Box::new(unsafe { Library::new("librbd.so.1") }?));
            // SAFETY: each symbol has the type declared in its header, and the library is never unloaded.
            unsafe { Ok(Ceph { $($name: *library.get(stringify!($name))?,)* }) }
        }
    };
}

functions! {
    fn rados_create(*mut Handle, CStrPtr) -> c_int;
    fn rados_conf_read_file(Handle, CStrPtr) -> c_int;
    fn rados_conf_set(Handle, CStrPtr, CStrPtr) -> c_int;
    fn rados_conf_get(Handle, CStrPtr, *mut u8, usize) -> c_int;
    fn rados_connect(Handle) -> c_int;
    fn rados_cluster_fsid(Handle, *mut u8, usize) -> c_int;
    fn rados_mon_command(
        Handle, *const CStrPtr, usize, CStrPtr, usize, *mut *mut u8, *mut usize, *mut *mut u8, *mut usize
    ) -> c_int;
    fn rados_buffer_free(*mut u8);
    fn rados_shutdown(Handle);
    fn rados_ioctx_create(Handle, CStrPtr, *mut Handle) -> c_int;
    fn rados_set_pool_full_try(Handle);
    fn rados_append(Handle, CStrPtr, CStrPtr, usize) -> c_int;
    fn rados_stat(Handle, CStrPtr, *mut u64, *mut c_void) -> c_int;
    fn rados_ioctx_destroy(Handle);
    fn rbd_image_options_create(*mut Handle);
    fn rbd_image_options_set_uint64(Handle, c_int, u64) -> c_int;
    fn rbd_image_options_set_string(Handle, c_int, CStrPtr) -> c_int;
    fn rbd_image_options_destroy(Handle);
    fn rbd_create4(Handle, CStrPtr, u64, Handle) -> c_int;
    fn rbd_list(Handle, *mut u8, *mut usize) -> c_int;
    fn rbd_remove(Handle, CStrPtr) -> c_int;
    fn rbd_trash_move(Handle, CStrPtr, u64) -> c_int;
    fn rbd_trash_list(Handle, *mut TrashEntry, *mut usize) -> c_int;
    fn rbd_trash_list_cleanup(*mut TrashEntry, usize);
    fn rbd_trash_remove(Handle, CStrPtr, bool) -> c_int;
    fn rbd_open(Handle, CStrPtr, *mut Handle, CStrPtr) -> c_int;
    fn rbd_open_read_only(Handle, CStrPtr, *mut Handle, CStrPtr) -> c_int;
    fn rbd_open_by_id_read_only(Handle, CStrPtr, *mut Handle, CStrPtr) -> c_int;
    fn rbd_close(Handle) -> c_int;
    fn rbd_get_block_name_prefix(Handle, *mut u8, usize) -> c_int;
    fn rbd_get_size(Handle, *mut u64) -> c_int;
    fn rbd_get_op_features(Handle, *mut u64) -> c_int;
    fn rbd_resize(Handle, u64) -> c_int;
    fn rbd_flush(Handle) -> c_int;
    fn rbd_metadata_get(Handle, CStrPtr, *mut u8, *mut usize) -> c_int;
    fn rbd_metadata_set(Handle, CStrPtr, CStrPtr) -> c_int;
    fn rbd_snap_exists(Handle, CStrPtr, *mut bool) -> c_int;
    fn rbd_snap_create(Handle, CStrPtr) -> c_int;
    fn rbd_snap_protect(Handle, CStrPtr) -> c_int;
    fn rbd_snap_unprotect(Handle, CStrPtr) -> c_int;
    fn rbd_snap_remove(Handle, CStrPtr) -> c_int;
    fn rbd_list_children3(Handle, *mut u64, *mut usize) -> c_int;
    fn rbd_linked_image_spec_list_cleanup(*mut inspect::LinkedImage, usize);
    fn rbd_diff_iterate2(
        Handle, CStrPtr, u64, u64, u8, u8, unsafe extern "C" fn(u64, usize, c_int, *mut c_void) -> c_int, *mut c_void
    ) -> c_int;
    fn rbd_aio_create_completion(*mut c_void, unsafe extern "C" fn(Handle, *mut c_void), *mut Handle) -> c_int;
    fn rbd_aio_read(Handle, u64, usize, *mut u8, Handle) -> c_int;
    fn rbd_aio_write(Handle, u64, usize, *const u8, Handle) -> c_int;
    fn rbd_aio_get_return_value(Handle) -> isize;
    fn rbd_aio_release(Handle);
}

/// Values of `RBD_IMAGE_OPTION_*` and `RBD_FEATURE_LAYERING`.
const FORMAT: c_int = 0;
const ORDER: c_int = 2;
const FEATURES_SET: c_int = 8;
const DATA_POOL: c_int = 10;
const LAYERING: u64 = 1;

/// The value of `RBD_OPERATION_FEATURE_CLONE_PARENT`.
const CLONE_PARENT: u64 = 1;

/// The value of `RBD_TRASH_IMAGE_SOURCE_USER_PARENT`.
const REMOVED_PARENT: c_int = 4;

/// Buffer size, in bytes, for an ID, an ownership mark or the value of an option.
const STRING_BUFFER_BYTES: usize = 512;

impl Ceph {
    /// Loads the libraries once. Returns `None` if they are not installed or are older than Ceph 15, in which case the
    /// next call tries again.
    pub(super) fn load() -> Option<&'static Self> {
        static LOADED: OnceLock<Ceph> = OnceLock::new();
        LOADED.get().or_else(|| {
            let loaded = load().ok()?;
            Some(LOADED.get_or_init(|| loaded))
        })
    }
}

/// Registers an exit handler that ends the process before the Ceph libraries' destructors run. Those would free state
/// that Ceph's threads still use, and the threads cannot be stopped while the cluster hangs. Exit handlers run in
/// reverse order, so call this after the libraries have registered theirs.
fn skip_library_destructors_at_exit() {
    #[cfg(target_env = "gnu")]
    {
        unsafe extern "C" {
            safe fn on_exit(handler: extern "C" fn(c_int, *mut c_void), _: *mut c_void) -> c_int;
            safe fn _exit(status: c_int) -> !;
        }
        extern "C" fn exit_immediately(status: c_int, _: *mut c_void) {
            _exit(status)
        }
        on_exit(exit_immediately, ptr::null_mut());
    }
}

/// Converts a library return value, in which errors are negative errno values, to a `Result`.
fn check_errno(result: c_int) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::from_raw_os_error(result.saturating_neg())),
    }
}

/// Returns true if a call failed because its output buffer was too small.
fn is_buffer_too_small(result: c_int) -> bool {
    result == -Errno::RANGE.raw_os_error()
}

/// Returns a pointer to `text`, or null if it is empty, which selects the library's default.
fn c_string_ptr_or_null(text: &CStr) -> CStrPtr {
    if text.is_empty() {
        ptr::null()
    } else {
        text.as_ptr()
    }
}

/// Passes a buffer of [`STRING_BUFFER_BYTES`] bytes to `call` and returns the string that it writes there.
fn read_c_string(call: impl FnOnce(*mut u8) -> c_int) -> io::Result<String> {
    let mut buffer = [0; STRING_BUFFER_BYTES];
    check_errno(call(buffer.as_mut_ptr()))?;
    let text = CStr::from_bytes_until_nul(&buffer).unwrap_or_default();
    Ok(text.to_string_lossy().into_owned())
}

/// An open pool, with its own connection to the cluster.
pub(super) struct Pool {
    ceph: &'static Ceph,
    cluster: Handle,
    /// The I/O context. It is null only during [`Pool::connect`].
    io: Handle,
}

impl Pool {
    /// Connects to the cluster and opens the pool. `options` override Ceph's configuration file. An error includes the
    /// name of the step that failed.
    pub(super) fn connect(
        ceph: &'static Ceph,
        config: &glimpse_config::sections::rbd::Config,
        options: &[(&CStr, &str)],
    ) -> Result<Self, (&'static str, io::Error)> {
        let check = |step, result| check_errno(result).map_err(|error| (step, error));
        let text = |text: &str| {
            CString::new(text).map_err(|error| ("applying the Ceph settings", error.into()))
        };
        let (user, file) = (text(&config.user)?, text(&config.ceph_conf)?);
        let name = text(&config.pool)?;

        let mut cluster = NONE;
        // SAFETY: all strings outlive their calls, and the output pointers are valid. From the second statement on,
        // `pool` owns every handle that has been created.
        unsafe {
            let created = (ceph.rados_create)(&raw mut cluster, c_string_ptr_or_null(&user));
            check("starting", created)?;
            let mut pool = Self {
                ceph,
                cluster,
                io: NONE,
            };

            let read = (ceph.rados_conf_read_file)(cluster, c_string_ptr_or_null(&file));
            check("reading ceph_conf", read)?;
            for (option, value) in options {
                let value = text(value)?;
                let set = (ceph.rados_conf_set)(cluster, option.as_ptr(), value.as_ptr());
                check("applying the Ceph settings", set)?;
            }

            let connected = (ceph.rados_connect)(cluster);
            skip_library_destructors_at_exit();
            check_errno(connected)
                .map_err(|error| (keyring::describe_connect_failure(&pool), error))?;

            let opened = (ceph.rados_ioctx_create)(cluster, name.as_ptr(), &raw mut pool.io);
            check("opening the Ceph pool", opened)?;
            // Make writes to a full pool fail instead of waiting. This also allows removing images from a full pool.
            (ceph.rados_set_pool_full_try)(pool.io);
            Ok(pool)
        }
    }

    /// Returns the value of a Ceph option, with variables such as `$name` expanded.
    pub(super) fn config_option(&self, name: &CStr) -> io::Result<String> {
        // SAFETY: the handle is live, the name outlives the call, and the buffer is passed with its true length.
        read_c_string(|buffer| unsafe {
            (self.ceph.rados_conf_get)(self.cluster, name.as_ptr(), buffer, STRING_BUFFER_BYTES)
        })
    }

    /// Returns the cluster's ID.
    pub(super) fn fsid(&self) -> io::Result<String> {
        // SAFETY: the handle is live, and the buffer is passed with its true length.
        read_c_string(|buffer| unsafe {
            (self.ceph.rados_cluster_fsid)(self.cluster, buffer, STRING_BUFFER_BYTES)
        })
    }

    /// Sends a command in JSON to the monitors, and returns its output.
    pub(super) fn monitor_command(&self, command: &str) -> io::Result<Vec<u8>> {
        let text = CString::new(command)?;
        let command = text.as_ptr();
        let mut buffer: *mut u8 = ptr::null_mut();
        let mut len = 0;
        let mut output = Vec::new();
        // SAFETY: the handle is live, the strings outlive the call, and the status pointers may be null. librados
        // leaves `buffer` null or points it to `len` bytes, which are copied and then freed once.
        unsafe {
            let result = (self.ceph.rados_mon_command)(
                self.cluster,
                &raw const command,
                1,
                c"".as_ptr(),
                0,
                &raw mut buffer,
                &raw mut len,
                ptr::null_mut(),
                ptr::null_mut(),
            );
            if !buffer.is_null() {
                output.extend_from_slice(slice::from_raw_parts(buffer, len));
                (self.ceph.rados_buffer_free)(buffer);
            }
            check_errno(result)?;
        }
        Ok(output)
    }

    /// Creates an empty image that supports cloning, with objects of 2^`order` bytes. The objects are stored in
    /// `data_pool` unless that is empty.
    pub(super) fn create_image(&self, name: &str, order: u32, data_pool: &str) -> io::Result<()> {
        let ceph = self.ceph;
        let name = CString::new(name)?;
        let data_pool = CString::new(data_pool)?;
        let mut options = NONE;
        // SAFETY: the pool handle is live, and the strings outlive their calls. Nothing returns between creating and
        // destroying the options. Setting an option fails only if its type is wrong.
        unsafe {
            (ceph.rbd_image_options_create)(&raw mut options);
            for (option, value) in [(FORMAT, 2), (ORDER, order.into()), (FEATURES_SET, LAYERING)] {
                (ceph.rbd_image_options_set_uint64)(options, option, value);
            }
            if !data_pool.is_empty() {
                (ceph.rbd_image_options_set_string)(options, DATA_POOL, data_pool.as_ptr());
            }
            let created = (ceph.rbd_create4)(self.io, name.as_ptr(), 0, options);
            (ceph.rbd_image_options_destroy)(options);
            check_errno(created)
        }
    }

    /// Creates the pool's `rbd_trash` object if it is missing. Removing an image needs that object, and a full pool can
    /// no longer create it. Ceph 16 would then report the image as missing but keep it.
    pub(super) fn ensure_rbd_trash_object(&self) -> io::Result<()> {
        // SAFETY: the handle is live, the strings are static, and the length is 0.
        check_errno(unsafe {
            (self.ceph.rados_append)(self.io, c"rbd_trash".as_ptr(), c"".as_ptr(), 0)
        })
    }

    /// Fails with `ENOENT` unless Ceph has reserved `name` for an image, which it does first when it creates one.
    pub(super) fn require_image_name_exists(&self, name: &str) -> io::Result<()> {
        let object = CString::new(format!("rbd_id.{name}"))?;
        let mut size = 0;
        // SAFETY: the handle is live, and the name and `size` outlive the call. The time pointer may be null.
        check_errno(unsafe {
            (self.ceph.rados_stat)(self.io, object.as_ptr(), &raw mut size, ptr::null_mut())
        })
    }

    /// Returns the names of all images, including partially removed ones.
    pub(super) fn list_image_names(&self) -> io::Result<Vec<String>> {
        let mut needed = 64 << 10;
        loop {
            let mut buffer = vec![0; needed];
            // SAFETY: the handle is live, and `needed` is the length of `buffer`.
            let listed =
                unsafe { (self.ceph.rbd_list)(self.io, buffer.as_mut_ptr(), &raw mut needed) };
            if !is_buffer_too_small(listed) {
                check_errno(listed)?;
                let names = String::from_utf8_lossy(&buffer);
                let names = names.split('\0').filter(|name| !name.is_empty());
                return Ok(names.map(str::to_owned).collect());
            }
        }
    }

    pub(super) fn remove_image(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the handle is live, and the name outlives the call.
        check_errno(unsafe { (self.ceph.rbd_remove)(self.io, name.as_ptr()) })
    }

    pub(super) fn move_to_trash(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the handle is live, and the name outlives the call.
        check_errno(unsafe { (self.ceph.rbd_trash_move)(self.io, name.as_ptr(), 0) })
    }

    /// Returns the images in the pool's trash.
    pub(super) fn list_trash(&self) -> io::Result<Vec<TrashedImage>> {
        // The size of `time_t` varies among 32-bit systems.
        if cfg!(not(target_pointer_width = "64")) {
            return Ok(Vec::new());
        }
        let empty = TrashEntry {
            id: ptr::null(),
            name: ptr::null(),
            source: 0,
            times: [0; 2],
        };
        let mut count = 64;
        loop {
            let mut entries = vec![empty; count];
            // SAFETY: the handle is live, and `count` is the length of `entries`. A successful call fills the first
            // `count` entries, whose strings are copied and then freed once.
            unsafe {
                let listed =
                    (self.ceph.rbd_trash_list)(self.io, entries.as_mut_ptr(), &raw mut count);
                if !is_buffer_too_small(listed) {
                    check_errno(listed)?;
                    entries.truncate(count);
                    let mut images = Vec::new();
                    for entry in &entries {
                        images.push(TrashedImage {
                            id: CStr::from_ptr(entry.id).to_string_lossy().into_owned(),
                            name: CStr::from_ptr(entry.name).to_string_lossy().into_owned(),
                            moved_at: entry.times[0],
                            is_removed_parent: entry.source == REMOVED_PARENT,
                        });
                    }
                    (self.ceph.rbd_trash_list_cleanup)(entries.as_mut_ptr(), entries.len());
                    return Ok(images);
                }
            }
        }
    }

    pub(super) fn remove_from_trash(&self, id: &str) -> io::Result<()> {
        let id = CString::new(id)?;
        // SAFETY: the handle is live, and the ID outlives the call.
        check_errno(unsafe { (self.ceph.rbd_trash_remove)(self.io, id.as_ptr(), false) })
    }

    /// Opens an image for writing. The image cannot be removed while it is open, nor for half a minute after this
    /// process is killed.
    pub(super) fn open_writable(self: &Arc<Self>, name: &str) -> io::Result<Image> {
        self.open_image(self.ceph.rbd_open, name, None)
    }

    /// Opens an image, or one of its snapshots, read-only. Such a handle blocks no other client and is not notified of
    /// changes.
    pub(super) fn open_read_only(
        self: &Arc<Self>,
        name: &str,
        snapshot: Option<&str>,
    ) -> io::Result<Image> {
        self.open_image(self.ceph.rbd_open_read_only, name, snapshot)
    }

    /// Opens an image in the trash read-only, by its ID.
    pub(super) fn open_trashed(self: &Arc<Self>, id: &str) -> io::Result<Image> {
        self.open_image(self.ceph.rbd_open_by_id_read_only, id, None)
    }

    fn open_image(
        self: &Arc<Self>,
        open: unsafe extern "C" fn(Handle, CStrPtr, *mut Handle, CStrPtr) -> c_int,
        name: &str,
        snapshot: Option<&str>,
    ) -> io::Result<Image> {
        let name = CString::new(name)?;
        let snapshot = CString::new(snapshot.unwrap_or_default())?;
        let mut handle = NONE;
        let snapshot_ptr = c_string_ptr_or_null(&snapshot);
        // SAFETY: the pool handle is live, and the strings and the output pointer outlive the call.
        check_errno(unsafe { open(self.io, name.as_ptr(), &raw mut handle, snapshot_ptr) })?;
        Ok(Image {
            ceph: self.ceph,
            handle,
            _pool: Arc::clone(self),
        })
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let Self { ceph, cluster, io } = *self;
        // SAFETY: no image of this pool is still open, and nothing else owns the handles.
        let close = move || unsafe {
            if !{ io }.0.is_null() {
                (ceph.rados_ioctx_destroy)(io);
            }
            (ceph.rados_shutdown)(cluster);
        };
        // If the thread cannot be spawned, the handles are leaked.
        drop(thread::Builder::new().name("rbd-close".into()).spawn(close));
    }
}

/// An open image.
pub(super) struct Image {
    ceph: &'static Ceph,
    handle: Handle,
    _pool: Arc<Pool>,
}

/// An operation on a snapshot.
#[derive(Clone, Copy)]
pub(super) enum SnapshotOp {
    Create,
    Protect,
    Unprotect,
    Remove,
}

impl Image {
    /// Returns the name prefix of the image's objects. No other image has the same prefix, not even a later one with
    /// the same name.
    pub(super) fn id(&self) -> io::Result<String> {
        // SAFETY: the handle is live, and the buffer is passed with its true length.
        read_c_string(|buffer| unsafe {
            (self.ceph.rbd_get_block_name_prefix)(self.handle, buffer, STRING_BUFFER_BYTES)
        })
    }

    pub(super) fn size(&self) -> io::Result<u64> {
        let mut size = 0;
        // SAFETY: the handle is live, and the output pointer is valid.
        check_errno(unsafe { (self.ceph.rbd_get_size)(self.handle, &raw mut size) })?;
        Ok(size)
    }

    pub(super) fn resize(&self, size: u64) -> io::Result<()> {
        // SAFETY: the handle is live.
        check_errno(unsafe { (self.ceph.rbd_resize)(self.handle, size) })
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        // SAFETY: the handle is live.
        check_errno(unsafe { (self.ceph.rbd_flush)(self.handle) })
    }

    pub(super) fn metadata(&self, key: &CStr) -> io::Result<String> {
        let mut len = STRING_BUFFER_BYTES;
        // SAFETY: the handle is live, the key outlives the call, and `len` is the buffer's true length.
        read_c_string(|buffer| unsafe {
            (self.ceph.rbd_metadata_get)(self.handle, key.as_ptr(), buffer, &raw mut len)
        })
    }

    pub(super) fn set_metadata(&self, key: &CStr, value: &str) -> io::Result<()> {
        let value = CString::new(value)?;
        // SAFETY: the handle is live, and both strings outlive the call.
        check_errno(unsafe {
            (self.ceph.rbd_metadata_set)(self.handle, key.as_ptr(), value.as_ptr())
        })
    }

    pub(super) fn has_snapshot(&self, name: &str) -> io::Result<bool> {
        let name = CString::new(name)?;
        let mut exists = false;
        // SAFETY: the handle is live, and the name and the output pointer outlive the call.
        check_errno(unsafe {
            (self.ceph.rbd_snap_exists)(self.handle, name.as_ptr(), &raw mut exists)
        })?;
        Ok(exists)
    }

    pub(super) fn apply_snapshot_op(&self, operation: SnapshotOp, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        let call = match operation {
            SnapshotOp::Create => self.ceph.rbd_snap_create,
            SnapshotOp::Protect => self.ceph.rbd_snap_protect,
            SnapshotOp::Unprotect => self.ceph.rbd_snap_unprotect,
            SnapshotOp::Remove => self.ceph.rbd_snap_remove,
        };
        // SAFETY: the handle is live, and the name outlives the call.
        check_errno(unsafe { call(self.handle, name.as_ptr()) })
    }

    /// Returns true if the snapshot that this handle was opened at has clones in any pool.
    pub(super) fn has_clones(&self) -> io::Result<bool> {
        let mut unused = 0;
        let mut capacity = 0;
        // SAFETY: the handle is live. The output capacity is 0, so no entry is written.
        match unsafe {
            (self.ceph.rbd_list_children3)(self.handle, &raw mut unused, &raw mut capacity)
        } {
            listed if is_buffer_too_small(listed) => Ok(true),
            listed => check_errno(listed).map(|()| false),
        }
    }

    /// Returns true if any snapshot of the image has clones of format 2.
    pub(super) fn has_format_2_clones(&self) -> io::Result<bool> {
        let mut features = 0;
        // SAFETY: the handle is live, and the output pointer is valid.
        check_errno(unsafe { (self.ceph.rbd_get_op_features)(self.handle, &raw mut features) })?;
        Ok(features & CLONE_PARENT != 0)
    }

    /// Starts a read immediately, before the future is polled. The result is short at the end of the image.
    pub(super) fn read(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = io::Result<Bytes>> + use<> {
        let mut memory = Vec::with_capacity(len);
        let buffer = memory.as_mut_ptr();
        // SAFETY: `buffer` points to `len` heap bytes, which are neither moved nor accessed until the call completes.
        let read = self.start_async_io(memory, |call| unsafe {
            (self.ceph.rbd_aio_read)(self.handle, offset, len, buffer, call)
        });
        async move {
            let (mut memory, filled) = read.await?;
            // SAFETY: the length is within the capacity, and librbd has initialized every byte that it counts, with
            // zeros for holes.
            unsafe { memory.set_len(filled.min(len)) };
            Ok(memory.into())
        }
    }

    /// Starts a write immediately, before the future is polled.
    pub(super) fn write(
        &self,
        offset: u64,
        data: Bytes,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let (bytes, len) = (data.as_ptr(), data.len());
        // SAFETY: `data` keeps these bytes alive and unchanged until the call completes.
        let written = self.start_async_io(data, |call| unsafe {
            (self.ceph.rbd_aio_write)(self.handle, offset, len, bytes, call)
        });
        async { written.await.map(drop) }
    }

    /// Starts an asynchronous call, which owns `memory` until it completes. The future returns the memory and the byte
    /// count.
    fn start_async_io<M: Send + 'static>(
        &self,
        memory: M,
        start: impl FnOnce(Handle) -> c_int,
    ) -> CompletionFuture<M> {
        let ceph = self.ceph;
        let (result_sender, receiver) = oneshot::channel();
        let call = Box::into_raw(Box::new(PendingCall {
            ceph,
            memory,
            result_sender,
        }));
        let mut completion = NONE;
        // SAFETY: librbd invokes `on_completion` exactly once for each call that it accepts, and never for one that it
        // rejects. The box is therefore reclaimed exactly once, either there or here.
        unsafe {
            let created = check_errno((ceph.rbd_aio_create_completion)(
                call.cast(),
                on_completion::<M>,
                &raw mut completion,
            ));
            let release = |_: &io::Error| (ceph.rbd_aio_release)(completion);
            if let Err(error) =
                created.and_then(|()| check_errno(start(completion)).inspect_err(release))
            {
                let _ = Box::from_raw(call).result_sender.send(Err(error));
            }
        }
        Box::pin(async { receiver.await.map_err(io::Error::other)? })
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // SAFETY: nothing else owns the handle. `rbd_close` waits for pending calls, and frees the handle even if it
        // fails.
        unsafe { (self.ceph.rbd_close)(self.handle) };
    }
}

type CompletionFuture<M> = futures_util::future::BoxFuture<'static, io::Result<(M, usize)>>;

/// The state of a pending asynchronous call.
struct PendingCall<M> {
    ceph: &'static Ceph,
    memory: M,
    result_sender: oneshot::Sender<io::Result<(M, usize)>>,
}

/// The completion callback, which librbd invokes on one of its own threads.
///
/// # Safety
///
/// `call` must be the box that [`Image::start_async_io`] created for this completion, and this function must be called
/// only once with it.
unsafe extern "C" fn on_completion<M>(completion: Handle, call: *mut c_void) {
    // SAFETY: the caller passes the box for this completion exactly once. A completion may be released by its own
    // callback.
    let (call, result) = unsafe {
        let call = Box::from_raw(call.cast::<PendingCall<M>>());
        let result = (call.ceph.rbd_aio_get_return_value)(completion);
        (call.ceph.rbd_aio_release)(completion);
        (*call, result)
    };
    let checked = check_errno(c_int::try_from(result.min(0)).unwrap_or(c_int::MIN));
    let outcome = checked.map(|()| (call.memory, result.unsigned_abs()));
    // The waiting future may have been dropped.
    let _ = call.result_sender.send(outcome);
}

//! librados and librbd, loaded at run time: all `unsafe` code of the stores, and the ownership that makes it sound.
//!
//! - The libraries are never unloaded, and the signatures below are those of `librados.h` and `librbd.h`.
//! - A handle is made once and given back once, by the `Drop` of its one owner. An [`Image`] keeps its [`Pool`]. Both
//!   libraries may be called from several threads with one handle.
//! - Texts are `CString`s that outlive their call, and buffers go with their true length.
//! - The memory of an asynchronous call belongs to that call until librbd says that it has ended, whatever becomes of who
//!   waits for it.
//!
//! Everything blocks, dropping an [`Image`] too, but [`Image::read`], [`Image::write`] and dropping a [`Pool`].
#![expect(
    unsafe_code,
    reason = "calls of C libraries; the rules above are the proof"
)]

use std::{
    ffi::{CStr, CString, c_char, c_int, c_void},
    io, ptr,
    sync::{Arc, OnceLock},
    thread,
};

use bytes::Bytes;
use libloading::Library;
use rustix::io::Errno;
use tokio::sync::oneshot;

/// `rados_t`, `rados_ioctx_t`, `rbd_image_t`, `rbd_image_options_t` or `rbd_completion_t`.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct Handle(*mut c_void);

// SAFETY: it is only ever handed to the libraries, which lock what it points to.
unsafe impl Send for Handle {}
// SAFETY: likewise.
unsafe impl Sync for Handle {}

const NONE: Handle = Handle(ptr::null_mut());

type Text = *const c_char;

/// Declares the functions, and their loading, from one list.
macro_rules! functions {
    ($(fn $name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of both libraries.
        pub(super) struct Ceph {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        fn load() -> Result<Ceph, libloading::Error> {
            // SAFETY: what the library does when it is loaded is what it does for QEMU. It brings librados along.
            let library = Box::leak(Box::new(unsafe { Library::new("librbd.so.1") }?));
            // SAFETY: each has the type of its header, and stays loaded.
            unsafe { Ok(Ceph { $($name: *library.get(stringify!($name))?,)* }) }
        }
    };
}

functions! {
    fn rados_create(*mut Handle, Text) -> c_int;
    fn rados_conf_read_file(Handle, Text) -> c_int;
    fn rados_conf_set(Handle, Text, Text) -> c_int;
    fn rados_connect(Handle) -> c_int;
    fn rados_cluster_fsid(Handle, *mut u8, usize) -> c_int;
    fn rados_shutdown(Handle);
    fn rados_ioctx_create(Handle, Text, *mut Handle) -> c_int;
    fn rados_set_pool_full_try(Handle);
    fn rados_append(Handle, Text, Text, usize) -> c_int;
    fn rados_stat(Handle, Text, *mut u64, *mut c_void) -> c_int;
    fn rados_ioctx_destroy(Handle);
    fn rbd_image_options_create(*mut Handle);
    fn rbd_image_options_set_uint64(Handle, c_int, u64) -> c_int;
    fn rbd_image_options_set_string(Handle, c_int, Text) -> c_int;
    fn rbd_image_options_destroy(Handle);
    fn rbd_create4(Handle, Text, u64, Handle) -> c_int;
    fn rbd_list(Handle, *mut u8, *mut usize) -> c_int;
    fn rbd_remove(Handle, Text) -> c_int;
    fn rbd_trash_move(Handle, Text, u64) -> c_int;
    fn rbd_open(Handle, Text, *mut Handle, Text) -> c_int;
    fn rbd_open_read_only(Handle, Text, *mut Handle, Text) -> c_int;
    fn rbd_close(Handle) -> c_int;
    fn rbd_get_block_name_prefix(Handle, *mut u8, usize) -> c_int;
    fn rbd_get_size(Handle, *mut u64) -> c_int;
    fn rbd_resize(Handle, u64) -> c_int;
    fn rbd_flush(Handle) -> c_int;
    fn rbd_metadata_get(Handle, Text, *mut u8, *mut usize) -> c_int;
    fn rbd_metadata_set(Handle, Text, Text) -> c_int;
    fn rbd_snap_exists(Handle, Text, *mut bool) -> c_int;
    fn rbd_snap_create(Handle, Text) -> c_int;
    fn rbd_snap_protect(Handle, Text) -> c_int;
    fn rbd_snap_unprotect(Handle, Text) -> c_int;
    fn rbd_snap_remove(Handle, Text) -> c_int;
    fn rbd_list_children3(Handle, *mut u64, *mut usize) -> c_int;
    fn rbd_aio_create_completion(*mut c_void, unsafe extern "C" fn(Handle, *mut c_void), *mut Handle) -> c_int;
    fn rbd_aio_read(Handle, u64, usize, *mut u8, Handle) -> c_int;
    fn rbd_aio_write(Handle, u64, usize, *const u8, Handle) -> c_int;
    fn rbd_aio_get_return_value(Handle) -> isize;
    fn rbd_aio_release(Handle);
}

/// `RBD_IMAGE_OPTION_*` and `RBD_FEATURE_LAYERING`.
const FORMAT: c_int = 0;
const ORDER: c_int = 2;
const FEATURES_SET: c_int = 8;
const DATA_POOL: c_int = 10;
const LAYERING: u64 = 1;

/// Bytes of an id or a mark at most.
const SHORT: usize = 512;

impl Ceph {
    /// `None`: they are not installed, or older than Ceph 15; that is looked at anew each time.
    pub(super) fn load() -> Option<&'static Self> {
        static LOADED: OnceLock<Ceph> = OnceLock::new();
        LOADED.get().or_else(|| {
            let loaded = load().ok()?;
            Some(LOADED.get_or_init(|| loaded))
        })
    }
}

/// Has the process end without the destructors of the libraries: they take away what Ceph's threads still use, and a
/// connection to a cluster that hangs cannot be shut down before. Handlers run last first, so this comes after theirs.
fn skip_destructors() {
    #[cfg(target_env = "gnu")]
    {
        unsafe extern "C" {
            safe fn on_exit(handler: extern "C" fn(c_int, *mut c_void), _: *mut c_void) -> c_int;
            safe fn _exit(status: c_int) -> !;
        }
        extern "C" fn end(status: c_int, _: *mut c_void) {
            _exit(status)
        }
        on_exit(end, ptr::null_mut());
    }
}

/// Errors are negative numbers of the system.
fn check(result: c_int) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::from_raw_os_error(result.saturating_neg())),
    }
}

/// Whether the room for an answer was too small.
fn lacks_room(result: c_int) -> bool {
    result == -Errno::RANGE.raw_os_error()
}

/// The null pointer for an empty text: the library's default.
fn or_null(text: &CStr) -> Text {
    if text.is_empty() {
        ptr::null()
    } else {
        text.as_ptr()
    }
}

/// The text that a call writes into [`SHORT`] bytes.
fn short_text(call: impl FnOnce(*mut u8) -> c_int) -> io::Result<String> {
    let mut room = [0; SHORT];
    check(call(room.as_mut_ptr()))?;
    let text = CStr::from_bytes_until_nul(&room).unwrap_or_default();
    Ok(text.to_string_lossy().into_owned())
}

/// A pool, with a connection of its own to its cluster.
pub(super) struct Pool {
    ceph: &'static Ceph,
    cluster: Handle,
    /// Null only while [`Pool::connect`] runs.
    io: Handle,
}

impl Pool {
    /// With `options` laid over Ceph's configuration. An error comes with what was being done.
    pub(super) fn connect(
        ceph: &'static Ceph,
        config: &super::Config,
        options: &[(&CStr, &str)],
    ) -> Result<Self, (&'static str, io::Error)> {
        let at = |step, result| check(result).map_err(|error| (step, error));
        let text = |text: &str| CString::new(text).map_err(|error| ("its settings", error.into()));
        let (user, file, name) = (
            text(&config.user)?,
            text(&config.ceph_conf)?,
            text(&config.pool)?,
        );
        let mut cluster = NONE;
        // SAFETY: see the module. From the second line on `pool` owns the handles that there are.
        unsafe {
            at(
                "starting",
                (ceph.rados_create)(&raw mut cluster, or_null(&user)),
            )?;
            let mut pool = Self {
                ceph,
                cluster,
                io: NONE,
            };
            at(
                "reading ceph_conf",
                (ceph.rados_conf_read_file)(cluster, or_null(&file)),
            )?;
            for (option, value) in options {
                let value = text(value)?;
                at(
                    "its settings",
                    (ceph.rados_conf_set)(cluster, option.as_ptr(), value.as_ptr()),
                )?;
            }
            let connected = (ceph.rados_connect)(cluster);
            skip_destructors();
            at("connecting with its keyring", connected)?;
            at(
                "opening its pool",
                (ceph.rados_ioctx_create)(cluster, name.as_ptr(), &raw mut pool.io),
            )?;
            // A full pool is an error, where it would be waited for; and images can be removed from it.
            (ceph.rados_set_pool_full_try)(pool.io);
            Ok(pool)
        }
    }

    /// The id of its cluster.
    pub(super) fn fsid(&self) -> io::Result<String> {
        // SAFETY: see the module.
        short_text(|room| unsafe { (self.ceph.rados_cluster_fsid)(self.cluster, room, SHORT) })
    }

    /// Makes an empty image that can be cloned, of objects of 2^`order` bytes, which lie in `data_pool` if that has a name.
    pub(super) fn create(&self, name: &str, order: u32, data_pool: &str) -> io::Result<()> {
        let (ceph, name, data_pool) = (self.ceph, CString::new(name)?, CString::new(data_pool)?);
        let mut options = NONE;
        // SAFETY: see the module. Nothing returns between the making of the options and their end; setting one fails only
        // where it has another type.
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
            check(created)
        }
    }

    /// Makes the object that lists the trash, unless it is there. Each image is removed by way of it, and a pool that is
    /// full takes no new object: Ceph 16 then says that the image is missing, and keeps it.
    pub(super) fn make_trash(&self) -> io::Result<()> {
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rados_append)(self.io, c"rbd_trash".as_ptr(), c"".as_ptr(), 0) })
    }

    /// `ENOENT` unless the name of an image is taken, which is the first step of making one.
    pub(super) fn find_name(&self, name: &str) -> io::Result<()> {
        let (object, mut size) = (CString::new(format!("rbd_id.{name}"))?, 0);
        // SAFETY: see the module. The time may be left out.
        check(unsafe {
            (self.ceph.rados_stat)(self.io, object.as_ptr(), &raw mut size, ptr::null_mut())
        })
    }

    /// Of all images, half removed ones too.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let mut needed = 64 << 10;
        loop {
            let mut room = vec![0; needed];
            // SAFETY: see the module; `needed` is the length of `room`.
            let listed =
                unsafe { (self.ceph.rbd_list)(self.io, room.as_mut_ptr(), &raw mut needed) };
            if !lacks_room(listed) {
                check(listed)?;
                let names = room
                    .split(|byte| *byte == 0)
                    .filter(|name| !name.is_empty());
                return Ok(names
                    .map(|name| String::from_utf8_lossy(name).into_owned())
                    .collect());
            }
        }
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_remove)(self.io, name.as_ptr()) })
    }

    pub(super) fn move_to_trash(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_trash_move)(self.io, name.as_ptr(), 0) })
    }

    /// An image, to change it. Nobody can remove it meanwhile, nor for half a minute after this process was killed.
    pub(super) fn edit(self: &Arc<Self>, name: &str) -> io::Result<Image> {
        self.open(self.ceph.rbd_open, name, None)
    }

    /// An image or a snapshot of it, to read it. That keeps nobody from anything, and is told of no change.
    pub(super) fn view(self: &Arc<Self>, name: &str, snapshot: Option<&str>) -> io::Result<Image> {
        self.open(self.ceph.rbd_open_read_only, name, snapshot)
    }

    fn open(
        self: &Arc<Self>,
        open: unsafe extern "C" fn(Handle, Text, *mut Handle, Text) -> c_int,
        name: &str,
        snapshot: Option<&str>,
    ) -> io::Result<Image> {
        let (name, snapshot) = (
            CString::new(name)?,
            CString::new(snapshot.unwrap_or_default())?,
        );
        let mut handle = NONE;
        // SAFETY: see the module.
        check(unsafe { open(self.io, name.as_ptr(), &raw mut handle, or_null(&snapshot)) })?;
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
        // SAFETY: no image is left, and nobody else has the handles.
        let close = move || unsafe {
            if !{ io }.0.is_null() {
                (ceph.rados_ioctx_destroy)(io);
            }
            (ceph.rados_shutdown)(cluster);
        };
        // Without a thread they stay open.
        drop(thread::Builder::new().name("rbd-close".into()).spawn(close));
    }
}

/// An open image.
pub(super) struct Image {
    ceph: &'static Ceph,
    handle: Handle,
    _pool: Arc<Pool>,
}

/// What is done with a snapshot.
#[derive(Clone, Copy)]
pub(super) enum Snapshot {
    Create,
    Protect,
    Unprotect,
    Remove,
}

impl Image {
    /// What its objects are named after: no other image has it, also none that has its name later.
    pub(super) fn id(&self) -> io::Result<String> {
        // SAFETY: see the module.
        short_text(|room| unsafe {
            (self.ceph.rbd_get_block_name_prefix)(self.handle, room, SHORT)
        })
    }

    pub(super) fn size(&self) -> io::Result<u64> {
        let mut size = 0;
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_get_size)(self.handle, &raw mut size) })?;
        Ok(size)
    }

    pub(super) fn resize(&self, size: u64) -> io::Result<()> {
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_resize)(self.handle, size) })
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_flush)(self.handle) })
    }

    pub(super) fn metadata(&self, key: &CStr) -> io::Result<String> {
        let mut len = SHORT;
        // SAFETY: see the module.
        short_text(|room| unsafe {
            (self.ceph.rbd_metadata_get)(self.handle, key.as_ptr(), room, &raw mut len)
        })
    }

    pub(super) fn set_metadata(&self, key: &CStr, value: &str) -> io::Result<()> {
        let value = CString::new(value)?;
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_metadata_set)(self.handle, key.as_ptr(), value.as_ptr()) })
    }

    pub(super) fn has_snapshot(&self, name: &str) -> io::Result<bool> {
        let (name, mut exists) = (CString::new(name)?, false);
        // SAFETY: see the module.
        check(unsafe { (self.ceph.rbd_snap_exists)(self.handle, name.as_ptr(), &raw mut exists) })?;
        Ok(exists)
    }

    pub(super) fn snapshot(&self, what: Snapshot, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        let call = match what {
            Snapshot::Create => self.ceph.rbd_snap_create,
            Snapshot::Protect => self.ceph.rbd_snap_protect,
            Snapshot::Unprotect => self.ceph.rbd_snap_unprotect,
            Snapshot::Remove => self.ceph.rbd_snap_remove,
        };
        // SAFETY: see the module.
        check(unsafe { call(self.handle, name.as_ptr()) })
    }

    /// Whether the snapshot that it is open at has clones, in any pool.
    pub(super) fn has_clones(&self) -> io::Result<bool> {
        let (mut nowhere, mut room) = (0, 0);
        // SAFETY: see the module. With room for none, none is written.
        match unsafe {
            (self.ceph.rbd_list_children3)(self.handle, &raw mut nowhere, &raw mut room)
        } {
            listed if lacks_room(listed) => Ok(true),
            listed => check(listed).map(|()| false),
        }
    }

    /// Begins to read at once. Fewer bytes come at the end of the image.
    pub(super) fn read(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = io::Result<Bytes>> + use<> {
        let mut memory = Vec::with_capacity(len);
        let room = memory.as_mut_ptr();
        // SAFETY: `room` is `len` bytes on the heap, which stay where they are, untouched, until the call has ended.
        let read = self.begin(memory, |call| unsafe {
            (self.ceph.rbd_aio_read)(self.handle, offset, len, room, call)
        });
        async move {
            let (mut memory, filled) = read.await?;
            // SAFETY: there is room for so many, and librbd has written all that it counts, zeros for holes too.
            unsafe { memory.set_len(filled.min(len)) };
            Ok(memory.into())
        }
    }

    /// Begins to write at once.
    pub(super) fn write(
        &self,
        offset: u64,
        data: Bytes,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let (bytes, len) = (data.as_ptr(), data.len());
        // SAFETY: `data` keeps these bytes where and as they are until the call has ended.
        let written = self.begin(data, |call| unsafe {
            (self.ceph.rbd_aio_write)(self.handle, offset, len, bytes, call)
        });
        async { written.await.map(drop) }
    }

    /// Begins an asynchronous call, which owns `memory` until it ends; then that comes back with the count of bytes.
    fn begin<M: Send + 'static>(
        &self,
        memory: M,
        start: impl FnOnce(Handle) -> c_int,
    ) -> Ending<M> {
        let (ceph, (tell, told)) = (self.ceph, oneshot::channel());
        let call = Box::into_raw(Box::new(Call { ceph, memory, tell }));
        let mut completion = NONE;
        // SAFETY: librbd calls `ended` once for each call that it has taken, and for no other: so the box is taken back
        // once, there or here.
        unsafe {
            let made = check((ceph.rbd_aio_create_completion)(
                call.cast(),
                ended::<M>,
                &raw mut completion,
            ));
            let release = |_: &io::Error| (ceph.rbd_aio_release)(completion);
            if let Err(error) = made.and_then(|()| check(start(completion)).inspect_err(release)) {
                let _ = Box::from_raw(call).tell.send(Err(error));
            }
        }
        Box::pin(async { told.await.map_err(io::Error::other)? })
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // SAFETY: nobody else has the handle. It waits for the calls that are under way, and frees it also where it fails.
        unsafe { (self.ceph.rbd_close)(self.handle) };
    }
}

type Ending<M> = futures_util::future::BoxFuture<'static, io::Result<(M, usize)>>;

/// An asynchronous call that is under way.
struct Call<M> {
    ceph: &'static Ceph,
    memory: M,
    tell: oneshot::Sender<io::Result<(M, usize)>>,
}

/// What librbd calls, on a thread of its own.
///
/// # Safety
///
/// `call` is the box that [`Image::begin`] made for this completion, and this is called once with it.
unsafe extern "C" fn ended<M>(completion: Handle, call: *mut c_void) {
    // SAFETY: as above. A completion may be released by its own callback.
    let (Call { memory, tell, .. }, result) = unsafe {
        let call = Box::from_raw(call.cast::<Call<M>>());
        let result = (call.ceph.rbd_aio_get_return_value)(completion);
        (call.ceph.rbd_aio_release)(completion);
        (*call, result)
    };
    let checked = check(c_int::try_from(result.min(0)).unwrap_or(c_int::MIN));
    // Nobody may wait for it any more.
    let _ = tell.send(checked.map(|()| (memory, result.unsigned_abs())));
}

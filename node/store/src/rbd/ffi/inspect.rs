//! The calls that list an open image's clones and its allocated ranges. The rules of the parent module apply.

use std::{
    ffi::{CStr, c_int, c_void},
    io,
    ops::Range,
    ptr,
};

use super::{CStrPtr, Image, check_errno, is_buffer_too_small};

/// `rbd_linked_image_spec_t`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct LinkedImage {
    pool_id: i64,
    pool_name: CStrPtr,
    pool_namespace: CStrPtr,
    image_id: CStrPtr,
    image_name: CStrPtr,
    is_in_trash: bool,
}

impl Image {
    /// Returns the clones of the snapshot that this handle was opened at, or else those of all snapshots, each as
    /// `pool/image`.
    pub(in crate::rbd) fn clone_names(&self) -> io::Result<Vec<String>> {
        let empty = LinkedImage {
            pool_id: 0,
            pool_name: ptr::null(),
            pool_namespace: ptr::null(),
            image_id: ptr::null(),
            image_name: ptr::null(),
            is_in_trash: false,
        };
        let mut count = 64;
        loop {
            let mut clones = vec![empty; count];
            // SAFETY: the handle is live, and `count` is the length of `clones`. A successful call fills the first
            // `count` entries, whose strings are copied and then freed once.
            unsafe {
                let entries = clones.as_mut_ptr().cast();
                let listed = (self.ceph.rbd_list_children3)(self.handle, entries, &raw mut count);
                if is_buffer_too_small(listed) {
                    continue;
                }
                check_errno(listed)?;
                clones.truncate(count);

                let mut names = Vec::new();
                for clone in &clones {
                    let pool = CStr::from_ptr(clone.pool_name).to_string_lossy();
                    let image = CStr::from_ptr(clone.image_name).to_string_lossy();
                    let place = if clone.is_in_trash {
                        " in the trash"
                    } else {
                        ""
                    };
                    names.push(format!("{pool}/{image}{place}"));
                }
                (self.ceph.rbd_linked_image_spec_list_cleanup)(clones.as_mut_ptr(), clones.len());
                return Ok(names);
            }
        }
    }

    /// Returns the parts of `range` that were ever written, in this image or in its parents.
    pub(in crate::rbd) fn allocated_ranges(
        &self,
        range: &Range<u64>,
    ) -> io::Result<Vec<Range<u64>>> {
        self.written_ranges(range, true)
    }

    /// Returns the total size of the image's own objects.
    pub(in crate::rbd) fn used_bytes(&self) -> io::Result<u64> {
        let ranges = self.written_ranges(&(0..self.size()?), false)?;
        Ok(ranges.iter().map(|range| range.end - range.start).sum())
    }

    fn written_ranges(
        &self,
        range: &Range<u64>,
        include_parents: bool,
    ) -> io::Result<Vec<Range<u64>>> {
        // With whole objects, librbd would consult the object map instead of the OSDs. Before Ceph 16.2.8, it then
        // reports wrong offsets and omits the parent's data.
        const WHOLE_OBJECTS: u8 = 0;

        let mut found: Vec<Range<u64>> = Vec::new();
        // SAFETY: the handle is live, and a null snapshot name means the image's creation. librbd makes one callback at
        // a time and none after it returns, so `found` outlives them and is not accessed otherwise.
        check_errno(unsafe {
            (self.ceph.rbd_diff_iterate2)(
                self.handle,
                ptr::null(),
                range.start,
                range.end.saturating_sub(range.start),
                include_parents.into(),
                WHOLE_OBJECTS,
                on_extent,
                (&raw mut found).cast(),
            )
        })?;
        Ok(found)
    }
}

/// The callback of [`Image::written_ranges`]. It also keeps discarded extents, because reading zeros does no harm.
///
/// # Safety
///
/// `found` must point to a `Vec<Range<u64>>` that nothing else accesses during the call.
unsafe extern "C" fn on_extent(
    offset: u64,
    len: usize,
    _exists: c_int,
    found: *mut c_void,
) -> c_int {
    // SAFETY: the caller passes such a pointer.
    let found = unsafe { &mut *found.cast::<Vec<Range<u64>>>() };
    let end = offset.saturating_add(len as u64);
    match found.last_mut() {
        Some(last) if last.end == offset => last.end = end,
        Some(_) | None => found.push(offset..end),
    }
    0
}

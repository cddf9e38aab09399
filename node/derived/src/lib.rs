//! What a node derives from the data of an image. It reads images through `glimpse_data`, which knows nothing of it.
//!
//! - `raw_view` reads qcow2 images as raw disks, and keeps raw copies of them in Ceph.
//! - `inherited_boots` maps the boot set of an older image to a related one that has never been booted.
//! - `base_indexes` indexes the blocks of older images, so that a rebuilt image can be sent as block deltas.
//! - `usage` reports the space of raw copies and the clones of images.

pub mod base_indexes;
pub mod inherited_boots;
pub mod raw_view;
pub mod records;
pub mod usage;

//! A read-only FUSE file system of images. It runs in a process of its own, so that open files survive a restart of the
//! edge.
//!
//! | module | contents |
//! | --- | --- |
//! | `point`, `session`, `threads` | mounting and unmounting; a running mount; the threads that read the kernel's requests |
//! | `request`, `reply`, `journal` | the kernel's messages; the unanswered requests, for a process that takes over |
//! | `filesystem`, `tables`, `buffer` | the answers to the kernel's requests; inode numbers and file handles; memory for reads |
//! | `signals` | detecting that a waiting reader is being killed |
//! | `source` | what the file system needs from a source of images |
//! | `nova` | the source for Nova: backing files that the edge fills on request |
//! | `api` | the source for `glimpse mount DIR`: range requests to any Image API |
//! | `layout`, `chunk_map`, `block_map`, `wire` | the paths, the files and the protocol that the edge shares with `nova` |
//! | `acl` | the list of users who may enter the edge's directory |
//! | `guests` | the guests that have a file of a mount open |

pub(crate) mod acl;
mod api;
pub(crate) mod block_map;
mod buffer;
pub mod chunk_map;
mod filesystem;
mod guests;
mod journal;
pub mod layout;
mod nova;
mod point;
mod reply;
mod request;
mod session;
mod signals;
mod source;
mod tables;
mod threads;
pub mod wire;

pub use api::mount_api;
pub use guests::find_guests_on_mount;
pub use nova::{mount_nova, run_standby};
pub use session::Mount;

//! A client for any Image API, whether it is this node's or another service's. It is used by commands that call the API
//! and by replication to other sites. Clouds and logins are configured in the same way as for openstacksdk.

mod api;
mod explain;
pub mod hold;
mod images;
mod login;
mod pages;
mod projects;
mod ranged;
mod record;
pub mod replicate;
pub mod resumable;
mod sparse_reader;
pub mod transfer;
mod transport;

pub use api::{Client, ClientSetupError, NO_IMAGE_API, PATCH_TYPE, escape};
pub use explain::format_request_error;
pub use images::{json_pointer, name_contains_header};
pub use login::Login;
pub use pages::{ListVersion, PAGE_SIZE, Page, Pager};
pub use ranged::{RangeResponse, RangedImage};
pub use record::Record;
pub use sparse_reader::SparseReader;
pub(crate) use transport::BufferedResponse;
pub use transport::{header_text, read_response};

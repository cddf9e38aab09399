//! A client for any Image API, whether it is this node's or another service's. It is used by commands that call the API
//! and by replication to other sites. Clouds and logins are configured in the same way as for openstacksdk.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

mod api;
mod login;
mod projects;
mod ranged;
pub mod replicate;
#[doc(hidden)]
pub mod resumable;
pub mod transfer;
mod transport;

pub(crate) use api::take_page_items;
pub use api::{Client, ClientSetupError, NO_IMAGE_API, escape};
pub use login::Login;
pub use ranged::{RangeResponse, RangedImage};
pub(crate) use transport::BufferedResponse;
pub use transport::{StallPolicy, format_request_error, header_text, read_response};

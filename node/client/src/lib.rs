//! A client for any Image API, whether it is this node's or another service's. It is used by commands that call the API
//! and by replication to other sites. Clouds and logins are configured in the same way as for openstacksdk.

mod api;
mod login;
pub mod replicate;
pub mod transfer;
mod transport;

pub(crate) use api::items_of;
pub use api::{Client, NO_IMAGE_API, NoClient, escape};
pub use login::Login;
pub(crate) use transport::Answer;
pub use transport::{Stalls, failed, header_text, read_answer};

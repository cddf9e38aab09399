//! A client for any Image API, whether it is this node's or another service's. It is used by commands that call the API
//! and by replication to other sites. Clouds and logins are configured in the same way as for openstacksdk.

mod api;
pub(crate) mod cloud;
mod login;
pub(crate) mod transfer;
mod wire;

pub(crate) use api::{Client, NO_IMAGE_API, NoClient, escape, items_of};
pub(crate) use login::Login;
pub(crate) use wire::{Answer, Stalls, failed, header_text, read_answer};

pub(crate) use crate::terminal::plain;

//! A client of the Image API, this node's or any other, for the commands that ask one and for replication to other
//! sites. Clouds and logins are described as for openstacksdk.

mod api;
pub(crate) mod cloud;
mod login;
pub(crate) mod transfer;
mod wire;

pub(crate) use api::{Client, NO_IMAGE_API, NoClient, escape, items_of};
pub(crate) use login::Login;
pub(crate) use wire::{Answer, Stalls, failed, header_text, read_answer};

pub(crate) use crate::terminal::plain;

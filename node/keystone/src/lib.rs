//! The messages of Keystone's Identity API v3: login requests, tokens and the service catalog.
//!
//! The node's service account, the Image API client and the Swift driver all log in to Keystone. This crate does no
//! I/O, so each of them keeps its own transport and errors.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

pub mod catalog;
pub mod login;
#[doc(hidden)]
pub mod pages;
#[doc(hidden)]
pub mod refusals;
pub mod token;

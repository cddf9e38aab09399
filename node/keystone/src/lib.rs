//! The messages of Keystone's Identity API v3: login requests, tokens and the service catalog.
//!
//! The node's service account, the Image API client and the Swift driver all log in to Keystone. This crate does no
//! I/O, so each of them keeps its own transport and errors.

pub mod catalog;
pub mod login;
pub mod token;

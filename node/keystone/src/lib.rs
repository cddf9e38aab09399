//! Keystone's Identity API v3: login requests, tokens, the service catalog, and a session that renews its token.
//!
//! The node's service account, the Image API client and the Swift driver each hold a [`session::Session`]. They send the
//! login themselves, because their limits, proxies and error messages differ.

pub mod catalog;
pub mod cloud;
pub mod login;
pub mod pages;
pub mod project;
pub mod refusals;
pub mod session;
pub mod token;

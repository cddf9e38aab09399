//! Fetches data from external URLs that users supply. Such a URL must not reach anything that the user could not reach:
//! this machine, the networks that it is on, or a host, port or scheme that the operator excludes. Only
//! [`Outbound::internal`] reaches those networks.
//!
//! Each [`Outbound`] has one policy for verifying certificates, and is used for imports, `http(s)` locations or the
//! `http` store. Its filter checks each URL as it is written ([`UrlFilter::url`]) and the addresses that are actually
//! connected to ([`UrlFilter::addresses`]), for the first request and after every redirect. A proxy resolves names
//! itself, so only explicitly configured proxies are used, never those from the environment.

mod client;
mod dns;
mod error;
mod fetch;
mod filter;
mod networks;
mod retry_delays;
#[cfg(test)]
mod tests;

pub use client::{
    Outbound, RedirectPolicy, SourceInfo, TlsVerification, redact_url, without_credentials,
};
pub use dns::{Dns, SystemDns};
pub use error::FetchError;
pub use fetch::Fetch;
pub use filter::{UrlFilter, UrlRejected};

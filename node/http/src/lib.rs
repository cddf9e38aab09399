//! The HTTP code that nodes and edges share. [`serve`] accepts connections, and [`outbound`] fetches from URLs that
//! users supply. The other modules interpret request headers, limit concurrent transfers, render error responses and
//! write the access log. The crate has no routes of the Image API.

pub mod access;
pub mod admin;
pub mod cache_audit;
pub mod conditional;
pub mod cors;
pub mod delivery;
pub mod drain;
pub mod error;
pub mod failure_log;
pub mod faults;
pub mod fields;
pub mod format_check;
pub mod framing;
pub mod metrics;
pub mod outbound;
pub mod overload;
pub mod overload_queue;
pub mod qcow2;
pub mod range;
pub mod request_id;
pub mod serve;
pub mod slots;
pub mod upload_retries;

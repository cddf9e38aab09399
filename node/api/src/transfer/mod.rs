//! The endpoints that move image data: plain and resumable uploads, downloads, and the chunk API for edges.

pub(crate) mod cache_status;
pub(crate) mod chunks;
pub mod image_data;
pub(crate) mod issued_urls;
pub(crate) mod resumable;
pub(crate) mod retries;

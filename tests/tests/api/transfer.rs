//! Tests for uploads, imports and downloads of image data.

mod chunks;
mod download;
mod endless_sources;
mod formats;
mod glance_download;
mod import;
mod import_checksums;
mod ingest_paths;
mod keep_alive;
mod own_networks;
pub(crate) mod plugins;
mod quotas;
mod resumable;
mod retries;
mod signatures;
pub(crate) mod sparse;
mod stage;
mod temp_urls;
mod unsized_uploads;
mod upload;
mod web_download;
mod written_once;

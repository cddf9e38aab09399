//! Implements `glance-download`, which imports an image from another region that uses the same Keystone.
//!
//! Requests carry the caller's own token, so callers can only import what they could download themselves. The token is
//! kept in memory only, until the task ends. After a restart, an unfinished fetch therefore fails with a message that
//! explains this. Requests that carry the token do not follow redirects.

use std::sync::Arc;

use glimpse_data::imports::Caller;
use glimpse_http::outbound::Outbound;
use glimpse_model::import::Staged;
use glimpse_protocol::{checksum::Checksum, hashes::Algorithm};
use glimpse_registry::task::Task;
use http::HeaderValue;
use serde_json::{Map, Value};

use super::{ImportJob, JobFailure, fetch::ExpectedData, job_failure, remote_image};

impl ImportJob {
    /// Downloads the remote image into staging, and records it together with the metadata taken from the remote record.
    pub(super) async fn download_from_region(
        &self,
        task: &Task,
        region: &str,
        image: &str,
        interface: &str,
    ) -> Result<(Task, Staged), JobFailure> {
        let callers = &self.services.data.workers.imports.callers;
        let caller = callers.lock().get(&self.id).cloned();
        let tokens = self.services.auth.tokens();
        let (Some((_, Caller { token, context })), Some(tokens)) = (caller, tokens) else {
            return Err(job_failure(
                "The node that received the request stopped or became unreachable before the data was fetched, and \
                 tokens are not kept across restarts. Request the import again.",
            ));
        };

        let kind = &self.services.config.auth.keystone.service_type;
        let lookup = tokens.keystone().endpoint(&token, kind, interface, region);
        let endpoint = lookup.await;
        let endpoint = endpoint.map_err(|_| job_failure("The identity service is unavailable."))?;
        let endpoint = endpoint.ok_or_else(|| {
            job_failure("The catalog has no image service with this region and interface.")
        })?;

        let url = format!("{}/v2/images/{image}", endpoint.trim_end_matches('/'));
        // The operator has put the endpoint into the catalog, and no redirect is followed.
        let outbound = self.services.internal_outbound();
        let record = self.fetch_remote_record(&outbound, &url, &token).await?;
        if record.get("status").and_then(Value::as_str) != Some("active") {
            return Err(job_failure("The image in the other region is not active."));
        }
        let size = record.get("size").and_then(Value::as_u64);
        let size = size.ok_or_else(|| job_failure("The image in the other region has no size."))?;

        let local = self.image()?;
        let change =
            remote_image::metadata_to_copy_from_remote(&self.services, &context, &local, &record);
        let mut expected = ExpectedData::from_request(task, change.map_err(job_failure)?);
        expected.size = Some(size);
        expected.checksums.extend(hash_from_image_record(&record));

        let cap = self.services.image_size_cap();
        let file = format!("{url}/file");
        let fetch = outbound.get_with_token(&file, &token, cap);
        let fetch = self.await_fetch_unless_cancelled(fetch).await?;
        self.stage_download(task, fetch, expected).await
    }

    /// Fetches the JSON record of the remote image.
    async fn fetch_remote_record(
        &self,
        outbound: &Arc<Outbound>,
        url: &str,
        token: &HeaderValue,
    ) -> Result<Map<String, Value>, JobFailure> {
        let fetch = outbound.get_with_token(url, token, u64::MAX);
        let mut fetch = self.await_fetch_unless_cancelled(fetch).await?;
        let mut text = Vec::new();
        while let Some(piece) = self.await_fetch_unless_cancelled(fetch.next()).await? {
            text.extend_from_slice(&piece);
            if text.len() > self.services.config.limits.json_body {
                return Err(job_failure(
                    "The record in the other region is too large (limits.json_body).",
                ));
            }
        }
        serde_json::from_slice(&text).map_err(|_| {
            job_failure("The image service of the other region returned an invalid response.")
        })
    }
}

/// Returns the hash to verify the data against: the record's `os_hash_value` if it is usable, otherwise its MD5
/// checksum.
fn hash_from_image_record(record: &Map<String, Value>) -> Option<Checksum> {
    let text = |key| record.get(key).and_then(Value::as_str);
    let named = text("os_hash_algo").and_then(Algorithm::parse);
    let hash = named.zip(text("os_hash_value"));
    let hash = hash.or_else(|| text("checksum").map(|md5| (Algorithm::Md5, md5)));
    hash.map(|(algorithm, value)| Checksum {
        algorithm,
        digest: value.to_ascii_lowercase(),
    })
}

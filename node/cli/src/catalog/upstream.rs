//! Asks a distribution's server for its newest build. These requests use neither the cloud's token nor its TLS
//! settings.

use std::time::Duration;

use glimpse_client::{format_request_error, header_text, read_response};
use glimpse_protocol::checksum::Checksum;
use glimpse_tls::{Trust, client_config_or_plain};
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use reqwest::{Method, Response, Url};

use super::{checksums, file::Entry, signature};
use crate::{output::CommandError, progress::WaitNotice};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An image file that upstream offers.
pub(super) struct Build {
    pub(super) url: Url,
    pub(super) checksum: Checksum,
    /// The time of the checksum file's verified signature.
    pub(super) signed_at: Option<Timestamp>,
    pub(super) built_at: Timestamp,
}

impl Build {
    pub(super) async fn fetch_newest(entry: &Entry) -> Result<Self, CommandError> {
        let _notice = WaitNotice::start(format!("the checksums of {}", entry.name));
        let file = download_to_memory(&entry.checksums).await?;
        let detached = match &entry.signature {
            Some(url) => Some(download_to_memory(url).await?),
            None => None,
        };
        let (file, signed_at) = match &entry.keyring {
            Some(keyring) => {
                let (signed, time) =
                    signature::verify_gpg_signature(keyring, file, detached).await?;
                (signed, Some(time))
            }
            None => (file, None),
        };
        // A comment may be in any encoding.
        let file = glimpse_text::decode(&file)
            .unwrap_or_else(|_| String::from_utf8_lossy(&file).into_owned());
        let pattern = entry.url.path().rsplit('/').next().unwrap_or_default();
        let pattern = percent_decode_str(pattern).decode_utf8_lossy();
        let (name, checksum) = checksums::find_newest_checksum_entry(&file, &pattern)?;
        let mut url = entry.url.clone();
        if pattern.contains('*')
            && let Ok(mut segments) = url.path_segments_mut()
        {
            segments.pop().push(name);
        }
        let built_at = fetch_last_modified(&url)
            .await
            .or(signed_at)
            .unwrap_or_else(Timestamp::now);
        Ok(Self {
            url,
            checksum,
            signed_at,
            built_at,
        })
    }

    pub(super) fn describe(&self) -> String {
        let proof = match self.signed_at {
            Some(_) => "signature good",
            None => "checksum only, no signature",
        };
        format!("build {}, {proof}", self.built_at.strftime("%Y-%m-%d"))
    }
}

/// Formats a URL without its password and query, which may be secret.
pub(super) fn url_without_secrets(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
}

async fn fetch_last_modified(url: &Url) -> Option<Timestamp> {
    let response = send_mirror_request(Method::HEAD, url).await.ok()?;
    let time = httpdate::parse_http_date(header_text(response.headers(), "last-modified")?);
    Timestamp::try_from(time.ok()?).ok()
}

async fn download_to_memory(url: &Url) -> Result<Vec<u8>, CommandError> {
    Ok(read_response(send_mirror_request(Method::GET, url).await?)
        .await?
        .body)
}

async fn send_mirror_request(method: Method, url: &Url) -> Result<Response, CommandError> {
    let tls = client_config_or_plain(Trust::System, None).map_err(|cause| cause.to_string())?;
    let client = reqwest::Client::builder()
        .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(tls)
        // TLS is all that protects an unsigned checksum file, so a redirect must not leave it.
        .https_only(url.scheme() == "https")
        .timeout(REQUEST_TIMEOUT)
        .build()
        .map_err(format_request_error)?;
    let response = client.request(method, url.clone()).send().await;
    let response = response.map_err(format_request_error)?;
    if !response.status().is_success() {
        return Err(format!("{}: {}", url_without_secrets(url), response.status()).into());
    }
    Ok(response)
}

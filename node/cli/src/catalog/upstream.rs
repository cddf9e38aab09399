//! Finds the newest build that a distribution offers, and the proof of its content.

use std::path::PathBuf;

use glimpse_client::format_request_error;
use glimpse_protocol::checksum::Checksum;
use jiff::Timestamp;
use reqwest::{Method, Url};

use super::{
    checksums::{ListedFile, find_newest_file},
    file::{Checksums, Entry, FILE_PLACEHOLDER, parse_related_url},
    mirror, signature,
};
use crate::{output::CommandError, progress::WaitNotice};

/// An image file that upstream offers.
pub(super) struct Build {
    pub(super) url: Url,
    /// The strongest checksum.
    pub(super) checksum: Checksum,
    /// The file's digests in all algorithms that upstream lists.
    pub(super) digests: Vec<String>,
    /// Whether the checksum comes from the catalog file.
    pub(super) is_pinned: bool,
    /// The time of the checksum file's verified signature.
    pub(super) signed_at: Option<Timestamp>,
    /// The image file's `Last-Modified`.
    pub(super) modified_at: Option<Timestamp>,
    pub(super) built_at: Timestamp,
    /// The keyring and the detached signature of the image file, which has not been verified yet.
    image_signature: Option<(PathBuf, Vec<u8>)>,
}

impl Build {
    pub(super) async fn fetch_newest(entry: &Entry) -> Result<Self, CommandError> {
        let _notice = WaitNotice::start(format!("the checksums of {}", entry.name));
        let mut url = entry.url.clone();
        let (checksum, digests, signed_at) = match &entry.checksums {
            Checksums::Pinned(checksum) => (checksum.clone(), vec![checksum.digest.clone()], None),
            Checksums::File(address) => {
                url = resolve_from_listings(&url, address).await?;
                let (listed, signed_at) = read_checksum_file(entry, &url, address).await?;
                if url.path().contains('*')
                    && let Ok(mut segments) = url.path_segments_mut()
                {
                    segments.pop().push(&listed.name);
                }
                (listed.checksum, listed.digests, signed_at)
            }
        };

        let mut image_signature = None;
        if let (Some(keyring), Some(address)) = (&entry.keyring, &entry.image_signature) {
            signature::check_keyring(keyring)?;
            image_signature = Some((keyring.clone(), download_related(&url, address).await?));
        }

        let modified_at = mirror::fetch_last_modified(&url).await;
        Ok(Self {
            url,
            checksum,
            digests,
            is_pinned: matches!(entry.checksums, Checksums::Pinned(_)),
            signed_at,
            modified_at,
            built_at: modified_at.or(signed_at).unwrap_or_else(Timestamp::now),
            image_signature,
        })
    }

    /// If the publisher signs the image itself, reads it to prove that the checksum is that of the signed data.
    pub(super) async fn verify_image_signature(&self) -> Result<(), CommandError> {
        let Some((keyring, detached)) = &self.image_signature else {
            return Ok(());
        };
        let _notice = WaitNotice::start("the image file, to verify its signature");
        let image = mirror::send_request(Method::GET, &self.url, signature::IMAGE_TIMEOUT).await?;
        signature::verify_image(keyring, detached, image, &self.checksum).await
    }

    pub(super) fn describe(&self) -> String {
        let proof = match self.signed_at {
            Some(_) => "signature good",
            None if self.image_signature.is_some() => "image signature checked on import",
            None => "checksum only, no signature",
        };
        format!("build {}, {proof}", self.built_at.strftime("%Y-%m-%d"))
    }
}

/// Resolves the wildcards in an image's folders. The checksum file chooses the file name, unless it is named after it.
async fn resolve_from_listings(image: &Url, checksums: &str) -> Result<Url, CommandError> {
    if checksums.contains(FILE_PLACEHOLDER) {
        return mirror::resolve_wildcards(image).await;
    }
    let (folder, name) = image.path().rsplit_once('/').unwrap_or_default();
    let mut url = image.clone();
    url.set_path(&format!("{folder}/"));
    let folder = mirror::resolve_wildcards(&url).await?;
    url.set_path(&format!("{}{name}", folder.path()));
    Ok(url)
}

/// Returns what the checksum file says about the image, and the time of its verified signature.
async fn read_checksum_file(
    entry: &Entry,
    image: &Url,
    address: &str,
) -> Result<(ListedFile, Option<Timestamp>), CommandError> {
    let mut file = download_related(image, address).await?;
    let mut signed_at = None;
    if let Some(keyring) = &entry.keyring
        && (entry.signature.is_some() || entry.image_signature.is_none())
    {
        let detached = match &entry.signature {
            Some(address) => Some(download_related(image, address).await?),
            None => None,
        };
        let (signed, time) = signature::verify_checksum_file(keyring, file, detached).await?;
        file = signed;
        signed_at = Some(time);
    }

    // A comment may be in any encoding.
    let text = glimpse_base::text::decode(&file)
        .unwrap_or_else(|_| String::from_utf8_lossy(&file).into_owned());
    let listed = find_newest_file(&text, &mirror::decode_path(image.path()))?;
    // Otherwise a mirror could offer any other image that the same key has signed.
    if signed_at.is_some() && !listed.is_exact {
        return Err(format!(
            "the signed checksum file does not list exactly {}; put the name that it lists \
             into url, with * for the version",
            listed.name
        )
        .into());
    }
    Ok((listed, signed_at))
}

/// Downloads a checksum file or a signature, whose address may be relative to the image's.
async fn download_related(image: &Url, address: &str) -> Result<Vec<u8>, CommandError> {
    let url = parse_related_url(image, address).map_err(|cause| cause.to_string())?;
    mirror::download_to_memory(&mirror::resolve_wildcards(&url).await?).await
}

/// Returns up to `length` bytes from the start of a file, and abandons the download.
pub(super) async fn fetch_start(url: &Url, length: usize) -> Result<Vec<u8>, CommandError> {
    let mut response = mirror::send_request(Method::GET, url, mirror::REQUEST_TIMEOUT).await?;
    let mut start = Vec::new();
    while start.len() < length
        && let Some(piece) = response.chunk().await.map_err(format_request_error)?
    {
        start.extend_from_slice(&piece);
    }
    start.truncate(length);
    Ok(start)
}

/// Formats a URL without its password and query, which may be secret.
pub(super) fn url_without_secrets(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
}

//! Swift large objects. A static manifest lists its segments one by one, and a dynamic manifest gives their name
//! prefix.
//!
//! This driver names segments `<key>.<attempt>-00001` and so on, whereas Glance uses `<key>-00001`. A late segment from
//! a failed or abandoned upload can therefore never become part of the next upload's image.

use futures_util::TryStreamExt as _;
use http::Method;
use percent_encoding::percent_decode_str;
use reqwest::Response;

use super::{MARK_HEADER, SwiftStore, list::Entry, location::Object};
use crate::{
    Attempt, Result, StoreError, errors::NotFoundExt as _, key::is_valid_object_key,
    remote::http_client,
};

/// Maximum size of a manifest in bytes, which is Swift's default limit.
pub(super) const MAX_MANIFEST_BYTES: u64 = 8 << 20;

/// Maximum nesting depth of manifests, which is Swift's limit.
const MAX_MANIFEST_DEPTH: u32 = 10;

/// The kind of large object, according to the object's headers.
pub(super) enum Manifest {
    Static,
    /// A dynamic large object, whose segments are the objects with this container and name prefix.
    Dynamic(Object),
}

impl Manifest {
    /// Reads the manifest kind from a response's headers. Returns `None` for a plain object.
    pub(super) fn from_response(response: &Response) -> Option<Self> {
        let is_static = http_client::header(response, "x-static-large-object");
        if is_static.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Some(Self::Static);
        }
        let prefix = percent_decode_str(http_client::header(response, "x-object-manifest")?);
        Object::from_path(&prefix.decode_utf8().ok()?).map(Self::Dynamic)
    }
}

/// Strips the five-digit number from a segment name. Returns `None` if `name` does not end in one.
pub(super) fn strip_segment_number(name: &str) -> Option<&str> {
    let (stem, number) = name.rsplit_once('-')?;
    (number.len() == 5 && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(stem)
}

/// Returns the upload that a segment belongs to, if its name follows this driver's scheme.
pub(super) fn upload_from_segment_name(name: &str) -> Option<Attempt> {
    let (key, id) = strip_segment_number(name)?.split_once('.')?;
    let is_nonce = id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_valid_object_key(key) && is_nonce).then(|| Attempt::new(key, id))
}

impl SwiftStore {
    /// Returns the container and name prefix of an upload's segments.
    pub(super) fn segment_prefix(&self, Attempt { key, id }: &Attempt) -> Object {
        Object {
            name: format!("{key}.{id}-"),
            ..Object::from_key(&self.config, key)
        }
    }

    pub(super) fn segment_object(&self, attempt: &Attempt, number: u32) -> Object {
        let mut segment = self.segment_prefix(attempt);
        segment.name += &format!("{number:05}");
        segment
    }

    /// Returns the segments of a large object in order, each named by its path. The list is empty if the server does
    /// not expose static manifests, like the gateway of Ceph 16.
    pub(super) async fn fetch_segments(
        &self,
        object: &Object,
        manifest: &Manifest,
    ) -> Result<Vec<Entry>> {
        match manifest {
            Manifest::Static => {
                let request = object.request(Method::GET).header("x-newest", "true");
                let request = request.query("multipart-manifest", "get");
                self.account.fetch_json_list(&request).await
            }
            Manifest::Dynamic(prefix) => self.list_prefix(prefix).await,
        }
    }

    pub(super) async fn list_prefix(&self, prefix: &Object) -> Result<Vec<Entry>> {
        let by_path = |entry: Entry| Entry {
            name: format!("/{}/{}", prefix.container, entry.name),
            ..entry
        };
        let entries = self.stream_listing_by_prefix(Some(&prefix.container), &prefix.name);
        entries.map_ok(by_path).try_collect().await
    }

    /// Returns true if the object under the upload's key consists of that upload's segments.
    pub(super) async fn is_upload_finished(&self, attempt: &Attempt) -> Result<bool> {
        let object = Object::from_key(&self.config, &attempt.key);
        let Some(head) = self.head_newest_replica(&object).await.optional()? else {
            return Ok(false);
        };
        let prefix = self.segment_prefix(attempt);
        Ok(match Manifest::from_response(&head) {
            None => false,
            Some(Manifest::Dynamic(named)) => named == prefix,
            Some(Manifest::Static) => {
                let segments = self.fetch_segments(&object, &Manifest::Static).await?;
                let mark = http_client::header(&head, MARK_HEADER);
                match segments.as_slice() {
                    // The server does not list the segments, so check which upload the object's metadata names. If it
                    // names none, assume that this one finished, since any user may have removed the metadata.
                    [] => mark.is_none_or(|mark| mark.ends_with(&attempt.id)),
                    all => all.iter().any(|one| one.name.contains(&prefix.name)),
                }
            }
        })
    }

    pub(super) async fn remove_unfinished_segments(&self, attempt: &Attempt) -> Result<()> {
        let segments = self.list_prefix(&self.segment_prefix(attempt)).await?;
        if self.is_upload_finished(attempt).await? {
            return Ok(());
        }
        self.remove_segments(segments).await
    }

    /// Removes an object's segments and then the object, so that a retry can still find the remaining segments.
    pub(super) async fn delete_with_segments(&self, object: &Object) -> Result<()> {
        let Some(head) = self.head_newest_replica(object).await.optional()? else {
            self.delete_leftover_versions(object).await?;
            return Err(StoreError::NotFound);
        };

        match Manifest::from_response(&head) {
            None => {}
            // Keep the segments if their prefix lacks the object's full name, because it could match other images too.
            Some(Manifest::Dynamic(prefix)) if !prefix.name.contains(&object.name) => {
                tracing::warn!(
                    object = object.name,
                    "not deleting the segments of an object, because their prefix may match other objects"
                );
            }
            Some(manifest) => {
                let segments = self.fetch_segments(object, &manifest).await?;
                if let (Manifest::Static, []) = (manifest, segments.as_slice()) {
                    // Only the server knows the segments, so have it delete them.
                    let request = object.request(Method::DELETE);
                    let request = request.query("multipart-manifest", "delete");
                    let request =
                        request.scale_timeout_by_part_count(self.config.max_manifest_segments);
                    self.account.send(&request).await?;
                }
                self.remove_segments(segments).await?;
            }
        }
        self.delete_objects(vec![object.clone()]).await
    }

    /// Removes segments. For a segment that is itself a manifest, removes its own segments first.
    pub(super) async fn remove_segments(&self, mut segments: Vec<Entry>) -> Result<()> {
        let mut levels = Vec::new();
        for _ in 0..MAX_MANIFEST_DEPTH {
            let mut level = Vec::new();
            let mut below = Vec::new();
            for segment in segments {
                let Some(object) = Object::from_path(&segment.name) else {
                    continue;
                };
                if segment.sub_slo {
                    let nested = self.fetch_segments(&object, &Manifest::Static).await;
                    below.extend(nested.optional()?.unwrap_or_default());
                }
                level.push(object);
            }
            levels.push(level);
            segments = below;
        }
        while let Some(level) = levels.pop() {
            self.delete_objects(level).await?;
        }
        Ok(())
    }
}

//! Large objects: a manifest that names its segments one by one (static), or by how their names begin (dynamic).
//!
//! Ours are `<key>.<attempt>-00001` and so on, where the reference has `<key>-00001`: what a failed or forgotten upload
//! still sends can never become a part of the next one's image.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use percent_encoding::percent_decode_str;
use reqwest::Response;

use super::{MARK, SwiftStore, list::Entry, location::Object};
use crate::{Attempt, Result, errors::Found as _, key::is_key, remote::web};

/// Bytes of a manifest at most, as Swift has it by default.
pub(super) const MOST_MANIFEST: u64 = 8 << 20;

/// Manifests within manifests at most, as Swift has it.
const MOST_NESTED: u32 = 10;

/// Segments that are deleted at once.
const DELETES: usize = 8;

/// What the head of an object says of its segments.
pub(super) enum Manifest {
    Static,
    /// They are those whose names begin as that of this one.
    Dynamic(Object),
}

impl Manifest {
    /// `None`: it has none.
    pub(super) fn of(answer: &Response) -> Option<Self> {
        let is_static = web::header(answer, "x-static-large-object");
        if is_static.is_some_and(|told| told.eq_ignore_ascii_case("true")) {
            return Some(Self::Static);
        }
        let prefix = percent_decode_str(web::header(answer, "x-object-manifest")?);
        Object::of_path(&prefix.decode_utf8().ok()?).map(Self::Dynamic)
    }
}

/// The name of a segment up to its number.
pub(super) fn without_number(name: &str) -> Option<&str> {
    let (stem, number) = name.rsplit_once('-')?;
    (number.len() == 5 && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(stem)
}

/// Whose segment it is, if it is one of ours.
pub(super) fn attempt_of(name: &str) -> Option<Attempt> {
    let (key, id) = without_number(name)?.split_once('.')?;
    let is_nonce = id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (key, id) = (key.to_owned(), id.to_owned());
    (is_key(&key) && is_nonce).then_some(Attempt { key, id })
}

impl SwiftStore {
    /// What the names of an attempt's segments begin with.
    pub(super) fn prefix(&self, Attempt { key, id }: &Attempt) -> Object {
        Object {
            name: format!("{key}.{id}-"),
            ..Object::of_key(&self.config, key)
        }
    }

    pub(super) fn segment(&self, attempt: &Attempt, number: u32) -> Object {
        let mut segment = self.prefix(attempt);
        segment.name += &format!("{number:05}");
        segment
    }

    /// Those of a large object, in their order, each named by its path. None where the server keeps a static manifest to
    /// itself, as the gateway of Ceph 16 does.
    pub(super) async fn segments(
        &self,
        object: &Object,
        manifest: &Manifest,
    ) -> Result<Vec<Entry>> {
        match manifest {
            Manifest::Static => {
                let request = object.request(Method::GET).header("x-newest", "true");
                self.account
                    .list(&request.query("multipart-manifest", "get"))
                    .await
            }
            Manifest::Dynamic(prefix) => self.beginning_with(prefix).await,
        }
    }

    pub(super) async fn beginning_with(
        &self,
        Object { container, name }: &Object,
    ) -> Result<Vec<Entry>> {
        let by_path = |entry: Entry| Entry {
            name: format!("/{container}/{}", entry.name),
            ..entry
        };
        self.entries(Some(container), name)
            .map_ok(by_path)
            .try_collect()
            .await
    }

    /// Whether the object under its key is made of an attempt's segments.
    pub(super) async fn is_finished(&self, attempt: &Attempt) -> Result<bool> {
        let (object, prefix) = (
            Object::of_key(&self.config, &attempt.key),
            self.prefix(attempt),
        );
        let head = self.newest(&object).await.found()?;
        Ok(match head.as_ref().and_then(Manifest::of) {
            None => false,
            Some(Manifest::Dynamic(told)) => told == prefix,
            Some(Manifest::Static) => {
                let segments = self.segments(&object, &Manifest::Static).await?;
                let mark = head.as_ref().and_then(|head| web::header(head, MARK));
                match segments.as_slice() {
                    // In doubt it is: anybody may have taken the mark off.
                    [] => mark.is_none_or(|mark| mark.ends_with(&attempt.id)),
                    all => all.iter().any(|one| one.name.contains(&prefix.name)),
                }
            }
        })
    }

    pub(super) async fn remove_attempt(&self, attempt: &Attempt) -> Result<()> {
        let segments = self.beginning_with(&self.prefix(attempt)).await?;
        if self.is_finished(attempt).await? {
            return Ok(());
        }
        self.remove_segments(segments).await
    }

    /// Removes an object after its segments: whoever tries again still finds those that are left.
    pub(super) async fn remove(&self, object: &Object) -> Result<()> {
        match Manifest::of(&self.newest(object).await?) {
            None => {}
            // A shorter prefix is that of other images too.
            Some(Manifest::Dynamic(prefix)) if !prefix.name.contains(&object.name) => {
                tracing::warn!(
                    object = object.name,
                    "segments that are not named after their object stay"
                );
            }
            Some(manifest) => {
                let segments = self.segments(object, &manifest).await?;
                if let (Manifest::Static, []) = (manifest, segments.as_slice()) {
                    // Only the server knows them.
                    let request = object.request(Method::DELETE);
                    let request = request.query("multipart-manifest", "delete");
                    let most = self.config.max_manifest_segments;
                    self.account.send(&request.over(most)).await?;
                }
                self.remove_segments(segments).await?;
            }
        }
        self.remove_one(object.clone()).await
    }

    /// With the segments of those that are manifests, which go first.
    pub(super) async fn remove_segments(&self, mut segments: Vec<Entry>) -> Result<()> {
        let mut levels = Vec::new();
        for _ in 0..MOST_NESTED {
            let (mut level, mut below) = (Vec::new(), Vec::new());
            for segment in segments {
                let Some(object) = Object::of_path(&segment.name) else {
                    continue;
                };
                if segment.sub_slo {
                    let nested = self.segments(&object, &Manifest::Static).await;
                    below.extend(nested.found()?.unwrap_or_default());
                }
                level.push(object);
            }
            levels.push(level);
            segments = below;
        }
        while let Some(level) = levels.pop() {
            let removed = stream::iter(level).map(|object| self.remove_one(object));
            removed
                .buffer_unordered(DELETES)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    }

    pub(super) async fn remove_one(&self, object: Object) -> Result<()> {
        let request = object.request(Method::DELETE);
        self.account.send(&request).await.found().map(drop)
    }
}

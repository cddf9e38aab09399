//! Caches the version list and the schemas, which clients fetch first, so that the edge can serve them while it is
//! offline.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::{Map, Value};

use crate::{caller::Caller, error::EdgeError, upstream::Upstream};

const SCHEMAS: [&str; 2] = ["/v2/schemas/image", "/v2/schemas/images"];

/// The upstream's latest responses for the documents that are the same for every client.
pub(crate) struct Documents {
    by_path: Mutex<BTreeMap<String, String>>,
    unsaved: AtomicBool,
    /// True if this process has requested the schemas.
    schemas_requested: AtomicBool,
}

impl Documents {
    pub(crate) fn new(saved: Option<BTreeMap<String, String>>) -> Self {
        Self {
            by_path: Mutex::new(saved.unwrap_or_default()),
            unsaved: AtomicBool::new(false),
            schemas_requested: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_cacheable(path: &str) -> bool {
        matches!(path, "/" | "/versions") || SCHEMAS.contains(&path)
    }

    /// Fetches the schemas from the upstream, unless this process has already done so. Without them, glanceclient, and
    /// therefore Nova, cannot read any image record.
    pub(crate) async fn fetch_schemas(
        &self,
        upstream: &Upstream,
        caller: &Caller,
        max_bytes: usize,
    ) {
        if self.schemas_requested.swap(true, Ordering::Relaxed) {
            return;
        }

        join_all(SCHEMAS.map(async |path| {
            let request = || caller.build_authenticated_request(Method::GET, path);
            match upstream.get(request, max_bytes).await {
                Ok(schema) => self.insert(path, &schema),
                Err(EdgeError::UpstreamStatus(StatusCode::NOT_FOUND)) => {}
                Err(_) => self.schemas_requested.store(false, Ordering::Relaxed),
            }
        }))
        .await;
    }

    pub(crate) fn insert(&self, path: &str, document: &[u8]) {
        // Never store `/versions`: the version list comes only from the edge's health check of `/`, which no client can
        // influence. Also ignore anything that is not a JSON object.
        if path == "/versions" || serde_json::from_slice::<Map<String, Value>>(document).is_err() {
            return;
        }
        let document = String::from_utf8_lossy(document).into_owned();
        let previous = self.by_path.lock().insert(path.into(), document.clone());
        if previous != Some(document) {
            self.unsaved.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn take_unsaved_state(&self) -> Option<BTreeMap<String, String>> {
        self.unsaved
            .swap(false, Ordering::Relaxed)
            .then(|| self.by_path.lock().clone())
    }

    pub(crate) fn mark_unsaved(&self) {
        self.unsaved.store(true, Ordering::Relaxed);
    }

    pub(crate) fn get(&self, path: &str) -> Result<Bytes, EdgeError> {
        let document = self.by_path.lock().get(path).cloned();
        document.map(Bytes::from).ok_or(EdgeError::Offline)
    }
}

//! Writes an image's data to a store of a real node, together with the copies that its peers must have.

use std::{path::Path, sync::Arc, time::Duration};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_base::ImageId;
use glimpse_cache::Manifest;
use glimpse_format::Inspector;
use glimpse_model::{image::Image, import::STAGING};
use glimpse_registry::command::UploadedData;
use glimpse_store::{StoreError, Write};
use http::{HeaderMap, HeaderValue};
use tokio::{
    sync::{OwnedMutexGuard, oneshot},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    locks::lock_key,
    plan::{CopyPlan, plan},
    policy::CopyPolicy,
    protocol::{CopyFailure, CopyRequest, StoredCopy},
    receiver::IncomingCopy,
    sender::PeerCopies,
    sparse_body,
};
use crate::{
    manifests::shared,
    pipeline::{self, PreReservedQuota, Received, TransferError, UploadLimits},
    plane::DataPlane,
    stores::{
        named::NamedStore,
        objects::{self, CommitFailure, CommitLeftover},
    },
};

/// Locks the image's key against copies from peers, if `store` can get any. A caller of [`open`] must hold the lock
/// while it writes, and while it removes its object without checking the registry. It could otherwise remove the copy
/// of a later upload.
pub async fn lock(
    plane: &DataPlane,
    store: &NamedStore,
    image: ImageId,
) -> Result<Option<OwnedMutexGuard<()>>, StoreError> {
    if store.elsewhere.is_none() {
        return Ok(None);
    }
    let locks = &plane.data.copies.locks;
    Ok(Some(lock_key(locks, &store.name, image).await?))
}

/// Plans the copies under the configured policy. Building the policy clones the placement rules, so a store without
/// peers skips it.
async fn plan_upload_copies(
    plane: &DataPlane,
    store: &NamedStore,
    image: &Image,
    size: Option<u64>,
) -> Result<Option<CopyPlan>, TransferError> {
    if store.elsewhere.is_none() {
        return Ok(None);
    }
    let policy = CopyPolicy::from_config(&plane.config);
    plan(&plane.registry, &policy, store, image, size).await
}

/// Opens the image's object in `store`, and its copies on peers if it needs any. `writer` identifies the upload or
/// import that owns the image ([`CopyRequest::writer`]). `staged_file` is the file that the data is read from, if it is
/// in staging ([`Write::offer_file`]).
pub async fn open(
    plane: &DataPlane,
    store: &NamedStore,
    image: &Image,
    writer: u128,
    size: Option<u64>,
    staged_file: Option<&Path>,
) -> Result<(Box<dyn Write>, Option<PeerCopies>), TransferError> {
    let plan = plan_upload_copies(plane, store, image, size).await?;
    let mut local = store.store.put(&image.id.to_string(), size).await?;
    if let Some(file) = staged_file {
        local.offer_file(file).await?;
    }

    let Some((plan, clustered)) = plan.zip(store.elsewhere.clone()) else {
        return Ok((local, None));
    };
    let request = CopyRequest {
        store: store.name.clone(),
        image: image.id,
        writer,
        size,
    };
    let (all, copies) = PeerCopies::start(clustered, plan, request, local).await?;
    Ok((all, Some(copies)))
}

/// Makes the object, its manifest and its copies on peers durable. The returned location lists all copies.
pub async fn finish(
    plane: &DataPlane,
    store: &NamedStore,
    writer: Box<dyn Write>,
    copies: Option<PeerCopies>,
    received: Received,
) -> Result<(UploadedData, Manifest), CommitFailure> {
    let (mut data, manifest) = objects::finish(plane, store, writer, received).await?;
    if let Some(copies) = copies {
        let location = copies.complete(&data).await;
        data.location = location.map_err(|broken| CommitFailure {
            broken,
            left: CommitLeftover::Object(data.location.url.clone()),
        })?;
    }
    // Other nodes need the manifest as soon as the image is active. Staged data is read only by this node.
    if store.name != STAGING {
        shared::publish(plane, &manifest).await;
    }
    Ok((data, manifest))
}

/// Fails if too few peers respond for an import of `image` into `store`. An import that fails later loses its staged
/// data, so the request that starts it checks this first.
pub async fn check_peers(
    plane: &DataPlane,
    store: &NamedStore,
    image: &Image,
) -> Result<(), TransferError> {
    let plan = plan_upload_copies(plane, store, image, image.size).await?;
    let Some((plan, clustered)) = plan.zip(store.elsewhere.as_ref()) else {
        return Ok(());
    };
    let key = image.id.to_string();
    let url = store.own().urls(&key)?.pop().unwrap_or_default();
    let mut missing = plan.needed;
    let mut causes = Vec::new();
    for peer in &plan.peers {
        let directory = clustered.part_of(&peer.name);
        match timeout(clustered.peer_timeout, directory.stat(&url)).await {
            Ok(Ok(_) | Err(StoreError::NotFound)) => missing -= 1,
            Ok(Err(_)) | Err(_) => {
                causes.push(format!("node {} {}", peer.name, CopyFailure::Unreachable))
            }
        }
        if missing == 0 {
            return Ok(());
        }
    }
    let needed = plan.needed + 1;
    let causes = causes.join(" and ");
    Err(TransferError::TooFewCopies { needed, causes })
}

/// Answers a peer's request to store a copy, whose data is `body`.
pub(crate) async fn handle_peer_copy_request(
    plane: &Arc<DataPlane>,
    request: CopyRequest,
    headers: &HeaderMap,
    mut body: Body,
) -> Response {
    let refusal = || CopyFailure::Failed.http_status().into_response();
    // New copies would prolong a shutdown, and the sender can still choose another node.
    if plane.data.uploads.incoming.is_shutting_down() {
        return refusal();
    }
    let store = plane.stores.get(&request.store);
    let Some(store) = store.filter(|store| store.elsewhere.is_some()).cloned() else {
        tracing::warn!(
            store = request.store,
            "a peer sent a copy for a file store that this node does not have"
        );
        return refusal();
    };

    // A store that writes its zeros must also receive them. The sender could otherwise get so far ahead that its wait
    // for the reply times out.
    let is_sparse = headers.contains_key(sparse_body::HEADER) && store.store.capabilities().thin;
    if is_sparse {
        body = sparse_body::decode(body);
    }

    let size = request.size;
    let incoming = IncomingCopy {
        registry: plane.registry.clone(),
        store: store.clone(),
        locks: Arc::clone(&plane.data.copies.locks),
        quarantine: plane.config.workers.reaper.orphan_quarantine,
        request,
    };
    let (body, guard) = plane.data.uploads.incoming.track(body);
    let plane = Arc::clone(plane);
    let (respond, response) = oneshot::channel();
    glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
        // A shutdown also waits until the copy is recorded, for which the sender may need this node's vote.
        let _guard = guard;
        let copying = incoming.run(respond, move |writer, ended| {
            store_copy_from_peer(plane, store, body, size, writer, ended)
        });
        copying.await;
    }));

    let mut response = response.await.unwrap_or_else(|_| refusal());
    if is_sparse {
        response
            .headers_mut()
            .insert(sparse_body::HEADER, HeaderValue::from_static("1"));
    }
    response
}

/// Writes a peer's copy and computes its manifest. The sender has inspected and hashed the data.
async fn store_copy_from_peer(
    plane: Arc<DataPlane>,
    store: NamedStore,
    mut body: Body,
    size: Option<u64>,
    mut writer: Box<dyn Write>,
    ended: CancellationToken,
) -> Result<StoredCopy, CommitFailure> {
    // The sender enforces the size and the rate. If it stalls, its upload ends, which cancels `ended`.
    let limits = UploadLimits {
        cap: u64::MAX,
        idle: Duration::MAX,
        min_rate: 0,
        ..UploadLimits::for_node(&plane, size)
    };
    let inspector = Inspector::idle();
    let quota = &PreReservedQuota;
    let received = pipeline::receive(&mut body, writer.as_mut(), inspector, limits, quota, &ended);
    match received.await {
        Ok(received) => {
            let (data, _) = objects::finish(&plane, &store, writer, received).await?;
            Ok(StoredCopy {
                url: data.location.url,
                manifest: data.manifest.name,
            })
        }
        Err(broken) => {
            // Ignore a failure: the store removes unfinished files later.
            drop(writer.abort().await);
            let left = CommitLeftover::Nothing;
            Err(CommitFailure { broken, left })
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;
    use glimpse_store::{
        Store as _,
        file::{Config, FileStore},
        testing::SimDisk,
    };

    use super::*;
    use crate::testing::{Fixture, named_store};

    fn store_on(disk: &SimDisk) -> FileStore {
        FileStore::with_disk(Config::new("/images"), Arc::new(disk.clone()))
    }

    /// The sender counts the copy as soon as it has the reply, so the power may fail right then.
    #[tokio::test]
    async fn peer_copy_survives_power_loss() {
        let fixture = Fixture::open();
        let plane = Arc::clone(&fixture.services.plane);
        let disk = SimDisk::new();
        let store = named_store("local", Arc::new(store_on(&disk)));
        let data = glimpse_tests::random_bytes(3 << 19, 1);
        let size = data.len() as u64;
        let key = fixture.image().await.to_string();
        let writer = store.store.put(&key, Some(size)).await.unwrap();
        let body = Body::from(data.clone());
        let written = store_copy_from_peer(
            plane,
            store,
            body,
            Some(size),
            writer,
            CancellationToken::new(),
        );
        let copy = written.await.ok().unwrap();

        let manifest = fixture
            .services
            .manifests
            .get(glimpse_cache::ManifestName(copy.manifest));
        assert_eq!(manifest.unwrap().unwrap().length(), size);
        for seed in 0..20 {
            let pieces = store_on(&disk.restart(seed)).get(&copy.url, 0..size).await;
            let pieces: Vec<_> = pieces.unwrap().try_collect().await.unwrap();
            assert!(pieces.concat() == data, "seed {seed}");
        }
    }
}

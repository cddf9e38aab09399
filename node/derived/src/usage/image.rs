//! Reports what one image costs: the space of its data and raw copies, their clones, and its whole downloads.
//!
//! The figures come from the registry and from the stores, so all nodes give the same answer. A deleted image has a report for as
//! long as clones keep its data.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use glimpse_base::ImageId;
use glimpse_data::{
    plane::DataPlane,
    records::table::{RAW_DOWNLOADS, SERVICE_DOWNLOADS},
    stores::named::NamedStore,
    usage::{holes::measure_file, unix_seconds},
};
use glimpse_model::image::{Image, Location};
use glimpse_protocol::reports::usage::{ImageUsage, ObjectUsage};
use glimpse_registry::Result;
use glimpse_store::{StoreError, Trashed, rbd};
use tokio::time::timeout;

use super::pools::{Pools, QUERY_TIMEOUT, UNREACHABLE, ask};
use crate::raw_view::copies::{self, RawCopy};

/// How long the node tries to bring its copy of the registry up to date. It also reports without a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// The most clones that are named for one object.
const MAX_NAMED_CLONES: usize = 100;

/// Returns the report, or `None` if there is no such image and nothing is left of it.
pub async fn measure_image(plane: &DataPlane, id: ImageId) -> Result<Option<ImageUsage>> {
    // The listing comes first, because it also tells a node that has just started which cluster each store is in.
    let id_text = id.to_string();
    let (pools, _) = tokio::join!(
        Pools::list(plane, &id_text),
        timeout(CONFIRM_TIMEOUT, plane.registry.confirm()),
    );
    let (image, mut raw_copies, raw_download, service_download) = {
        let view = plane.registry.read_local();
        (
            view.image(id)?,
            copies::copies_under_id(&view, id)?,
            RAW_DOWNLOADS.note(id).get(&view)?,
            SERVICE_DOWNLOADS.note(id).get(&view)?,
        )
    };
    raw_copies.retain(|copy| !pools.lacks(&plane.stores, copy));

    let mut data_calls = Vec::new();
    if let Some(image) = &image {
        for location in image.copies() {
            data_calls.push(describe_data(plane, image, location));
        }
    }
    let mut copy_calls = Vec::new();
    for copy in &raw_copies {
        copy_calls.push(describe_raw_copy(plane, copy));
    }

    let mut trash_calls = Vec::new();
    let mut missing_stores = Vec::new();
    let mut seen = BTreeSet::new();
    for named in plane.stores.rbd() {
        let Some(trash) = pools.trash_of(named) else {
            missing_stores.push(named.name.clone());
            continue;
        };
        // Two stores can share a pool.
        for trashed in trash {
            if seen.insert((rbd::fsid(named.store.as_ref()), &trashed.id)) {
                trash_calls.push(describe_trashed(named, trashed));
            }
        }
    }

    let (mut objects, copies, trash) = tokio::join!(
        join_all(data_calls),
        join_all(copy_calls),
        join_all(trash_calls)
    );
    objects.extend(copies);
    objects.extend(trash);
    if image.is_none() && objects.is_empty() && missing_stores.is_empty() {
        return Ok(None);
    }

    let mut used_bytes = None;
    if missing_stores.is_empty() {
        used_bytes = objects.iter().try_fold(0, |sum: u64, object| {
            Some(sum.saturating_add(object.used_bytes?))
        });
    }
    let status = image.as_ref().map(|image| image.status.as_str());
    Ok(Some(ImageUsage {
        id: id.to_string(),
        status: status.unwrap_or("deleted").to_owned(),
        size: image.as_ref().and_then(|image| image.size),
        used_bytes,
        objects,
        missing_stores,
        raw_download_at: raw_download.map(unix_seconds),
        service_download_at: service_download.map(unix_seconds),
    }))
}

async fn describe_data(plane: &DataPlane, image: &Image, location: Location) -> ObjectUsage {
    let url = &location.url;
    if !url.starts_with("rbd://") {
        let mut used_bytes = image.size;
        if url.starts_with("file://") {
            let measured = timeout(QUERY_TIMEOUT, measure_file(plane, image.id, &location)).await;
            // Like the whole report, this leaves out the rest of the last block.
            used_bytes = measured.unwrap_or_default().min(image.size);
        }
        return ObjectUsage {
            node: location.holder().map(str::to_owned),
            used_bytes,
            ..new_object("data", &location.store, Some(Vec::new()))
        };
    }

    let named = plane.stores.for_location(image.id, &location);
    let Some(named) = named.as_deref().filter(|named| named.store.kind() == "rbd") else {
        return new_object("data", &location.store, None);
    };
    let (used_bytes, clones) = tokio::join!(
        ask(named, named.store.used_bytes(url)),
        ask(named, named.store.clone_names(url)),
    );
    ObjectUsage {
        rbd_name: named.store.object_name(url),
        used_bytes,
        ..new_object("data", &named.name, clones)
    }
}

async fn describe_raw_copy(plane: &DataPlane, copy: &RawCopy) -> ObjectUsage {
    let mut object = new_object("raw_copy", UNREACHABLE, None);
    if let Some(named) = copy.store(&plane.stores) {
        let clones = async {
            match named.store.clone_names(&copy.url).await {
                // A copy that is being written has no snapshot yet.
                Err(StoreError::NotFound) => Ok(Vec::new()),
                result => result,
            }
        };
        object = new_object("raw_copy", &named.name, ask(named, clones).await);
    }
    object.rbd_name = Some(copy.rbd_name().to_owned());
    object.used_bytes = Some(copy.used_bytes);
    object
}

async fn describe_trashed(named: &NamedStore, trashed: &Trashed) -> ObjectUsage {
    let clones = ask(named, named.store.clone_names_in_trash(&trashed.id)).await;
    ObjectUsage {
        rbd_name: Some(trashed.name.clone()),
        used_bytes: trashed.used_bytes,
        ..new_object("trash", &named.name, clones)
    }
}

/// `clones` is `None` if they are unknown.
fn new_object(kind: &str, store: &str, clones: Option<Vec<String>>) -> ObjectUsage {
    let clone_count = clones.as_ref().map(Vec::len);
    let mut clones = clones.unwrap_or_default();
    clones.sort();
    clones.truncate(MAX_NAMED_CLONES);
    ObjectUsage {
        kind: kind.to_owned(),
        store: store.to_owned(),
        node: None,
        rbd_name: None,
        used_bytes: None,
        clone_count,
        clones,
    }
}

//! Remembers recently deleted images, so that a listing can continue after one of them.
//!
//! A clean-up loop deletes a page of images and then names the last one as its marker. The tables keep only that
//! image's ID, or a record whose status and update time the deletion has changed. Each node therefore keeps in memory
//! what the image sorted by and who could see it. The state machine never reads this.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Attributes, Image, Member, Visibility},
    query::Scope,
};
use parking_lot::Mutex;

use crate::{machine::Change, state::State, tables};

/// The memory limit, which holds about 10,000 images. The oldest deletions are forgotten first.
const MAX_BYTES: usize = 8 << 20;

/// The allowance for an entry's allocations and its places in the map and the queue.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The recently deleted images. All views and drafts share them, so an entry does not prove that its image is deleted.
#[derive(Default)]
pub(crate) struct DeletedMarkers(Mutex<Markers>);

#[derive(Default)]
struct Markers {
    by_id: BTreeMap<ImageId, Arc<Marker>>,
    oldest_first: VecDeque<Arc<Marker>>,
    bytes: usize,
}

struct Marker {
    /// The record before its deletion, without the large fields that no listing sorts by.
    image: Arc<Image>,
    /// The projects that saw the image as its members.
    members: Vec<String>,
}

impl Marker {
    fn new(image: &Image, members: &[Member]) -> Self {
        let old = &image.attributes;
        let attributes = Attributes {
            name: old.name.clone(),
            owner: old.owner.clone(),
            disk_format: old.disk_format.clone(),
            container_format: old.container_format.clone(),
            tags: BTreeSet::new(),
            properties: BTreeMap::new(),
            ..*old
        };
        let is_shared = old.visibility == Visibility::Shared;
        let members = if is_shared { members } else { &[] };
        Self {
            image: Arc::new(Image {
                attributes,
                checksum: None,
                os_hash_algo: None,
                os_hash_value: None,
                locations: Vec::new(),
                upload: None,
                import: None,
                ..*image
            }),
            members: members
                .iter()
                .map(|member| member.member_id.clone())
                .collect(),
        }
    }

    fn bytes(&self) -> usize {
        let members = self.members.iter().map(|id| size_of::<String>() + id.len());
        ENTRY_OVERHEAD_BYTES + self.image.weight() + members.sum::<usize>()
    }
}

impl DeletedMarkers {
    /// Remembers an image that is about to be deleted. An image in `pending_delete` keeps its earlier entry.
    pub(crate) fn insert(&self, image: &Image, members: &[Member]) {
        if image.is_deleted() {
            return;
        }
        let marker = Arc::new(Marker::new(image, members));
        let mut markers = self.0.lock();
        markers.bytes += marker.bytes();
        markers.by_id.insert(image.id, Arc::clone(&marker));
        markers.oldest_first.push_back(marker);
        while markers.bytes > MAX_BYTES
            && let Some(oldest) = markers.oldest_first.pop_front()
        {
            markers.bytes -= oldest.bytes();
            // An image that was restored and deleted again has a newer entry.
            let newest = markers.by_id.get(&oldest.image.id);
            if newest.is_some_and(|newest| Arc::ptr_eq(newest, &oldest)) {
                markers.by_id.remove(&oldest.image.id);
            }
        }
    }

    /// Returns an image as it was before its deletion, if `scope` could see it then.
    pub(crate) fn get(&self, id: ImageId, scope: &Scope) -> Option<Arc<Image>> {
        let marker = Arc::clone(self.0.lock().by_id.get(&id)?);
        let is_member =
            matches!(scope, Scope::Project(project) if marker.members.contains(project));
        (is_member || marker.image.is_open_to(scope)).then(|| Arc::clone(&marker.image))
    }
}

impl State {
    /// Remembers the images that a command's `changes` delete. Call it before they are applied.
    pub(crate) fn remember_deleted_pagination_markers(&self, changes: &[Change]) {
        for change in changes {
            if let Change::RemoveImage { image, members, .. } = change {
                self.deleted_markers.insert(image, members);
            } else if let Change::PutImage {
                before: Some(before),
                after,
            } = change
                && after.is_deleted()
            {
                // Unreadable members only lose the marker, which is no reason to stop applying commands.
                let members = tables::read_image_members(self, before.row).unwrap_or_default();
                self.deleted_markers.insert(before, &members);
            }
        }
    }
}

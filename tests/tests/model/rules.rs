//! An in-memory model of the Image API: which caller may do what in which state, and with what result.
//!
//! When a request breaks several rules at once, it is not always specified which error wins, so an expectation is a set
//! of statuses. [`Model::apply`] prepares a change, and [`Model::commit`] commits it once the node reports success.

mod final_check;
mod listing;
mod responses;

use std::collections::{BTreeMap, BTreeSet};

use glimpse_tests::{Persona, Setup, TestResponse};
use serde_json::Value;

use crate::step::{Operation, Step};

const TAG_QUOTA: usize = 4;
const PROPERTY_QUOTA: usize = 3;
const MEMBER_QUOTA: usize = 2;
const PAGE: usize = 7;

/// The model's view of one image.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Image {
    id: String,
    /// The creation time as the API shows it, in whole seconds.
    created_at: String,
    name: Value,
    status: &'static str,
    visibility: String,
    owner: Option<String>,
    protected: bool,
    os_hidden: bool,
    formats: bool,
    min_ram: u64,
    properties: BTreeMap<String, String>,
    tags: BTreeSet<String>,
    members: BTreeMap<String, String>,
    data: Option<Vec<u8>>,
}

/// The expected response to a request.
pub(crate) struct Expected {
    statuses: Vec<u16>,
    body: ExpectedBody,
}

/// The expected body of a successful response.
enum ExpectedBody {
    Any,
    Image(String),
    Bytes(Vec<u8>),
    /// A page of image IDs. `next` says whether it links to another page.
    Ids {
        ids: Vec<String>,
        next: bool,
    },
    Members(Vec<(String, String)>),
}

/// The model's state of the whole service.
#[derive(Default)]
pub(crate) struct Model {
    /// The projects that can own images.
    projects: Vec<String>,
    /// The storage quota of each project, in bytes.
    storage_quota: usize,
    images: BTreeMap<String, Image>,
    /// The deleted images, which remain valid as markers.
    deleted: BTreeMap<String, Image>,
    /// The IDs of the images that were deleted before the last restart. The node may have forgotten them.
    deleted_before_restart: BTreeSet<String>,
    /// The IDs of existing and deleted images, in order of creation.
    order: Vec<String>,
    taken: BTreeSet<String>,
    /// The strong `ETag`s seen for each image, oldest first.
    tags: BTreeMap<String, Vec<String>>,
    /// For each image, whether the last `ETag` seen is still current.
    etag_freshness: BTreeMap<String, EtagFreshness>,
    /// The change that the current step makes if it succeeds.
    pending: Option<Pending>,
}

/// What the model knows about the last `ETag` seen for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EtagFreshness {
    /// The `ETag` belongs to the current version of the record.
    Current,
    /// A no-op update followed, and it is unspecified whether that changes the `ETag`.
    Unknown,
    /// The record has changed since the `ETag` was seen.
    Past,
}

enum Pending {
    Put(Box<Image>),
    /// A new image whose ID the service chooses.
    PutNew(Box<Image>),
    Remove(String),
}

fn is_admin(caller: &Persona) -> bool {
    caller.roles.iter().any(|role| role == "admin")
}

fn is_member(caller: &Persona) -> bool {
    caller.roles.iter().any(|role| role == "member")
}

fn owns(caller: &Persona, image: &Image) -> bool {
    image.owner.as_ref() == Some(&caller.project)
}

fn may_modify(caller: &Persona, image: &Image) -> bool {
    is_admin(caller) || (is_member(caller) && owns(caller, image))
}

/// Returns whether the lookup finds the image for this caller. The policy check in [`can_see`] comes afterwards.
fn lookup_finds(caller: &Persona, image: &Image) -> bool {
    image.owner.is_none() || can_see(caller, image)
}

fn can_see(caller: &Persona, image: &Image) -> bool {
    is_admin(caller)
        || owns(caller, image)
        || matches!(image.visibility.as_str(), "public" | "community")
        || (image.visibility == "shared"
            && (image.owner.is_none() || image.members.contains_key(&caller.project)))
}

fn expect_error(statuses: &[u16]) -> Expected {
    Expected {
        statuses: statuses.to_vec(),
        body: ExpectedBody::Any,
    }
}

fn expect_success(status: u16, body: ExpectedBody) -> Expected {
    Expected {
        statuses: vec![status],
        body,
    }
}

impl Model {
    /// Creates the model of a service that has no images yet.
    pub(crate) fn new(projects: Vec<String>, storage_quota: usize) -> Self {
        Self {
            projects,
            storage_quota,
            ..Self::default()
        }
    }

    /// Configures a node with the limits that the model assumes.
    pub(crate) fn apply_limits(setup: Setup, storage_quota: usize) -> Setup {
        let number = |value: usize| i64::try_from(value).expect("a small number");
        setup
            .set("limits.image_tag_quota", number(TAG_QUOTA))
            .set("limits.image_property_quota", number(PROPERTY_QUOTA))
            .set("limits.image_member_quota", number(MEMBER_QUOTA))
            .set("limits.user_storage_quota", format!("{storage_quota}B"))
            .set("limits.api_limit_max", number(PAGE))
            .set("limits.limit_param_default", number(PAGE))
    }

    /// Returns the projects that can own images.
    pub(crate) fn projects(&self) -> &[String] {
        &self.projects
    }

    /// Returns the IDs of the existing images in order of creation.
    pub(crate) fn ids(&self) -> Vec<String> {
        self.order
            .iter()
            .filter(|id| self.images.contains_key(*id))
            .cloned()
            .collect()
    }

    /// Returns the file names that the store must hold, which are the IDs of the images with data.
    pub(crate) fn files(&self) -> Vec<String> {
        let with_data = self.images.values().filter(|image| image.data.is_some());
        with_data.map(|image| image.id.clone()).collect()
    }

    /// Returns the image if it is visible to the caller.
    pub(crate) fn visible_image(&self, caller: &Persona, id: &str) -> Option<&Image> {
        self.images.get(id).filter(|image| can_see(caller, image))
    }

    /// Returns the `ETag`s seen for an image, oldest first.
    pub(crate) fn etags_seen(&self, id: &str) -> &[String] {
        self.tags.get(id).map_or(&[], Vec::as_slice)
    }

    /// Returns the creation time of an existing image.
    pub(crate) fn created_at(&self, id: &str) -> Option<&str> {
        self.images.get(id).map(|image| &*image.created_at)
    }

    /// Returns the IDs of the deleted images.
    pub(crate) fn deleted_ids(&self) -> Vec<String> {
        self.deleted.keys().cloned().collect()
    }

    /// Records that the node has restarted.
    #[allow(
        dead_code,
        reason = "the soak test shares this file, and restarts no node"
    )]
    pub(crate) fn record_restart(&mut self) {
        self.deleted_before_restart = self.deleted.keys().cloned().collect();
    }

    /// Commits the step's pending change if the response reports success.
    pub(crate) fn commit(&mut self, step: &Step, response: &TestResponse) {
        let pending = self.pending.take();
        if !(200..300).contains(&response.status) {
            return;
        }
        if let Some(pending) = pending {
            self.commit_pending(pending, step, response);
        }
        if let (Step::Show { id } | Step::Patch { id, .. }, Some(tag)) =
            (step, response.header("etag"))
        {
            self.etag_freshness
                .insert(id.clone(), EtagFreshness::Current);
            let seen = self.tags.entry(id.clone()).or_default();
            if seen.last().is_none_or(|last| last != tag) {
                seen.push(tag.to_owned());
            }
        }
    }

    fn commit_pending(&mut self, pending: Pending, step: &Step, response: &TestResponse) {
        match pending {
            Pending::Put(mut image) => {
                if matches!(step, Step::Create { .. }) {
                    image.created_at = response.field("created_at");
                    self.order.push(image.id.clone());
                    self.taken.insert(image.id.clone());
                }
                // Members are not part of the image record, so changing them does not affect its `ETag`.
                let of_members = matches!(
                    step,
                    Step::Share { .. } | Step::Unshare { .. } | Step::Decide { .. }
                );
                if !of_members {
                    self.mark_etag_stale(&image);
                }
                self.images.insert(image.id.clone(), *image);
            }
            Pending::PutNew(mut image) => {
                image.id = response.field("id");
                image.created_at = response.field("created_at");
                self.order.push(image.id.clone());
                self.taken.insert(image.id.clone());
                self.images.insert(image.id.clone(), *image);
            }
            Pending::Remove(id) => {
                self.deleted.extend(self.images.remove_entry(&id));
                self.tags.remove(&id);
                self.etag_freshness.remove(&id);
            }
        }
    }

    /// Records how a change to `image` affects the last `ETag` seen.
    fn mark_etag_stale(&mut self, image: &Image) {
        let same = self.images.get(&image.id) == Some(image);
        let etag_freshness = self.etag_freshness.entry(image.id.clone());
        etag_freshness.and_modify(|known| {
            *known = match known {
                EtagFreshness::Current | EtagFreshness::Unknown if same => EtagFreshness::Unknown,
                EtagFreshness::Current | EtagFreshness::Unknown | EtagFreshness::Past => {
                    EtagFreshness::Past
                }
            }
        });
    }

    /// Returns the expected response to a step for this caller, and prepares the step's change.
    pub(crate) fn apply(&mut self, caller: &Persona, step: &Step) -> Expected {
        let mut wanted = self.apply_without_precondition(caller, step);
        let (Step::Patch { id, tag, .. } | Step::Delete { id, tag }) = step else {
            return wanted;
        };
        let (Some(tag), Some(_)) = (tag, self.visible_image(caller, id)) else {
            return wanted;
        };
        let last = self.etags_seen(id).last() == Some(tag);
        match self.etag_freshness.get(id) {
            Some(EtagFreshness::Current) if last => {}
            // A change based on a stale `ETag` must be rejected.
            Some(EtagFreshness::Current | EtagFreshness::Past) => {
                wanted.statuses.retain(|status| *status >= 400);
                wanted.statuses.push(412);
                self.pending = None;
            }
            // An `ETag` older than the last one seen can never be current again.
            Some(EtagFreshness::Unknown) if !last => {
                wanted.statuses.retain(|status| *status >= 400);
                wanted.statuses.push(412);
                self.pending = None;
            }
            Some(EtagFreshness::Unknown) | None => wanted.statuses.push(412),
        }
        wanted
    }

    fn apply_without_precondition(&mut self, caller: &Persona, step: &Step) -> Expected {
        self.pending = None;
        match step {
            Step::Create { body } => self.create(caller, body),
            Step::List(listing) => self.list(caller, listing),
            Step::Show { id }
            | Step::Patch { id, .. }
            | Step::Delete { id, .. }
            | Step::Upload { id, .. }
            | Step::Download { id, .. }
            | Step::Tag { id, .. }
            | Step::Untag { id, .. }
            | Step::Share { id, .. }
            | Step::Unshare { id, .. }
            | Step::Decide { id, .. }
            | Step::Members { id }
            | Step::Deactivate { id }
            | Step::Reactivate { id } => match self.visible_image(caller, id).cloned() {
                Some(image) => self.on_image(caller, step, image),
                None => match step {
                    Step::Patch { id, operations, .. } => {
                        // A change to a read-only attribute is rejected before the lookup. A change of owner is
                        // rejected before the policy hides an image that has no owner.
                        let is_found = self
                            .images
                            .get(id)
                            .is_some_and(|image| lookup_finds(caller, image));
                        let is_first = |one: &Operation| {
                            one.key == "status" || (one.key == "owner" && is_found)
                        };
                        if operations.iter().any(is_first) {
                            expect_error(&[403, 404])
                        } else {
                            expect_error(&[404])
                        }
                    }
                    _ => expect_error(&[404]),
                },
            },
        }
    }

    fn create(&mut self, caller: &Persona, body: &Value) -> Expected {
        let text = |key: &str| body.get(key).and_then(Value::as_str).map(str::to_owned);
        let flag = |key: &str| body.get(key).and_then(Value::as_bool).unwrap_or(false);
        let mut image = Image {
            id: text("id").unwrap_or_default(),
            name: body.get("name").cloned().unwrap_or(Value::Null),
            status: "queued",
            visibility: text("visibility").unwrap_or_else(|| "shared".to_owned()),
            owner: match body.get("owner") {
                Some(owner) => owner.as_str().map(str::to_owned),
                None => Some(caller.project.clone()),
            },
            protected: flag("protected"),
            os_hidden: flag("os_hidden"),
            formats: body.get("disk_format").is_some(),
            ..Image::default()
        };
        for key in ["color", "shape", "hw_disk_bus", "weight"] {
            if let Some(value) = text(key) {
                image.properties.insert(key.to_owned(), value);
            }
        }
        if let Some(tags) = body.get("tags").and_then(Value::as_array) {
            image.tags = tags
                .iter()
                .filter_map(|tag| tag.as_str().map(str::to_owned))
                .collect();
        }
        let mut errors = Vec::new();
        let admin = is_admin(caller);
        if !admin && (!is_member(caller) || !owns(caller, &image)) {
            errors.push(403);
        }
        if !admin && image.visibility == "public" {
            errors.push(403);
        }
        if self.taken.contains(&image.id) {
            errors.push(409);
        }
        if image.properties.len() > PROPERTY_QUOTA || image.tags.len() > TAG_QUOTA {
            errors.push(413);
        }
        if !errors.is_empty() {
            return expect_error(&errors);
        }
        let id = image.id.clone();
        self.pending = Some(if id.is_empty() {
            Pending::PutNew(Box::new(image))
        } else {
            Pending::Put(Box::new(image))
        });
        expect_success(201, ExpectedBody::Image(id))
    }

    fn on_image(&mut self, caller: &Persona, step: &Step, mut image: Image) -> Expected {
        let modify = may_modify(caller, &image);
        let wanted = match step {
            Step::Show { id } => return expect_success(200, ExpectedBody::Image(id.clone())),
            Step::Download { range, .. } => return download(caller, &image, *range),
            Step::Members { .. } => return members(caller, &image),
            Step::Decide {
                project, status, ..
            } => set_member_status(caller, &mut image, project, status),
            _ if !modify => return expect_error(&self.denied_statuses(step, &image)),
            Step::Patch { operations, .. } => patch(caller, &mut image, operations),
            Step::Delete { .. } if image.protected => return expect_error(&[403]),
            Step::Delete { id, .. } => {
                self.pending = Some(Pending::Remove(id.clone()));
                return expect_success(204, ExpectedBody::Any);
            }
            Step::Upload { data, .. } => self.upload(&mut image, data),
            Step::Tag { tag, .. } => {
                if !image.tags.contains(tag) && image.tags.len() >= TAG_QUOTA {
                    return expect_error(&[413]);
                }
                image.tags.insert(tag.clone());
                expect_success(204, ExpectedBody::Any)
            }
            Step::Untag { tag, .. } if !image.tags.remove(tag) => return expect_error(&[404]),
            Step::Untag { .. } => expect_success(204, ExpectedBody::Any),
            Step::Share { .. } | Step::Unshare { .. } if image.visibility != "shared" => {
                return expect_error(&[403, 404]);
            }
            Step::Share { project, .. } => share(&mut image, project),
            Step::Unshare { project, .. } if image.members.remove(project).is_none() => {
                return expect_error(&[404]);
            }
            Step::Unshare { .. } => expect_success(204, ExpectedBody::Any),
            Step::Deactivate { .. } | Step::Reactivate { .. } if image.status == "queued" => {
                return expect_error(&[403]);
            }
            Step::Deactivate { .. } => {
                image.status = "deactivated";
                expect_success(204, ExpectedBody::Any)
            }
            Step::Reactivate { .. } => {
                image.status = "active";
                expect_success(204, ExpectedBody::Any)
            }
            Step::Create { .. } | Step::List(_) => unreachable!("names no image"),
        };
        if wanted
            .statuses
            .iter()
            .any(|status| (200..300).contains(status))
        {
            self.pending = Some(Pending::Put(Box::new(image)));
        }
        wanted
    }

    /// Returns the acceptable statuses for a caller that can see the image but may not modify it.
    fn denied_statuses(&self, step: &Step, image: &Image) -> Vec<u16> {
        match step {
            Step::Unshare { project, .. } if !image.members.contains_key(project) => vec![403, 404],
            // A member may not learn about other members.
            Step::Unshare { .. } => vec![403, 404],
            _ => vec![403],
        }
    }

    fn upload(&self, image: &mut Image, data: &[u8]) -> Expected {
        let mut errors = Vec::new();
        if image.status != "queued" {
            errors.push(409);
        }
        if !image.formats {
            errors.push(400);
        }
        let of_owner = self
            .images
            .values()
            .filter(|other| other.owner == image.owner);
        let used: usize = of_owner
            .filter_map(|other| other.data.as_ref().map(Vec::len))
            .sum();
        if used + data.len() > self.storage_quota {
            errors.push(413);
        }
        if !errors.is_empty() {
            return expect_error(&errors);
        }
        image.status = "active";
        image.data = Some(data.to_vec());
        expect_success(204, ExpectedBody::Any)
    }
}

fn download(caller: &Persona, image: &Image, range: Option<(usize, usize)>) -> Expected {
    if !is_member(caller) && !is_admin(caller) {
        return expect_error(&[403]);
    }
    let Some(data) = &image.data else {
        return expect_success(204, ExpectedBody::Any);
    };
    if image.status == "deactivated" && !is_admin(caller) {
        return expect_error(&[403]);
    }
    match range {
        None => expect_success(200, ExpectedBody::Bytes(data.clone())),
        Some((from, _)) if from >= data.len() => expect_error(&[416]),
        Some((from, to)) => expect_success(
            206,
            ExpectedBody::Bytes(data[from..=to.min(data.len() - 1)].to_vec()),
        ),
    }
}

fn members(caller: &Persona, image: &Image) -> Expected {
    if image.visibility != "shared" {
        return expect_error(&[403]);
    }
    let all = is_admin(caller) || owns(caller, image);
    let rows = image
        .members
        .iter()
        .filter(|(project, _)| all || **project == caller.project);
    expect_success(
        200,
        ExpectedBody::Members(rows.map(|(a, b)| (a.clone(), b.clone())).collect()),
    )
}

fn share(image: &mut Image, project: &str) -> Expected {
    let mut errors = Vec::new();
    if image.members.contains_key(project) {
        errors.push(409);
    }
    if image.members.len() >= MEMBER_QUOTA {
        errors.push(413);
    }
    if !errors.is_empty() {
        return expect_error(&errors);
    }
    image
        .members
        .insert(project.to_owned(), "pending".to_owned());
    expect_success(200, ExpectedBody::Any)
}

fn set_member_status(caller: &Persona, image: &mut Image, project: &str, status: &str) -> Expected {
    if image.visibility != "shared" {
        return expect_error(&[403, 404]);
    }
    let admin = is_admin(caller);
    // An owner may not set the status even if it has added itself as a member.
    let own_row = caller.project == project && !owns(caller, image);
    let Some(row) = image.members.get_mut(project) else {
        return expect_error(&[403, 404]);
    };
    let may_decide = admin || (is_member(caller) && own_row);
    if !may_decide {
        // The owner can see the membership but may not set its status. Other callers cannot even see it.
        return if owns(caller, image) {
            expect_error(&[403])
        } else {
            expect_error(&[403, 404])
        };
    }
    status.clone_into(row);
    expect_success(200, ExpectedBody::Any)
}

fn patch(caller: &Persona, image: &mut Image, operations: &[Operation]) -> Expected {
    let mut errors = Vec::new();
    let mut was_over = false;
    for one in operations {
        let value = &one.value;
        let text = || value.as_str().unwrap_or_default().to_owned();
        match one.key.as_str() {
            "status" => errors.push(403),
            "name" | "visibility" | "protected" | "os_hidden" | "min_ram" | "owner" | "tags"
                if one.op == "remove" =>
            {
                errors.push(403);
            }
            "name" => image.name = value.clone(),
            "visibility" => {
                if value == "public" && !is_admin(caller) {
                    errors.push(403);
                }
                image.visibility = text();
            }
            "protected" => image.protected = value.as_bool().unwrap_or_default(),
            "os_hidden" => image.os_hidden = value.as_bool().unwrap_or_default(),
            "min_ram" => image.min_ram = value.as_u64().unwrap_or_default(),
            "owner" => {
                if !is_admin(caller) {
                    errors.push(403);
                }
                image.owner = value.as_str().map(str::to_owned);
            }
            "tags" => {
                let tags = value.as_array().into_iter().flatten();
                image.tags = tags
                    .filter_map(|tag| tag.as_str().map(str::to_owned))
                    .collect();
                was_over |= image.tags.len() > TAG_QUOTA;
            }
            key => {
                let present = image.properties.contains_key(key);
                match one.op {
                    "add" => {
                        image.properties.insert(key.to_owned(), text());
                        was_over |= !present && image.properties.len() > PROPERTY_QUOTA;
                    }
                    _ if !present => errors.push(409),
                    "replace" => {
                        image.properties.insert(key.to_owned(), text());
                    }
                    _ => {
                        image.properties.remove(key);
                    }
                }
            }
        }
    }
    let is_over = image.properties.len() > PROPERTY_QUOTA || image.tags.len() > TAG_QUOTA;
    if is_over || (was_over && !errors.is_empty()) {
        errors.push(413);
    }
    if !errors.is_empty() {
        return expect_error(&errors);
    }
    // It is unspecified whether a quota that is exceeded only partway through the patch causes a rejection.
    let statuses = if was_over { vec![200, 413] } else { vec![200] };
    Expected {
        statuses,
        body: ExpectedBody::Image(image.id.clone()),
    }
}

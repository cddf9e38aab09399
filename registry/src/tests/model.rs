//! Compares the outcome of each random command with a simple model of the rules, and the result of each random query
//! with a scan of all images. The model keeps no totals or indexes and recounts every time.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Attributes, Image, Member, MemberStatus, PendingDelete, Upload, Visibility},
    status::Status,
};
use glimpse_replication::StateMachine as _;
use rand::{RngExt as _, rngs::StdRng};
use serde_json::json;

use super::{
    fixture::{
        CACHE, DEDUP_LIMITS, Disk, Node, PROJECTS, SECOND, entry, image_id, random_command,
        random_query, seeded_rng,
    },
    metadefs,
};
use crate::{
    audit::Remedy,
    command::{Command, ImageData},
    events::{EventCommand, EventSettings},
    outcome::{CountedThing, Outcome, Rejection},
    store::Store,
    testing::oracle::Oracle,
    view::View,
};

const IDS: u128 = 60;

#[derive(Default)]
struct Model {
    time: u64,
    rows: u32,
    sequence: u64,
    images: BTreeMap<ImageId, Image>,
    gone: BTreeSet<ImageId>,
    members: BTreeMap<(ImageId, String), Member>,
    uploads: BTreeMap<ImageId, (Upload, Option<String>)>,
    pending: BTreeMap<u64, PendingDelete>,
    metadefs: metadefs::Model,
}

type ModelResult = Result<Outcome, Rejection>;

impl Model {
    fn run(&mut self, index: u64, clock: u64, command: &Command) -> Outcome {
        self.time = clock.max(self.time + 1);
        let now = Timestamp(self.time);
        match self.evaluate(index, now, command) {
            Ok(outcome) => outcome,
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    fn storage_usage(&self, owner: Option<&str>) -> (u64, u64) {
        let live = self
            .images
            .values()
            .filter(|i| i.attributes.owner.as_deref() == owner && !i.is_deleted());
        let live = live.map(|i| i.size.unwrap_or(0) * i.locations.len() as u64);
        let reserved = self.uploads.values().filter(|(_, o)| o.as_deref() == owner);
        (
            live.sum(),
            reserved.map(|(upload, _)| upload.reserved).sum(),
        )
    }

    fn check_quota(
        &self,
        owner: Option<&str>,
        mine: u64,
        requested: u64,
        quota: Option<u64>,
    ) -> Result<(), Rejection> {
        let (live, reserved) = self.storage_usage(owner);
        let used = live + reserved - mine;
        match quota {
            Some(limit) if used + requested > limit => Err(Rejection::StorageQuota {
                used,
                requested,
                limit,
            }),
            _ => Ok(()),
        }
    }

    fn check_data(
        &self,
        image: &Image,
        expected: u64,
        attributes: &Attributes,
        data: &ImageData,
        quota: Option<u64>,
    ) -> Result<(), Rejection> {
        if image.version != expected {
            return Err(Rejection::VersionConflict {
                current: image.version,
            });
        }
        let from = image.status;
        let to = data.status;
        if from == Status::Saving || to == Status::Saving || from != to && !from.may_become(to) {
            return Err(Rejection::ForbiddenMove { from, to });
        }
        let formats = (&attributes.disk_format, &attributes.container_format);
        if from == Status::Queued && to != from && (formats.0.is_none() || formats.1.is_none()) {
            return Err(Rejection::FormatsUnset);
        }
        let old = &image.attributes;
        if from != Status::Queued && formats != (&old.disk_format, &old.container_format) {
            return Err(Rejection::FormatsFrozen);
        }
        if to == Status::Active && data.locations.is_empty() && !image.locations.is_empty() {
            return Err(Rejection::LastLocation);
        }
        let bytes = |size: Option<u64>, count: usize| size.unwrap_or(0) * count as u64;
        let before = bytes(image.size, image.locations.len());
        let after = bytes(data.size, data.locations.len());
        match after.checked_sub(before) {
            Some(more) if more > 0 => self.check_quota(attributes.owner.as_deref(), 0, more, quota),
            _ => Ok(()),
        }
    }

    fn image_outcome(&self, id: ImageId) -> Outcome {
        let mut image = self.images[&id].clone();
        image.upload = self.uploads.get(&id).map(|(upload, _)| upload.clone());
        Outcome::Image(image.into())
    }

    fn bump_version(&mut self, id: ImageId, index: u64, now: Timestamp) -> &mut Image {
        let image = self.images.get_mut(&id).unwrap();
        image.version = index;
        image.updated_at = now;
        image
    }

    fn evaluate(&mut self, index: u64, now: Timestamp, command: &Command) -> ModelResult {
        let any = |id: &ImageId| self.images.get(id).cloned().ok_or(Rejection::ImageNotFound);
        let find = |id: &ImageId| match any(id)? {
            image if image.is_deleted() => Err(Rejection::ImageNotFound),
            image => Ok(image),
        };
        match command {
            Command::Metadef(command) => self.metadefs.run(index, now, command),
            Command::CreateImage { id, attributes } => {
                if self.images.contains_key(id) || self.gone.contains(id) {
                    return Err(Rejection::IdTaken);
                }
                let image = Image {
                    id: *id,
                    row: self.rows,
                    version: index,
                    status: Status::Queued,
                    attributes: attributes.clone(),
                    size: None,
                    virtual_size: None,
                    checksum: None,
                    os_hash_algo: None,
                    os_hash_value: None,
                    created_at: now,
                    updated_at: now,
                    locations: Vec::new(),
                    manifest: None,
                    upload: None,
                    import: None,
                };
                self.rows += 1;
                self.images.insert(*id, image);
                Ok(self.image_outcome(*id))
            }
            Command::UpdateImage {
                id,
                expected,
                attributes,
            } => {
                let image = find(id)?;
                if image.version != *expected {
                    return Err(Rejection::VersionConflict {
                        current: image.version,
                    });
                }
                let formats = (&attributes.disk_format, &attributes.container_format);
                let old = &image.attributes;
                if image.status != Status::Queued
                    && formats != (&old.disk_format, &old.container_format)
                {
                    return Err(Rejection::FormatsFrozen);
                }
                self.bump_version(*id, index, now).attributes = attributes.clone();
                if let Some((_, owner)) = self.uploads.get_mut(id) {
                    owner.clone_from(&attributes.owner);
                }
                Ok(self.image_outcome(*id))
            }
            Command::SetData {
                id,
                expected,
                attributes,
                data,
                quota,
            } => {
                let image = find(id)?;
                self.check_data(&image, *expected, attributes, data, *quota)?;
                for location in &image.locations {
                    if !data.locations.iter().any(|kept| kept.url == location.url) {
                        self.sequence += 1;
                        let pending = PendingDelete {
                            sequence: self.sequence,
                            image_id: *id,
                            location: location.clone(),
                            queued_at: now,
                        };
                        self.pending.insert(self.sequence, pending);
                    }
                }
                let image = self.bump_version(*id, index, now);
                image.attributes = attributes.clone();
                image.status = data.status;
                image.size = data.size;
                image.checksum.clone_from(&data.checksum);
                image.os_hash_algo.clone_from(&data.os_hash_algo);
                image.os_hash_value.clone_from(&data.os_hash_value);
                image.locations.clone_from(&data.locations);
                image.manifest = data.manifest;
                if let Some((_, owner)) = self.uploads.get_mut(id) {
                    owner.clone_from(&attributes.owner);
                }
                Ok(self.image_outcome(*id))
            }
            Command::RestoreImage { id } => {
                if !any(id)?.is_deleted() {
                    return Err(Rejection::ImageNotFound);
                }
                self.bump_version(*id, index, now).status = Status::Active;
                Ok(Outcome::Done)
            }
            Command::DeleteImage { id, expected } | Command::DelayDelete { id, expected } => {
                let delayed = matches!(command, Command::DelayDelete { .. });
                let due = any(id)
                    .ok()
                    .filter(|i| !delayed && i.is_deleted() && Some(i.version) == *expected);
                let image = match due {
                    Some(image) => image,
                    None => {
                        let image = find(id)?;
                        if expected.is_some_and(|expected| expected != image.version) {
                            return Err(Rejection::VersionConflict {
                                current: image.version,
                            });
                        }
                        if image.attributes.protected {
                            return Err(Rejection::Protected);
                        }
                        image
                    }
                };
                if delayed && image.status == Status::Active {
                    self.bump_version(*id, index, now).status = Status::PendingDelete;
                    return Ok(Outcome::Done);
                }
                for location in image.locations {
                    self.sequence += 1;
                    let pending = PendingDelete {
                        sequence: self.sequence,
                        image_id: *id,
                        location,
                        queued_at: now,
                    };
                    self.pending.insert(self.sequence, pending);
                }
                self.images.remove(id);
                self.members.retain(|(image, _), _| image != id);
                self.gone.insert(*id);
                Ok(Outcome::Done)
            }
            Command::SetStatus { id, to } => {
                let from = find(id)?.status;
                let both = [Status::Active, Status::Deactivated];
                if !both.contains(&from) || !both.contains(to) {
                    return Err(Rejection::ForbiddenMove { from, to: *to });
                }
                if from != *to {
                    self.bump_version(*id, index, now).status = *to;
                }
                Ok(self.image_outcome(*id))
            }
            Command::AddTag { id, tag, quota } => {
                let tags = find(id)?.attributes.tags;
                let attempted = tags.len() as u64 + 1;
                if !tags.contains(tag) {
                    match quota {
                        Some(limit) if attempted > *limit => {
                            return Err(Rejection::CountQuota {
                                what: CountedThing::Tag,
                                attempted,
                                limit: *limit,
                            });
                        }
                        _ => {}
                    }
                    self.bump_version(*id, index, now)
                        .attributes
                        .tags
                        .insert(tag.clone());
                }
                Ok(Outcome::Done)
            }
            Command::RemoveTag { id, tag } => {
                if !find(id)?.attributes.tags.contains(tag) {
                    return Err(Rejection::TagNotFound);
                }
                self.bump_version(*id, index, now)
                    .attributes
                    .tags
                    .remove(tag);
                Ok(Outcome::Done)
            }
            Command::AddMember { id, member, quota } => {
                if find(id)?.attributes.visibility != Visibility::Shared {
                    return Err(Rejection::NotShared);
                }
                let key = (*id, member.clone());
                if self.members.contains_key(&key) {
                    return Err(Rejection::MemberExists);
                }
                let attempted = self.members.keys().filter(|(i, _)| i == id).count() as u64 + 1;
                match quota {
                    Some(limit) if attempted > *limit => {
                        return Err(Rejection::CountQuota {
                            what: CountedThing::Member,
                            attempted,
                            limit: *limit,
                        });
                    }
                    _ => {}
                }
                let made = Member {
                    image_id: *id,
                    member_id: member.clone(),
                    status: MemberStatus::Pending,
                    created_at: now,
                    updated_at: now,
                };
                self.members.insert(key, made.clone());
                Ok(Outcome::Member(made))
            }
            Command::SetMemberStatus { id, member, status } => {
                find(id)?;
                let key = (*id, member.clone());
                let found = self
                    .members
                    .get_mut(&key)
                    .ok_or(Rejection::MemberNotFound)?;
                found.status = *status;
                found.updated_at = now;
                Ok(Outcome::Member(found.clone()))
            }
            Command::RemoveMember { id, member } => {
                find(id)?;
                let key = (*id, member.clone());
                self.members.remove(&key).ok_or(Rejection::MemberNotFound)?;
                Ok(Outcome::Done)
            }
            Command::BeginUpload {
                id,
                upload,
                node,
                incarnation,
                store,
                reserve,
                quota,
                lease_until,
            } => {
                let image = find(id)?;
                if image.status != Status::Queued {
                    return Err(Rejection::ForbiddenMove {
                        from: image.status,
                        to: Status::Saving,
                    });
                }
                let a = &image.attributes;
                if a.disk_format.is_none() || a.container_format.is_none() {
                    return Err(Rejection::FormatsUnset);
                }
                self.check_quota(a.owner.as_deref(), 0, *reserve, *quota)?;
                let upload = Upload {
                    id: *upload,
                    node: *node,
                    incarnation: *incarnation,
                    store: store.clone(),
                    reserved: *reserve,
                    lease_until: *lease_until,
                };
                self.uploads.insert(*id, (upload, a.owner.clone()));
                let image = self.bump_version(*id, index, now);
                image.status = Status::Saving;
                image.locations.clear();
                Ok(self.image_outcome(*id))
            }
            Command::ExtendUpload {
                id,
                upload,
                reserve,
                quota,
                lease_until,
            } => {
                let (known, owner) = self.require_upload(*id, *upload)?;
                if known.lease_until.0 == 0 || !self.images.contains_key(id) {
                    return Err(Rejection::UploadLost);
                }
                let reserved = known.reserved.max(*reserve);
                if reserved > known.reserved {
                    self.check_quota(owner.as_deref(), known.reserved, reserved, *quota)?;
                }
                let (known, _) = self.uploads.get_mut(id).unwrap();
                known.reserved = reserved;
                known.lease_until = known.lease_until.max(*lease_until);
                Ok(Outcome::Done)
            }
            Command::FinishUpload {
                id,
                upload,
                data,
                quota,
            } => {
                let (known, owner) = self.live_upload(*id, *upload, now)?;
                self.check_quota(owner.as_deref(), known.reserved, data.size, *quota)?;
                self.uploads.remove(id);
                let image = self.bump_version(*id, index, now);
                image.status = Status::Active;
                image.size = Some(data.size);
                image.virtual_size = data.virtual_size;
                image.checksum = Some(data.checksum.clone());
                image.os_hash_algo = Some(data.os_hash_algo.clone());
                image.os_hash_value = Some(data.os_hash_value.clone());
                image.manifest = Some(data.manifest);
                image.locations = vec![data.location.clone()];
                Ok(self.image_outcome(*id))
            }
            Command::CondemnUpload {
                id,
                upload,
                lease_seen,
            } => {
                let (known, _) = self.require_upload(*id, *upload)?;
                if known.lease_until > *lease_seen {
                    return Err(Rejection::UploadAlive);
                }
                self.uploads.get_mut(id).unwrap().0.lease_until = Timestamp(0);
                Ok(Outcome::Done)
            }
            Command::AbortUpload { id, upload } => {
                self.require_upload(*id, *upload)?;
                self.uploads.remove(id);
                if self.images.contains_key(id) {
                    self.bump_version(*id, index, now).status = Status::Queued;
                }
                Ok(Outcome::Done)
            }
            Command::DataReaped { sequences } => {
                for sequence in sequences {
                    self.pending.remove(sequence);
                }
                Ok(Outcome::Done)
            }
            Command::Task { .. }
            | Command::Copies(_)
            | Command::Cluster(_)
            | Command::Events(_)
            | Command::Rewind { .. }
            | Command::Upkeep(_) => {
                unreachable!("random commands are none of tasks and nodes")
            }
        }
    }

    fn require_upload(
        &self,
        id: ImageId,
        upload: glimpse_model::image::UploadId,
    ) -> Result<(Upload, Option<String>), Rejection> {
        match self.uploads.get(&id) {
            Some((known, owner)) if known.id == upload => Ok((known.clone(), owner.clone())),
            _ => Err(Rejection::UploadLost),
        }
    }

    fn live_upload(
        &self,
        id: ImageId,
        upload: glimpse_model::image::UploadId,
        now: Timestamp,
    ) -> Result<(Upload, Option<String>), Rejection> {
        let (known, owner) = self.require_upload(id, upload)?;
        if now <= known.lease_until && self.images.contains_key(&id) {
            Ok((known, owner))
        } else {
            Err(Rejection::UploadLost)
        }
    }

    /// Asserts that everything in `view` except listings matches the model.
    fn assert_matches_view(&self, view: &View) {
        assert_eq!(view.time().0, self.time);
        assert_eq!(view.image_count(), self.images.len() as u64);
        self.metadefs.assert_matches_view(view);
        for number in 0..IDS {
            let id = image_id(number);
            let shown = self.images.get(&id).map(|_| match self.image_outcome(id) {
                Outcome::Image(image) => Image::clone(&image),
                other => panic!("{other:?}"),
            });
            assert_eq!(view.image(id).unwrap().as_deref(), shown.as_ref());
            let taken = shown.is_some() || self.gone.contains(&id);
            assert_eq!(view.id_taken(id).unwrap(), taken);
            let members = self.members.range((id, String::new())..);
            let members: Vec<_> = members
                .take_while(|((image, _), _)| *image == id)
                .map(|(_, member)| member.clone())
                .collect();
            assert_eq!(view.members(id).unwrap(), members);
        }
        for owner in PROJECTS {
            assert_eq!(
                view.usage(owner).unwrap(),
                self.storage_usage(Some(owner)),
                "{owner:?}"
            );
        }
        let pending = view.pending_deletes(0, usize::MAX).unwrap();
        assert!(pending.iter().eq(self.pending.values()));
        let uploads = view.uploads(None, usize::MAX).unwrap();
        assert_eq!(uploads.len(), self.uploads.len());
        for row in uploads {
            assert_eq!(row.upload, self.uploads[&row.image_id].0);
            assert_eq!(row.image_exists, self.images.contains_key(&row.image_id));
        }
        let by_row = view.images_from(0, usize::MAX).unwrap();
        for owner in PROJECTS {
            let own: Vec<_> = by_row
                .iter()
                .filter(|i| i.attributes.owner.as_deref() == Some(owner) && !i.is_deleted())
                .collect();
            let transfers = own.iter().filter(|image| image.status.transfers()).count();
            let counts = (own.len() as u64, transfers as u64);
            let has = view.usage_counters(owner).unwrap();
            assert_eq!((has.images, has.transfers), counts, "{owner:?}");
        }
        assert!(by_row.is_sorted_by_key(|image| image.row));
        assert!(by_row.is_sorted_by_key(|image| image.created_at));
        assert_eq!(by_row.len(), self.images.len());
    }

    /// Asserts that a consumer who has read all events knows the same images as the model.
    fn compare_events(&self, view: &View) {
        let mut known = BTreeMap::new();
        for event in view.events(0, usize::MAX, usize::MAX).unwrap() {
            let payload: serde_json::Value = serde_json::from_str(&event.payload).unwrap();
            let shown = ["status", "name", "tags"].map(|field| payload[field].clone());
            match event.event_type.as_str() {
                "image.create" | "image.update" => known.insert(event.image.unwrap(), shown),
                "image.delete" => known.remove(&event.image.unwrap()),
                _ => None,
            };
        }
        let images = self.images.values().filter(|image| !image.is_deleted());
        let expected = images.map(|image| {
            let (name, tags) = (&image.attributes.name, &image.attributes.tags);
            let shown = [json!(image.status.as_str()), json!(name), json!(tags)];
            (image.id, shown)
        });
        assert_eq!(known, BTreeMap::from_iter(expected));
    }

    fn compare_lists(&self, view: &View, rng: &mut StdRng) {
        let member =
            |id: ImageId, project: &str| self.members.get(&(id, project.to_owned())).cloned();
        let oracle = Oracle {
            images: self.images.values().collect(),
            member: &member,
        };
        for _ in 0..20 {
            let query = random_query(rng, IDS, self.time);
            let expected = oracle.list(&query);
            match view.list(&query) {
                Ok(page) => {
                    let page: Vec<_> = page.iter().map(|image| image.id).collect();
                    assert_eq!(Some(page), expected, "{query:?}");
                }
                Err(crate::Error::Rejected(Rejection::ImageNotFound)) => {
                    assert_eq!(expected, None, "{query:?}");
                }
                Err(other) => panic!("{other}"),
            }
            for image in self.images.values() {
                assert_eq!(
                    view.visible(image, &query.scope).unwrap(),
                    oracle.visible(image, &query.scope),
                );
            }
        }
    }
}

#[test]
fn state_machine_matches_model() {
    let mut rng = seeded_rng();
    for has_events in [false, true].repeat(3) {
        let disk = Disk::new();
        let store =
            Store::open_on_storage_backend(disk.clone(), CACHE, DEDUP_LIMITS, false).unwrap();
        let mut node = Node::from_store(store);
        let mut model = Model::default();
        if has_events {
            // This keeps the state machine's time behind that of the model's first command.
            node.clock = 0;
            node.run(Command::Events(EventCommand::Configure(EventSettings {
                destinations: ["a".to_owned()].into(),
                max_events: u64::MAX,
                max_bytes: u64::MAX,
                ..EventSettings::default()
            })));
        }
        // Blocking syncs stalls a checkpoint, so reads must merge the tables, the changes being written and newer ones.
        let mut held = None;
        for _ in 0..60 {
            if rng.random_bool(0.1) {
                held = match held {
                    Some(_) => None,
                    None => Some(disk.block_syncs()),
                };
                node.store.begin_checkpoint().unwrap();
            }
            let mut entries = Vec::new();
            let mut answers = Vec::new();
            for _ in 0..rng.random_range(1..12) {
                let clock = model.time.max(1_000 * SECOND);
                let clock = match rng.random_range(0..10) {
                    0 => clock.saturating_sub(SECOND),
                    _ => clock + rng.random_range(0..2 * SECOND),
                };
                let known = |id: ImageId| {
                    let version = model.images.get(&id).map_or(0, |image| image.version);
                    let upload = model.uploads.get(&id).map(|(upload, _)| upload.id);
                    Some((version, upload))
                };
                let pending: Vec<_> = model.pending.keys().copied().collect();
                let command = random_command(&mut rng, IDS, model.time, known, &pending);
                node.index += 1;
                answers.push((model.run(node.index, clock, &command), command.clone()));
                entries.push(entry(node.index, node.index, clock, command));
            }
            let outcomes = node.store.apply(&entries).unwrap();
            for (outcome, (answer, command)) in outcomes.iter().zip(&answers) {
                assert_eq!(outcome, answer, "{command:?}");
            }
            model.assert_matches_view(&node.view());
            if has_events {
                model.compare_events(&node.view());
            }
            // Random commands create records that the API never would, so ignore findings that need manual repair.
            let mut flaws = node.audit_findings();
            flaws.retain(|flaw| !matches!(flaw.remedy, Remedy::ByHand(_)));
            assert_eq!(flaws, []);
            for id in model.images.keys().chain(&model.gone) {
                let image = node.store.reader().image(*id).unwrap();
                assert_eq!(image, node.view().image(*id).unwrap());
            }
            model.compare_lists(&node.view(), &mut rng);
        }
    }
}

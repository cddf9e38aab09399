//! The saboteur: a simulated actor that introduces inconsistencies between stores and records, and deletes and restores
//! images.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_cache::CHUNK_SIZE;
use glimpse_config::Placement;
use glimpse_data::copies::roster;
use glimpse_model::{
    copies::HOLDER,
    image::{Image, Location},
};
use glimpse_registry::{
    Registry,
    cluster::{ClusterCommand, Duty},
    command::Command,
    testing::{attributes, image_id},
    upkeep::UpkeepCommand,
};
use rand::{
    Rng as _, RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use tokio::time::Instant;

use self::Inconsistency::*;
use super::{
    oracle::LatestState,
    sim_storage::{Disk, LOCAL, MOUNTED, SERVER, SimObject, SimStorage, StorageState, flip_bit},
    time_limits::{self, MAX_IMAGE_BYTES},
};
use crate::simulation::world::{Shared, pause};

/// A kind of inconsistency that the simulation introduces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Inconsistency {
    /// One of several copies is missing.
    Lost,
    /// One of several copies is truncated.
    Truncated,
    /// One of several copies has a flipped bit.
    Corrupt,
    /// Every copy has a flipped bit, but not all in the same chunk.
    AllCorrupt,
    /// Every copy has the same flipped bit, and a cache holds the intact chunk.
    OnlyCached,
    /// Every recorded copy has the same flipped bit, and a node that should not hold the image has an intact,
    /// unrecorded copy.
    OnlyStray,
    /// All copies are missing, so the image must be marked as lost.
    Gone,
    /// A node has a copy that is not recorded.
    Stray,
    /// A node has a recorded copy that the placement rules do not want.
    Excess,
    /// A location points to an object that does not exist.
    StaleLocation,
    /// A store has an object or an unfinished upload for an image that is deleted or has no data.
    Orphan,
    /// A store has enough orphans that it probably belongs to another cloud.
    WrongMount,
    /// A staged file remains for an image that already has its data.
    ForgottenStaging,
    /// An upload is abandoned after its object has been written.
    HalfUploaded,
    /// An upload is abandoned before its object is complete, and leaves its parts on the server.
    Unfinished,
    /// The server performs a delete long after reporting it as failed, and so removes a new copy.
    LateDelete,
    /// An image is deleted while one of its objects is already missing.
    HalfDeleted,
    /// A dead process holds the lease that is needed to repair a lost copy.
    DeadLease,
    /// An owner's recorded usage is higher than its real usage.
    WrongUsage,
    /// A node is set to drain.
    Drain,
}

impl Inconsistency {
    #[rustfmt::skip]
    pub(super) const ALL: [Self; 20] = [
        Lost, Truncated, Corrupt, AllCorrupt, OnlyCached, OnlyStray, Gone, Stray, Excess, StaleLocation, Orphan, WrongMount,
        HalfUploaded, Unfinished, LateDelete, HalfDeleted, DeadLease, WrongUsage, Drain, ForgottenStaging,
    ];
}

/// The owners, each with a store that its images are uploaded to. No placement rule applies to the last two.
pub(super) const OWNERS: [(&str, &str); 6] = [
    ("twice", LOCAL),
    ("thrice", LOCAL),
    ("thrice", SERVER),
    ("mounted", MOUNTED),
    ("near", LOCAL),
    ("far", SERVER),
];

pub(super) fn placement() -> Vec<Placement> {
    let rule = |(project, store, copies): (&str, &str, usize)| Placement {
        project: project.to_owned(),
        store: store.to_owned(),
        copies,
        ..Placement::default()
    };
    let rules = [
        ("twice", LOCAL, 2),
        ("thrice", LOCAL, 2),
        ("thrice", SERVER, 1),
        ("mounted", MOUNTED, 2),
    ];
    rules.map(rule).into()
}

pub(super) fn any_id(rng: &mut StdRng) -> ImageId {
    image_id(rng.random_range(1 << 32..1 << 63))
}

impl StorageState {
    pub(super) fn record_inconsistency(&mut self, kind: Inconsistency, id: Option<ImageId>) {
        tracing::info!(?kind, image.id = ?id, "something diverges");
        *self.inconsistencies.entry(kind).or_default() += 1;
        self.unrepaired.extend(id.map(|id| (id, Instant::now())));
    }
}

/// Runs one saboteur until the clients are stopped.
pub(super) async fn run(shared: Arc<Shared>, estate: SimStorage) {
    let mut rng = estate.fork_rng();
    while shared.is_open() {
        pause(&mut rng, 200).await;
        let Some(registry) = shared.random_registry(&mut rng) else {
            continue;
        };
        if !shared.is_open() {
            continue;
        }
        let mut saboteur = Saboteur {
            shared: &shared,
            sim_storage: &estate,
            registry,
            rng: &mut rng,
        };
        let kind = *Inconsistency::ALL.choose(saboteur.rng).unwrap();
        match kind {
            Orphan | WrongMount => saboteur.create_orphan(kind).await,
            Drain => saboteur.drain().await,
            WrongUsage => saboteur.corrupt_usage_count().await,
            // The uploading clients cause these two kinds themselves, so perform other client operations instead.
            HalfUploaded => saboteur.act_as_client().await,
            Unfinished => saboteur.delete_and_restore().await,
            // A late delete happens when a defective object is removed from the server, so damage an object there.
            LateDelete => saboteur.damage_image(OnlyCached, Some(SERVER)).await,
            _ => saboteur.damage_image(kind, None).await,
        };
    }
}

struct Saboteur<'a> {
    shared: &'a Shared,
    sim_storage: &'a SimStorage,
    registry: Registry,
    rng: &'a mut StdRng,
}

/// Each action of the saboteur returns `None` if it is not possible at the moment.
impl Saboteur<'_> {
    fn is_first(&self, kind: Inconsistency) -> Option<()> {
        (!self.sim_storage.lock().inconsistencies.contains_key(&kind)).then_some(())
    }

    async fn act_as_client(&mut self) -> Option<()> {
        let id = *self
            .sim_storage
            .lock()
            .ground_truth
            .keys()
            .choose(self.rng)?;
        if self.rng.random_bool(0.3) {
            self.registry.delete_image(id, None).await.ok()
        } else {
            self.registry
                .add_tag(id, self.rng.next_u32().to_string(), None)
                .await
                .ok()
        }
    }

    async fn delete_and_restore(&mut self) -> Option<()> {
        let id = *self
            .sim_storage
            .lock()
            .ground_truth
            .keys()
            .choose(self.rng)?;
        self.registry.delay_delete(id, None).await.ok()?;
        pause(self.rng, 1000).await;
        self.registry.restore_image(id).await.ok()
    }

    async fn corrupt_usage_count(&mut self) -> Option<()> {
        let owner = Some(OWNERS.choose(self.rng)?.0.to_owned());
        self.registry
            .upkeep(UpkeepCommand::Miscount { owner, bytes: 7 })
            .await
            .ok()?;
        let mut state = self.sim_storage.lock();
        state.record_inconsistency(WrongUsage, None);
        state.miscounted = Some(Instant::now());
        Some(())
    }

    async fn drain(&mut self) -> Option<()> {
        let roster = LatestState::capture(self.shared)?.roster;
        let node = roster.members.choose(self.rng)?.raft_id;
        self.is_first(Drain)
            .filter(|()| roster.members.len() > 2 && self.rng.random_bool(0.2))?;
        self.sim_storage.lock().record_inconsistency(Drain, None);
        roster::set_draining(&self.registry, node, true).await.ok()
    }

    async fn create_orphan(&mut self, kind: Inconsistency) -> Option<()> {
        let reaper = time_limits::config().reaper;
        let (count, disk) = match kind {
            WrongMount if self.rng.random_bool(0.3) => (
                reaper.max_orphans + 8,
                self.is_first(kind).map(|()| Disk::Server)?,
            ),
            _ => (
                1,
                Disk::for_store(
                    [LOCAL, MOUNTED, SERVER].choose(self.rng)?,
                    self.registry.node(),
                ),
            ),
        };
        let ids = Vec::from_iter((0..count).map(|_| any_id(self.rng)));
        for id in &ids {
            self.registry.create_image(*id, attributes()).await.ok()?;
            if self.rng.random_bool(0.7) {
                self.registry.delete_image(*id, None).await.ok()?;
            }
        }
        let is_there = self
            .shared
            .registries
            .lock()
            .contains_key(&self.registry.node());
        let mut state = self.sim_storage.lock();
        (is_there && self.shared.is_open()).then_some(())?;
        for (number, id) in ids.iter().enumerate() {
            // Create at most six unfinished uploads, too few to reach the reaper's orphan limit by themselves.
            if disk == Disk::Server && number < 6 && self.rng.random_bool(0.6) {
                state.start_upload_attempt(*id);
                continue;
            }
            let spared_until = Some(Instant::now() + reaper.orphan_grace);
            state.objects.insert(
                (*id, disk),
                SimObject {
                    data: "left".into(),
                    protected_until: spared_until,
                },
            );
        }
        if count > 1 {
            state.foreign_objects.extend(ids);
            state.record_inconsistency(WrongMount, None);
        } else {
            // Set no time limit for an orphan on the server: after a wrong mount, it waits for the operator.
            let waits = disk == Disk::Server;
            let orphan = if waits { None } else { ids.first().copied() };
            state.record_inconsistency(Orphan, orphan);
        }
        Some(())
    }

    /// Damages a random healthy image. If `store` is given, picks an image that has a copy in that store.
    async fn damage_image(&mut self, kind: Inconsistency, store: Option<&str>) -> Option<()> {
        let (image, command) = self.damage_disks(kind, store)?;
        let registry = &self.registry;
        match command {
            FollowUp::Nothing => Some(()),
            FollowUp::Delete => registry.delete_image(image.id, None).await.ok(),
            FollowUp::Record(locations) => registry.set_copies(&image, locations, None).await.ok(),
            FollowUp::Lease => {
                let duty = Duty {
                    name: format!("replicator/{}", roster::share_of(image.id)),
                    node: 99,
                    incarnation: 99,
                    lease_until: registry.clock(),
                };
                let take = ClusterCommand::TakeDuty {
                    duty,
                    stood_still: None,
                };
                registry
                    .propose(Command::Cluster(take))
                    .await
                    .ok()
                    .map(drop)
            }
        }
    }

    fn damage_disks(
        &mut self,
        kind: Inconsistency,
        store: Option<&str>,
    ) -> Option<(Arc<Image>, FollowUp)> {
        let known = LatestState::capture(self.shared)?;
        let mut state = self.sim_storage.lock();
        let fits = |image: &Arc<Image>| {
            let copies = image.copies().count();
            let is_twice = image.attributes.owner.as_deref() == Some("twice");
            let fits = match kind {
                Lost | Truncated | Corrupt => copies > 1,
                AllCorrupt => copies > 1 && image.size == Some(MAX_IMAGE_BYTES as u64),
                OnlyStray | Stray | Excess => is_twice,
                DeadLease => copies > 1 && image.is_in(SERVER),
                HalfDeleted => copies > 1,
                _ => copies > 0,
            };
            fits && store.is_none_or(|store| image.is_in(store))
                && image.is_at_rest()
                && !state.unrepaired.contains_key(&image.id)
                && state.is_settled(&known, image)
        };
        let images = known.view.images_from(0, usize::MAX).ok()?;
        let image = images.into_iter().filter(fits).choose(self.rng)?;
        let id = image.id;
        let disks = Vec::from_iter(state.disks_of(image.id));
        let one = *disks.choose(self.rng)?;
        let data = state.ground_truth[&id].data.clone();
        let last = data.len() - 1;
        let mut afterwards = FollowUp::Nothing;
        if matches!(kind, OnlyStray | Stray | Excess) {
            let is_free = |node: &&roster::Member| {
                !disks.contains(&Disk::Local(node.raft_id))
                    && self.shared.registries.lock().contains_key(&node.raft_id)
            };
            let node = known
                .roster
                .members
                .iter()
                .filter(is_free)
                .choose(self.rng)?;
            let disk = Disk::Local(node.raft_id);
            state.put(id, disk, data.clone());
            let copy = Location {
                url: state.url(disk, &id.to_string()),
                store: LOCAL.to_owned(),
                metadata: [(HOLDER.to_owned(), node.name.clone())].into(),
            };
            if kind == Excess {
                afterwards = FollowUp::Record(image.locations_with(None, Some(copy)));
            }
        }
        match kind {
            Lost => drop(state.objects.remove(&(id, one))),
            Truncated => state.put(id, one, data.slice(..last)),
            Corrupt => state.put(id, one, flip_bit(&data, last)),
            AllCorrupt => disks.iter().for_each(|disk| {
                state.put(
                    id,
                    *disk,
                    flip_bit(&data, if *disk == one { 0 } else { last }),
                )
            }),
            OnlyCached | OnlyStray => disks
                .iter()
                .for_each(|disk| state.put(id, *disk, flip_bit(&data, last))),
            Gone if self.rng.random_bool(0.3) => disks
                .iter()
                .for_each(|disk| drop(state.objects.remove(&(id, *disk)))),
            StaleLocation => {
                let copy = image.copies().choose(self.rng)?;
                let stale = Location {
                    url: copy
                        .url
                        .replace(&id.to_string(), &any_id(self.rng).to_string()),
                    ..copy.clone()
                };
                afterwards = FollowUp::Record(image.locations_with(Some(&copy), Some(stale)));
            }
            // If the deletion does not go through, this copy is simply lost.
            HalfDeleted if self.rng.random_bool(0.6) => {
                state.objects.remove(&(id, one));
                afterwards = FollowUp::Delete;
            }
            DeadLease => {
                state.objects.remove(&(id, Disk::Server));
                afterwards = FollowUp::Lease;
            }
            ForgottenStaging => {
                let node = *self.shared.registries.lock().keys().choose(self.rng)?;
                state.put(id, Disk::Staging(node), data.clone());
            }
            Stray | Excess => {}
            Gone | HalfDeleted | Orphan | WrongMount | HalfUploaded | Unfinished | LateDelete
            | WrongUsage | Drain => return None,
        }
        if kind == OnlyCached {
            state.cache_chunk(data.slice(last - last % CHUNK_SIZE as usize..));
        }
        let truth = state.ground_truth.get_mut(&id)?;
        truth.was_damaged |= !matches!(kind, Stray | Excess | ForgottenStaging);
        truth.may_be_lost = kind == Gone;
        state.record_inconsistency(kind, Some(id));
        Some((image, afterwards))
    }
}

/// The registry change to make after the disks have been damaged.
enum FollowUp {
    Nothing,
    Delete,
    Record(Vec<Location>),
    Lease,
}

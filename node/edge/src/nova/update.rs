//! One update of Nova's image cache: surveys the edge's files, decides on each file and each selected image, carries
//! out the quick decisions, and returns the work that needs the upstream. It blocks on disk I/O.

use std::{
    collections::{HashMap, HashSet},
    io,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use glimpse_mount::layout::ImageName;
use glimpse_registry::image::ImageId;

use super::{
    Nova,
    apply::{self, Withdrawals},
    base::Entry,
    catalog::{Catalog, Offer},
    inventory,
    lazy::{LazyImages, OfferError},
    plan::{self, Attachment, ImageAction, ImageFacts, NO_ROOM},
    report::{Finding, GRANT_ACCESS, ImageReport, Report, State},
    seed::SeedError,
    survey::{Disks, SurveyedFile, survey},
};

const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The failed attempts to seed one image.
struct SeedFailure {
    cause: SeedError,
    count: u32,
    at: Instant,
}

/// What an update remembers for the next one.
pub(super) struct Updater {
    nova: Arc<Nova>,
    lazy: Arc<LazyImages>,
    /// The image that is being seeded.
    pub(super) seeding: Option<Offer>,
    /// The lazy images that the latest round of offers has failed for.
    pub(super) failed_offers: HashMap<ImageName, OfferError>,
    failed_seeds: HashMap<ImageName, SeedFailure>,
    withdrawals: Withdrawals,
    last_used: HashMap<ImageName, Instant>,
    /// The disk space that the next seed waits for.
    wanted_room: u64,
}

/// The result of an update.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) report: Report,
    /// The lazy images that need a backing file, or a check that they could still be completed.
    pub(super) offers: Vec<Offer>,
    /// The image to seed now, and the disk space that it may take.
    pub(super) seed: Option<(Offer, u64)>,
    /// An entry was removed, so another update has more to do.
    pub(super) has_removed: bool,
}

impl Updater {
    pub(super) fn new(nova: &Arc<Nova>, lazy: &Arc<LazyImages>) -> Self {
        Self {
            nova: Arc::clone(nova),
            lazy: Arc::clone(lazy),
            seeding: None,
            failed_offers: HashMap::new(),
            failed_seeds: HashMap::new(),
            withdrawals: Withdrawals::new(),
            last_used: HashMap::new(),
            wanted_room: 0,
        }
    }

    /// Records how the running seed has ended.
    pub(super) fn end_seed(&mut self, result: Result<(), SeedError>) {
        let Some(Offer { name, .. }) = self.seeding.take() else {
            return;
        };
        let count = self
            .failed_seeds
            .remove(&name)
            .map_or(0, |earlier| earlier.count.saturating_add(1));
        match result {
            Ok(()) => tracing::info!(image.id = %name.id, "seeded an image for Nova"),
            Err(cause) => {
                tracing::warn!(image.id = %name.id, %cause, "cannot seed an image for Nova");
                self.failed_seeds.insert(
                    name,
                    SeedFailure {
                        cause,
                        count,
                        at: Instant::now(),
                    },
                );
            }
        }
    }

    /// Updates Nova's cache. `no_links` is the reason why the edge can make no links, if there is one.
    pub(super) fn update(
        &mut self,
        catalog: Option<&Catalog>,
        no_links: Option<&'static str>,
    ) -> io::Result<Outcome> {
        let (nova, mut outcome) = (Arc::clone(&self.nova), Outcome::default());
        nova.base.prepare()?;
        let (files, partial_usage) = inventory::list(&nova, self.seeding.is_some())?;
        outcome.report.disk_bytes =
            partial_usage + files.iter().map(|file| file.usage).sum::<u64>();
        let room = inventory::signed_room(&nova, outcome.report.disk_bytes)?;
        let disks = Disks::scan(&nova);
        if let Err(cause) = &disks.0 {
            outcome
                .report
                .problems
                .push(Finding::new("the instances' disks", cause, GRANT_ACCESS));
        }
        let mut files = survey(
            &nova,
            &self.lazy,
            files,
            catalog,
            &disks,
            no_links.is_none(),
        )?;
        self.forget_others(&files, catalog);
        let evictable = self.evict(&mut files, room);
        nova.evictable.store(evictable, Ordering::Relaxed);
        let mut settled = HashSet::new();
        for found in &mut files {
            if self.update_file(
                found,
                inventory::at_least_zero(room),
                no_links,
                &mut outcome,
            ) {
                settled.insert(found.file.name.id);
            }
        }
        let rooms = [room, room + i128::from(evictable)].map(inventory::at_least_zero);
        self.wanted_room = 0;
        for (id, selected) in catalog.into_iter().flatten() {
            if !settled.contains(id) {
                let (state, reason) = match &selected.offer {
                    Ok(offer) => self.update_image(offer, &disks, rooms, no_links, &mut outcome)?,
                    Err(reason) => (State::Skipped, Some((*reason).to_owned())),
                };
                set_state(&mut outcome.report, *id, state, reason);
            }
            if let Some(image) = outcome.report.images.get_mut(id) {
                image.title.clone_from(&selected.title);
            }
        }
        Ok(outcome)
    }

    /// Drops what is remembered about files and images that are gone.
    fn forget_others(&mut self, files: &[SurveyedFile<'_>], catalog: Option<&Catalog>) {
        let names: HashSet<_> = files.iter().map(|found| found.file.name).collect();
        self.last_used.retain(|name, _| names.contains(name));
        self.withdrawals.retain(|path, _| path.exists());
        self.failed_seeds
            .retain(|name, _| catalog.is_some_and(|catalog| catalog.contains_key(&name.id)));
    }

    /// Rejects as many unused lazy images as the missing room demands. Returns the disk space of all that are unused.
    fn evict(&mut self, files: &mut [SurveyedFile<'_>], room: i128) -> u64 {
        for found in files
            .iter()
            .filter(|found| found.facts.is_open || found.facts.has_disks)
        {
            self.last_used.insert(found.file.name, Instant::now());
        }
        let mut unused = Vec::from_iter(files.iter_mut().filter(|found| found.is_evictable()));
        unused.sort_by_key(|found| {
            (
                self.last_used.get(&found.file.name).copied(),
                found.file.name,
            )
        });
        let evictable = unused.iter().map(|found| found.file.usage).sum();
        let candidates = unused.into_iter().map(|found| {
            let usage = found.file.usage;
            (found, usage)
        });
        let missing = inventory::at_least_zero(i128::from(self.wanted_room) - room);
        for found in plan::choose_evictions(candidates, missing) {
            found.reject("its disk space is needed");
        }
        evictable
    }

    /// Decides on one file and acts. Returns true if its image must not get another file now.
    fn update_file(
        &mut self,
        found: &mut SurveyedFile<'_>,
        room: u64,
        no_links: Option<&str>,
        outcome: &mut Outcome,
    ) -> bool {
        let (name, is_backing_file) = (found.file.name, found.file.seeded_as.is_none());
        let is_unused = found
            .status
            .as_ref()
            .is_some_and(|status| status.state == "offered");
        if let Some(offer) = found
            .offer
            .filter(|_| is_backing_file && found.facts.is_wanted == Some(true))
        {
            if found.status.is_none() || (is_unused && found.file.len > room) {
                outcome.offers.push(offer.clone());
            }
            if let (true, Some(OfferError::Refused(reason))) =
                (is_unused, self.failed_offers.get(&name))
            {
                found.reject(reason);
            }
        }
        let action = plan::decide_file(found.facts);
        let (state, reason) =
            match apply::apply(&self.nova, &self.lazy, found, action, &mut self.withdrawals) {
                Ok(has_removed) => {
                    outcome.has_removed |= has_removed;
                    apply::describe(found, action, no_links)
                }
                Err(cause)
                    if matches!(
                        cause.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::AlreadyExists
                    ) =>
                {
                    (State::Waiting, Some(cause.to_string()))
                }
                Err(cause) => (
                    State::Failed,
                    Some(format!("cannot update its file or entry: {cause}")),
                ),
            };
        let is_settled = found.facts.is_wanted != Some(false)
            || matches!(found.facts.attachment, Attachment::Link | Attachment::File)
            || (is_backing_file && found.offer.is_some());
        if is_settled || !outcome.report.images.contains_key(&name.id) {
            set_state(&mut outcome.report, name.id, state, reason);
        }
        if let Some(image) = outcome.report.images.get_mut(&name.id) {
            image.disk_bytes += found.file.usage;
        }
        is_settled
    }

    /// Decides on an image that has no file. `rooms` is the free room now, and after evicting all that is unused.
    fn update_image(
        &mut self,
        offer: &Offer,
        disks: &Disks,
        rooms: [u64; 2],
        no_links: Option<&'static str>,
        outcome: &mut Outcome,
    ) -> io::Result<(State, Option<String>)> {
        let [room_now, room] = rooms;
        let failure = self.failed_seeds.get(&offer.name);
        let needed = match failure.map(|failure| &failure.cause) {
            Some(SeedError::NoRoom(needed)) => Some(*needed),
            Some(_) | None => None,
        };
        let is_seeding = self.seeding.as_ref() == Some(offer);
        let entry = self.nova.base.entry(offer.name.id)?;
        let facts = ImageFacts {
            offer,
            has_entry: entry != Entry::Absent && entry != Entry::Link(offer.name),
            suits_disks: disks.accept(offer),
            no_links,
            needed: needed.filter(|_| !is_seeding).unwrap_or(0),
            room,
        };
        Ok(match plan::decide_image(facts) {
            ImageAction::Foreign => (State::Foreign, None),
            ImageAction::Skip(reason) => (State::Skipped, Some(reason.to_owned())),
            ImageAction::CreateLazy => {
                outcome.offers.push(offer.clone());
                match self.failed_offers.get(&offer.name) {
                    Some(OfferError::Refused(reason)) if reason == NO_ROOM => {
                        (State::Skipped, Some(reason.clone()))
                    }
                    Some(OfferError::Refused(reason)) => (State::Failed, Some(reason.clone())),
                    Some(OfferError::Unavailable(reason)) => (State::Waiting, Some(reason.clone())),
                    None => (State::Waiting, None),
                }
            }
            ImageAction::Seed if is_seeding => (State::Seeding, None),
            ImageAction::Seed => match failure.filter(|failure| !self.may_retry(failure)) {
                Some(failure) => (State::Failed, Some(failure.cause.to_string())),
                None if self.seeding.is_some()
                    || outcome.seed.is_some()
                    || self.wanted_room > 0 =>
                {
                    (
                        State::Waiting,
                        Some("another image is seeded first".to_owned()),
                    )
                }
                None if facts.needed > room_now => {
                    self.wanted_room = facts.needed;
                    (
                        State::Waiting,
                        Some("unused lazy images are evicted first".to_owned()),
                    )
                }
                None => {
                    outcome.seed = Some((offer.clone(), room_now));
                    (State::Seeding, None)
                }
            },
        })
    }

    fn may_retry(&self, failure: &SeedFailure) -> bool {
        let delay = self
            .nova
            .config
            .poll_interval
            .saturating_mul(1 << failure.count.min(16));
        match failure.cause {
            SeedError::NoRoom(_) => true,
            SeedError::Refused(_) => false,
            SeedError::Failed(_)
            | SeedError::Account(_)
            | SeedError::Fetch(_)
            | SeedError::Disk(_) => failure.at.elapsed() >= delay.min(MAX_RETRY_DELAY),
        }
    }
}

fn set_state(report: &mut Report, id: ImageId, state: State, reason: Option<String>) {
    let disk_bytes = report.images.get(&id).map_or(0, |image| image.disk_bytes);
    let title = String::new();
    report.images.insert(
        id,
        ImageReport {
            title,
            state,
            reason,
            disk_bytes,
        },
    );
}

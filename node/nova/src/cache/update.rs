//! One update of Nova's image cache: scans the edge's files, decides on each file and each selected image, carries
//! out the quick decisions, and returns the work that needs the upstream. It blocks on disk I/O.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    io::{
        self,
        ErrorKind::{AlreadyExists, WouldBlock},
    },
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use glimpse_base::{Finding, ImageId, concurrency::retries::Retries};
use glimpse_config::Unverified;

use super::{
    Nova,
    apply::{self, Withdrawals},
    base::Entry,
    catalog::{Catalog, Offer},
    eviction::{FreeSpace, LastUses},
    inventory::{self, at_least_zero},
    lazy::{LazyImages, LazyState, OfferError},
    link_check::{LinkCheck, LinkInputs},
    links::{self, Links},
    plan::{self, Attachment},
    report::{GRANT_ACCESS, Report, State},
    scan::{Disks, ScannedFile, collect_cache_file_facts},
    seed::{self, SeedError},
};
use crate::mount::layout::ImageName;

/// The longest wait before the upstream is asked again for an image that has failed.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);
/// After this many failed conversions, an image is not seeded again. Each attempt may download the image again.
const MAX_CONVERSION_ATTEMPTS: u32 = 4;
/// The longest time that a withdrawal takes while the disk is filling up.
const URGENT_WITHDRAWAL_DELAY: Duration = Duration::from_secs(10);
/// How many backing files stay for images that were looked up, but never opened.
const MAX_EMPTY_FILES: usize = 16;

/// The result for each image in a round of offers.
pub(super) type OfferResults = Vec<(ImageName, Result<(), OfferError>)>;

/// What an update remembers for the next one.
pub(super) struct Updater {
    nova: Arc<Nova>,
    lazy: Arc<LazyImages>,
    /// The image that is being seeded.
    pub(super) seeding: Option<Offer>,
    failed_offers: Retries<ImageName, OfferError>,
    failed_seeds: Retries<ImageName, SeedError>,
    /// How many of an image's failed seeds have failed in the conversion.
    failed_conversions: HashMap<ImageName, u32>,
    withdrawals: Withdrawals,
    last_uses: LastUses,
    links: Links,
    /// The latest check of the links, if it may be reused.
    link_check: Option<(LinkInputs, LinkCheck)>,
    /// Since when the checks have read only the links of changed images.
    partial_since: Option<Instant>,
    /// The disk space that the next seed waits for.
    wanted_space: u64,
}

/// The result of an update.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) report: Report,
    /// The lazy images that need a backing file, or a check that they could still be completed.
    pub(super) offers: Vec<Offer>,
    /// One of the offers will wait for a running check, so they need not wait for the next poll.
    pub(super) awaits_check: bool,
    /// The image to seed now, and the disk space that it may take.
    pub(super) seed: Option<(Offer, u64)>,
    /// An entry was removed, so another update has more to do.
    pub(super) has_removed: bool,
    /// The free disk space in bytes below which the edge would give space back, or 0 if it has none to give.
    pub(super) eviction_threshold: u64,
}

/// The state of the host at the start of an update.
struct HostFacts {
    disks: Disks,
    /// Why the edge can make no links, if it cannot.
    no_links: Option<&'static str>,
    /// The mount is running and asks the edge at a lookup, so a link needs no backing file.
    is_mounted: bool,
    withdrawal_delay: Duration,
    /// The disk space in bytes that a seed may take.
    free_space: u64,
    /// The disk space in bytes that an image may take once the unused lazy images are evicted.
    free_after_eviction: u64,
}

impl Updater {
    pub(super) fn new(nova: &Arc<Nova>, lazy: &Arc<LazyImages>) -> Self {
        Self {
            nova: Arc::clone(nova),
            lazy: Arc::clone(lazy),
            seeding: None,
            failed_offers: Retries::new(nova.config.poll_interval, MAX_RETRY_DELAY),
            failed_seeds: Retries::new(nova.config.poll_interval, MAX_RETRY_DELAY),
            failed_conversions: HashMap::new(),
            withdrawals: Withdrawals::new(),
            last_uses: LastUses::default(),
            links: Links::default(),
            link_check: None,
            partial_since: None,
            wanted_space: 0,
        }
    }

    /// Records how the running seed has ended.
    pub(super) fn record_seed_result(&mut self, result: Result<(), SeedError>) {
        let Some(Offer { name, .. }) = self.seeding.take() else {
            return;
        };
        match &result {
            Ok(()) => tracing::info!(image.id = %name.id, "seeded an image for Nova"),
            Err(cause) => {
                tracing::warn!(image.id = %name.id, %cause, "cannot seed an image for Nova")
            }
        }

        if result.is_ok() {
            self.failed_conversions.remove(&name);
        } else if matches!(result, Err(SeedError::Conversion(_))) {
            *self.failed_conversions.entry(name).or_default() += 1;
        }
        self.failed_seeds.record(name, result);
    }

    /// Records the results of a round of offers.
    pub(super) fn record_offer_results(&mut self, results: OfferResults) {
        for (name, result) in results {
            // A long check must not lengthen the delay after a real failure.
            if matches!(result, Err(OfferError::Checking(_))) {
                self.failed_offers.failures.remove(&name);
            }
            self.failed_offers.record(name, result);
        }
    }

    /// Updates Nova's cache. `no_links` is the reason why the edge can make no links, if there is one.
    pub(super) fn update_nova_cache(
        &mut self,
        shared_catalog: Option<&Arc<Catalog>>,
        no_links: Option<&'static str>,
        is_mounted: bool,
        max_unused_age: Option<Duration>,
    ) -> io::Result<Outcome> {
        let nova = Arc::clone(&self.nova);
        let catalog: Option<&Catalog> = shared_catalog.map(Arc::as_ref);
        let mut outcome = Outcome::default();
        nova.base.create_directories()?;
        let refusals = std::mem::take(&mut *self.lazy.lookups.refusals.lock());
        let refusals = refusals.into_iter().map(|(name, cause)| (name, Err(cause)));
        self.record_offer_results(refusals.collect());
        let (files, used) = inventory::scan_files_and_remove_partials(&nova, |name| {
            self.seeding.is_some()
                || name.is_some_and(|name| seed::may_continue(&nova, catalog, name))
        })?;
        outcome.report.disk_bytes = used;
        let budget = inventory::Budget::measure(&nova, used)?;
        outcome.report.budget_bytes = Some(budget.limit);
        let free_space = budget.remaining(used);

        let disks = Disks::scan(&nova);
        if let Err(cause) = &disks.0 {
            let problem = Finding::new("the instances' disks", cause.to_string(), GRANT_ACCESS);
            outcome.report.problems.push(problem);
        }

        let mut files =
            collect_cache_file_facts(&nova, &self.lazy, files, catalog, &disks, no_links)?;
        self.prune_stale_state(catalog);
        nova.update_complete_files(&files);

        let space = FreeSpace::measure(&nova)?;
        let wanted = at_least_zero(i128::from(self.wanted_space) - free_space);
        self.last_uses
            .mark_for_eviction(&mut files, max_unused_age, wanted, space);
        let unused = files.iter().filter(|found| found.is_evictable());
        let evictable: u64 = unused.map(|found| found.file.usage).sum();
        nova.evictable.store(evictable, Ordering::Relaxed);
        outcome.eviction_threshold = space.eviction_threshold(&files);

        let interval = nova.config.poll_interval;
        let host = HostFacts {
            disks,
            no_links,
            is_mounted,
            withdrawal_delay: if space.is_short() {
                interval.min(URGENT_WITHDRAWAL_DELAY)
            } else {
                interval
            },
            free_space: at_least_zero(free_space),
            free_after_eviction: at_least_zero(free_space + i128::from(evictable)),
        };

        let mut handled = HashSet::new();
        for found in &mut files {
            self.recheck_lazy_image_eligibility(found, &host, &mut outcome);
            if self.reconcile_cache_file(found, &host, &mut outcome) {
                handled.insert(found.file.name.id);
            }
        }

        let check = self.check_links(&files, shared_catalog, &host)?;
        outcome.report.links = check.clone();
        self.wanted_space = 0;
        for (id, is_linked) in &check.others {
            let Some(selected) = catalog.and_then(|catalog| catalog.get(id)) else {
                continue;
            };
            if !handled.contains(id) {
                let (state, reason) = match &selected.offer {
                    Ok(_) if *is_linked => (State::Lazy, no_links.map(str::to_owned)),
                    Ok(offer) => self.plan_image_without_file(offer, &host, &mut outcome)?,
                    Err(reason) => (State::Skipped, Some((*reason).to_owned())),
                };
                outcome.report.set_state(*id, state, reason);
            }
            if let Some(image) = outcome.report.images.get_mut(id) {
                image.title.clone_from(&selected.title);
            }
        }

        if is_mounted {
            self.discard_empty_files(&files);
        }

        self.schedule_offers(&mut outcome);
        Ok(outcome)
    }

    /// Leaves out the offers that are not due, and sorts the others.
    fn schedule_offers(&self, outcome: &mut Outcome) {
        let failed = &self.failed_offers;
        let is_being_checked = |offer: &Offer| {
            let cause = failed.last_failure_cause(&offer.name);
            matches!(cause, Some(OfferError::Checking(_)))
        };
        let offers = &mut outcome.offers;
        offers.retain(|offer| failed.is_due(&offer.name) || is_being_checked(offer));

        // A round of offers ends when the upstream fails, so images that keep failing come late. A check holds up all
        // offers behind it.
        offers.sort_by_key(|offer| (is_being_checked(offer), failed.failure_count(&offer.name)));
        outcome.awaits_check = offers.iter().any(is_being_checked);
    }

    /// Drops what is remembered about files and images that are gone.
    fn prune_stale_state(&mut self, catalog: Option<&Catalog>) {
        self.withdrawals.retain(|path, _| path.exists());
        if let Some(catalog) = catalog {
            let is_selected = |name: &ImageName| catalog.contains_key(&name.id);
            self.failed_offers.retain(is_selected);
            self.failed_seeds.retain(is_selected);
            self.failed_conversions.retain(|name, _| is_selected(name));
        }
    }

    /// Compares the links with the catalog, unless nothing has changed since the last update. After a change of some
    /// images, it reads only their links. What else has happened to the links then waits for a later update.
    fn check_links(
        &mut self,
        files: &[ScannedFile<'_>],
        catalog: Option<&Arc<Catalog>>,
        host: &HostFacts,
    ) -> io::Result<LinkCheck> {
        let can_link = host.no_links.is_none();
        let failed = Vec::from_iter(self.failed_offers.failures.keys().copied());
        let mut inputs = if can_link {
            catalog.and_then(|catalog| {
                LinkInputs::read(&self.nova, catalog, files, &host.disks, failed)
            })
        } else {
            None
        };
        let catalog: Option<&Catalog> = catalog.map(Arc::as_ref);

        // Images that change all the time must not put off the scan for ever.
        let interval = self.nova.config.poll_interval;
        let is_scan_due = self
            .partial_since
            .is_some_and(|since| since.elapsed() >= interval);
        let mut partial = None;
        if let Some((before, check)) = self.link_check.take()
            && let Some(inputs) = &mut inputs
            && let Some(mut ids) = inputs.changed_images(&before)
        {
            if ids.is_empty() && inputs.has_same_entries(&before) {
                self.link_check = Some((before, check.clone()));
                return Ok(check);
            }
            if !ids.is_empty() && !is_scan_due {
                // The last update may have given these their links.
                ids.extend(check.others.keys().copied());
                inputs.modified = None;
                partial = Some((check, ids));
            }
        }

        for found in files.iter().filter(|found| found.file.seeded_as.is_none()) {
            self.links.forget(found.file.name.id);
        }
        let (mut check, ids, names) = if let Some((check, ids)) = partial {
            self.partial_since.get_or_insert_with(Instant::now);
            let names = links::read(&self.nova, &ids)?;
            (check, ids, names)
        } else {
            self.partial_since = None;
            let all = catalog.into_iter().flatten().map(|(id, _)| *id);
            (
                LinkCheck::default(),
                BTreeSet::from_iter(all),
                self.links.scan(&self.nova)?,
            )
        };

        let (linked, is_done) = self.prune_links(names, files, catalog, host)?;
        check.record(&ids, catalog, files, &linked, can_link);
        if is_done {
            self.link_check = inputs.map(|inputs| (inputs, check.clone()));
        }
        Ok(check)
    }

    /// Removes the links to `names` that have no backing file and that Nova should not find. Returns the images of the
    /// others, and false if a removal must be repeated. Whatever this decides by must be part of [`LinkInputs`].
    fn prune_links(
        &mut self,
        names: Vec<ImageName>,
        files: &[ScannedFile<'_>],
        catalog: Option<&Catalog>,
        host: &HostFacts,
    ) -> io::Result<(HashSet<ImageId>, bool)> {
        let backing = files.iter().filter(|found| found.file.seeded_as.is_none());
        let backed: HashSet<ImageName> = backing.map(|found| found.file.name).collect();

        let mut kept = HashSet::new();
        let mut is_done = true;
        for name in names {
            if backed.contains(&name) {
                continue;
            }
            let is_wanted = catalog.is_none_or(|catalog| {
                let offer = catalog
                    .get(&name.id)
                    .and_then(|selected| selected.lazy_offer(name));
                offer.is_some_and(|offer| {
                    !self.has_failed(offer) && host.disks.all_expect_offered_format(offer)
                })
            });
            let is_usable = host.no_links.is_none() || host.disks.may_use_image(name.id);
            if is_wanted && is_usable && host.is_mounted {
                kept.insert(name.id);
                continue;
            }

            self.links.forget(name.id);
            let has_file = || self.nova.layout.backing_file(name).try_exists();
            match links::remove_unless(&self.nova, name, has_file) {
                // Nova's download is about to replace the link.
                Err(cause) if cause.kind() == WouldBlock => is_done = false,
                removed => removed?,
            }
        }
        Ok((kept, is_done))
    }

    /// Returns true if the image gets no link until a check in the background has succeeded.
    fn has_failed(&self, offer: &Offer) -> bool {
        self.failed_offers.failure_count(&offer.name) > 0
    }

    /// Removes surplus backing files that were never opened. Their images then get new links.
    fn discard_empty_files(&self, files: &[ScannedFile<'_>]) {
        let idle = files.iter().filter(|found| {
            found.is_empty() && !found.is_in_use() && !self.lazy.lookups.is_recent(found.file.name)
        });
        for found in idle.skip(MAX_EMPTY_FILES) {
            self.lazy.withdraw(found.file.name);
        }
    }

    /// Offers a lazy image again if its state was lost, or if it is unused and may no longer fit or be verified.
    /// Rejects it if that offer has failed for good.
    fn recheck_lazy_image_eligibility(
        &self,
        found: &mut ScannedFile<'_>,
        host: &HostFacts,
        outcome: &mut Outcome,
    ) {
        let is_wanted = found.file.seeded_as.is_none() && found.facts.is_wanted == Some(true);
        if !is_wanted {
            return;
        }
        let Some(offer) = found.offer else {
            return;
        };
        let status = found.status.as_ref();
        // A translation file holds parts of the image's data, in addition to the raw disk.
        let extra = if offer.needs_conversion() {
            offer.size
        } else {
            0
        };
        let must_be_verified = self.nova.plane.config.edge.unverified == Unverified::Hold;
        let needs_check = status.is_some_and(|status| {
            status.state == LazyState::Offered
                && (must_be_verified
                    || self.has_failed(offer)
                    || status.size.saturating_add(extra) > host.free_after_eviction)
        });
        if status.is_none() || needs_check {
            outcome.offers.push(offer.clone());
        }
        if needs_check
            && let Some(reason) = self.failed_offers.last_failure_cause(&offer.name)
            && !matches!(reason, OfferError::Unavailable(_))
        {
            found.mark_unwanted(reason);
        }
    }

    /// Decides on one file and acts. Returns true if its image must not get another file now.
    fn reconcile_cache_file(
        &mut self,
        found: &ScannedFile<'_>,
        host: &HostFacts,
        outcome: &mut Outcome,
    ) -> bool {
        let id = found.file.name.id;
        let action = plan::choose_file_action(found.facts);
        let applied = apply::apply_file_action(
            &self.nova,
            &self.lazy,
            found,
            action,
            &mut self.withdrawals,
            host.withdrawal_delay,
        );

        let (state, reason) = match applied {
            Ok(has_removed) => {
                outcome.has_removed |= has_removed;
                apply::image_state_after_file_action(found, action, host.no_links)
            }
            Err(cause) if matches!(cause.kind(), WouldBlock | AlreadyExists) => {
                (State::Waiting, Some(cause.to_string()))
            }
            Err(cause) => (
                State::Failed,
                Some(format!("cannot update its file or entry: {cause}")),
            ),
        };

        let is_handled = found.facts.is_wanted != Some(false)
            || matches!(found.facts.attachment, Attachment::Link | Attachment::File)
            || (found.file.seeded_as.is_none() && found.offer.is_some());
        if is_handled || !outcome.report.images.contains_key(&id) {
            outcome.report.set_state(id, state, reason);
        }

        if let Some(image) = outcome.report.images.get_mut(&id) {
            image.disk_bytes += found.file.usage;
        }
        is_handled
    }

    /// Decides on an image that has no file, and returns its state with the reason.
    fn plan_image_without_file(
        &mut self,
        offer: &Offer,
        host: &HostFacts,
        outcome: &mut Outcome,
    ) -> io::Result<(State, Option<String>)> {
        let is_seeding = self.seeding.as_ref() == Some(offer);
        let needed = match self.failed_seeds.last_failure_cause(&offer.name) {
            Some(SeedError::NoSpace(needed)) if !is_seeding => *needed,
            Some(_) | None => 0,
        };

        let skipped = |reason: &str| (State::Skipped, Some(reason.to_owned()));
        let state = if self.nova.base.entry(offer.name.id)? != Entry::Absent {
            (State::Foreign, None)
        } else if !host.disks.all_expect_offered_format(offer) {
            skipped("an instance's disk may need it in another format")
        } else if let Some(reason) = host.no_links
            && offer.is_lazy
        {
            skipped(reason)
        } else if needed > host.free_after_eviction {
            skipped(plan::NO_SPACE)
        } else if offer.is_lazy
            && !self.has_failed(offer)
            && self.lazy.status(offer.backing_file_name()).is_none()
        {
            match links::create(&self.nova, offer.backing_file_name()) {
                Ok(()) => (State::Lazy, None),
                Err(cause) => (
                    State::Waiting,
                    Some(format!("cannot make its link: {cause}")),
                ),
            }
        } else if offer.is_lazy {
            outcome.offers.push(offer.clone());
            let failure = self.failed_offers.last_failure_cause(&offer.name);
            let state = match failure {
                Some(OfferError::NoSpace | OfferError::Unsuitable(_) | OfferError::Checking(_)) => {
                    State::Skipped
                }
                Some(OfferError::Refused(_)) => State::Failed,
                Some(OfferError::Unavailable(_)) | None => State::Waiting,
            };
            (state, failure.map(ToString::to_string))
        } else if is_seeding {
            (State::Seeding, None)
        } else {
            self.schedule_seed(offer, needed, host.free_space, outcome)
        };
        Ok(state)
    }

    /// Chooses the image as the next to seed if nothing is in its way, and returns its state with the reason.
    fn schedule_seed(
        &mut self,
        offer: &Offer,
        needed: u64,
        free_space: u64,
        outcome: &mut Outcome,
    ) -> (State, Option<String>) {
        let conversions = self.failed_conversions.get(&offer.name);
        let has_given_up = conversions.is_some_and(|count| *count >= MAX_CONVERSION_ATTEMPTS);
        let failure =
            self.failed_seeds
                .last_failure_cause(&offer.name)
                .filter(|cause| match cause {
                    SeedError::NoSpace(_) => false,
                    SeedError::Refused(_) => true,
                    SeedError::Conversion(_) if has_given_up => true,
                    SeedError::Conversion(_)
                    | SeedError::Account(_)
                    | SeedError::Fetch(_)
                    | SeedError::Disk(_) => !self.failed_seeds.is_due(&offer.name),
                });
        if let Some(cause) = failure {
            return (State::Failed, Some(cause.to_string()));
        }
        let reason = if self.seeding.is_some() || outcome.seed.is_some() || self.wanted_space > 0 {
            "another image is seeded first"
        } else if needed > free_space {
            self.wanted_space = needed;
            "unused lazy images are evicted first"
        } else {
            outcome.seed = Some((offer.clone(), free_space));
            return (State::Seeding, None);
        };
        (State::Waiting, Some(reason.to_owned()))
    }
}

//! The replicator: keeps each image in the stores and on the nodes that are to have it (`[[placement]]`), and makes
//! copies anew that an auditor has marked as defective.
//!
//! Each node sees to its own disks. In a store that is the same for all, a node sees to its share of the images, and
//! writes only under that share's lease.

mod act;
mod decide;
mod fetch;
mod job;
mod pick;
mod proofs;
mod survey;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::TryStreamExt as _;
use glimpse_registry::{
    Error, View,
    image::{Image, ImageId, Timestamp},
};
use glimpse_replication::planted::is_planted;
use glimpse_store::StoreError;
use serde_json::json;
use tokio::time::{Instant, timeout};

pub(crate) use self::survey::examine;
use self::{
    act::{Act, Done, Failure},
    decide::{Errand, Facts},
    job::Job,
    pick::Picker,
};
use super::{
    Finding, Pace, Progress, Report, Retries, StepError, Work, Worker,
    duty::Duty,
    holdings::Holdings,
    notes,
    roster::{Roster, share_of},
};
use crate::data::objects;

/// An image in a store.
type Item = (ImageId, String);

/// An errand under way.
struct Running {
    item: Item,
    job: Job<Result<Done, Failure>>,
    /// The share whose lease it needs.
    share: Option<u8>,
    /// How long its next step may take. It earns time with each byte, so that a slow source cannot hold up all other images.
    patience: Duration,
}

/// The worker.
pub(crate) struct Replicator {
    holdings: Arc<Holdings>,
    picker: Picker,
    /// As it was at the last step.
    roster: Roster,
    /// What was found to do, and when. It is only a hint: the errand is decided when its turn comes.
    queue: VecDeque<(Item, Timestamp)>,
    /// What waits for the reaper or for a lease, or has failed.
    waiting: BTreeMap<Item, Timestamp>,
    /// When those are looked at again.
    next_poll: Instant,
    retries: Retries<Item>,
    running: Option<(Running, Timestamp)>,
    /// By share.
    duties: BTreeMap<u8, Duty>,
    /// The images in this node's spool.
    spooled: BTreeSet<ImageId>,
    /// What a dry run would have done.
    announced: Option<BTreeMap<Item, Finding>>,
    /// Of an errand, with its image.
    last_failure: Option<String>,
    found: u64,
    healed: u64,
}

impl Replicator {
    /// That of one node.
    pub(crate) fn new(holdings: Arc<Holdings>) -> Self {
        Self {
            picker: Picker::new(Arc::clone(&holdings), Self::NAME),
            retries: Retries::new(&holdings.config),
            holdings,
            roster: Roster::default(),
            queue: VecDeque::new(),
            waiting: BTreeMap::new(),
            next_poll: Instant::now(),
            running: None,
            duties: BTreeMap::new(),
            spooled: BTreeSet::new(),
            announced: None,
            last_failure: None,
            found: 0,
            healed: 0,
        }
    }

    fn errands(&self, image: &Image) -> Vec<(Item, Errand)> {
        let decided = |facts: Facts| {
            let is_spooled = self.spooled.contains(&image.id);
            let item = (image.id, facts.store.to_owned());
            Some((
                item,
                decide::errand(&Facts {
                    is_spooled,
                    ..facts
                })?,
            ))
        };
        let facts = survey::facts(&self.holdings, &self.roster, image);
        facts.into_iter().filter_map(decided).collect()
    }

    /// Fills the queue; says how many records it has read for that.
    async fn pick(&mut self) -> Result<u64, StepError> {
        self.picker.save().await?;
        if self.next_poll <= Instant::now() {
            self.next_poll = Instant::now() + self.holdings.config.replicator.poll;
            // A spool that fails keeps no image waiting that does not need it.
            if let Err(error) = self.tidy_spool().await {
                tracing::warn!(%error, "the spool cannot be looked through");
            }
            let due = self
                .waiting
                .extract_if(.., |item, _| self.retries.is_due(item));
            self.queue.extend(due);
            let (strays, now) = (
                self.holdings.tidings.strays.lock(),
                self.holdings.registry.clock(),
            );
            let new = strays
                .keys()
                .filter(|item| !self.waiting.contains_key(item));
            self.queue.extend(new.map(|item| (item.clone(), now)));
        }
        let images = self.picker.next(&self.holdings.registry.read_local())?;
        for image in &images {
            for (item, _) in self.errands(image) {
                if !self.waiting.contains_key(&item)
                    && self.queue.iter().all(|(one, _)| *one != item)
                {
                    self.found += 1;
                    self.queue.push_back((item, self.holdings.registry.clock()));
                }
            }
        }
        Ok(images.len() as u64)
    }

    /// Removes what was spooled for images that have no defective copy any more.
    async fn tidy_spool(&mut self) -> Result<(), StepError> {
        let failed = |error: StoreError| StepError::store("spool", error);
        let Some(spool) = self.holdings.machine.spool(false).await.map_err(failed)? else {
            return Ok(());
        };
        spool.remove_unfinished().await.map_err(failed)?;
        let (mut listing, mut spooled) = (spool.list().await.map_err(failed)?, BTreeSet::new());
        while let Some(object) = listing.try_next().await.map_err(failed)? {
            let Ok(id) = object.key.parse() else {
                continue;
            };
            let image = self.holdings.registry.read().await?.image(id)?;
            if image.is_some_and(|image| image.copies().any(|copy| copy.defect().is_some())) {
                spooled.insert(id);
            } else {
                objects::remove(spool.as_ref(), &object.url)
                    .await
                    .map_err(failed)?;
            }
        }
        self.spooled = spooled;
        Ok(())
    }

    /// Decides anew what is to be done for an item, and begins it.
    async fn begin(&mut self, item: Item, since: Timestamp) -> Result<(), Error> {
        let view = self.holdings.registry.read().await?;
        self.follow(&view)?;
        let image = view.image(item.0)?;
        let errands = image
            .as_ref()
            .map(|image| self.errands(image))
            .unwrap_or_default();
        let errand = errands.into_iter().find(|(of, _)| *of == item);
        let named = self.holdings.stores.get(&item.1).cloned();
        let (Some(image), Some((_, errand)), Some(named)) = (image, errand, named) else {
            self.settle(&item);
            return Ok(());
        };
        if let Some(announced) = &mut self.announced {
            if announced.len() < Report::MOST_FINDINGS {
                let finding = survey::announce(survey::subject(item.0, &item.1), &errand);
                announced.insert(item.clone(), finding);
            }
            self.settle(&item);
            return Ok(());
        }
        // What is put there now would be removed instead.
        let has_parts = self.roster.has_parts(&item.1);
        let is_in_the_way = view.leaving(image.id)?.iter().any(|copy| {
            copy.store == item.1
                && (!has_parts || !copy.is_exact() || self.roster.is_me(copy.holder()))
        });
        if is_in_the_way && !is_planted("a copy is made where one is still to be removed") {
            self.put_aside(item, since);
            return Ok(());
        }
        let (holdings, roster) = (Arc::clone(&self.holdings), self.roster.clone());
        let share = (!has_parts && holdings.node.is_some()).then(|| share_of(image.id));
        let job = Job::new(|tally| {
            Act {
                holdings,
                roster,
                image,
                named,
                tally,
                remains: None,
            }
            .run(errand)
        });
        self.running = Some((
            Running {
                item,
                job,
                share,
                patience: self.holdings.config.replicator.patience,
            },
            since,
        ));
        Ok(())
    }

    /// One step of the errand; says how many bytes it has moved.
    async fn advance(&mut self, mut running: Running, since: Timestamp) -> u64 {
        let (registry, name) = (&self.holdings.registry, |share| {
            format!("{}/{share}", Self::NAME)
        });
        let (begun, too_slow) = (Instant::now(), (0, Some(Err(Failure::TooSlow))));
        let step = timeout(running.patience, running.job.advance());
        let step = async { step.await.unwrap_or(too_slow) };
        let advanced = match running.share {
            None => Some(step.await),
            Some(share) => {
                let duty = self.duties.entry(share);
                let duty = duty.or_insert_with(|| Duty::new(name(share), self.holdings.lease()));
                match duty.take(registry).await {
                    Ok(true) => duty.during(registry, step).await,
                    Ok(false) | Err(_) => {
                        drop(step);
                        None
                    }
                }
            }
        };
        let (bytes, outcome) = match advanced {
            Some((bytes, Some(outcome))) => (bytes, outcome),
            Some((bytes, None)) => {
                let earned = Duration::from_secs_f64(
                    bytes as f64 / self.holdings.config.replicator.min_rate as f64,
                );
                running.patience = running
                    .patience
                    .saturating_add(earned)
                    .saturating_sub(begun.elapsed());
                self.running = Some((running, since));
                return bytes;
            }
            None => {
                self.put_aside(running.item, since);
                return 0;
            }
        };
        if let Some(share) = running.share {
            self.duties.remove(&share);
            // Else it ends with its lease.
            drop(registry.leave_duty(&name(share)).await);
        }
        self.conclude(running.item, since, outcome);
        bytes
    }

    fn conclude(&mut self, item: Item, since: Timestamp, outcome: Result<Done, Failure>) {
        let (image, store) = (item.0, item.1.as_str());
        match outcome {
            Ok(Done::Healed) => {
                tracing::info!(image.id = %image, store, "the copies of an image were put right");
                self.healed += 1;
                self.settle(&item);
            }
            Ok(Done::Nothing) => self.settle(&item),
            Ok(Done::Again) => self.put_aside(item, since),
            Err(failure) => {
                tracing::warn!(image.id = %image, store, %failure, "the copies of an image cannot be put right now");
                self.last_failure = Some(format!("{}: {failure}", survey::subject(image, store)));
                self.retries.failed(item.clone(), failure);
                self.put_aside(item, since);
            }
        }
    }

    /// Nothing is left to do for it.
    fn settle(&mut self, item: &Item) {
        self.retries.forget(item);
        self.holdings.tidings.strays.lock().remove(item);
    }

    /// It is looked at again soon; where too much is, by the next pass.
    fn put_aside(&mut self, item: Item, since: Timestamp) {
        match self.waiting.len() < self.holdings.config.max_failing {
            true => drop(self.waiting.insert(item, since)),
            false => self.settle(&item),
        }
    }

    /// Where nodes have come or gone, or a dry run begins or ends, everything is looked at again.
    fn follow(&mut self, view: &View) -> Result<(), Error> {
        let roster = self.holdings.roster(view)?;
        let is_dry = notes::settings(&self.holdings.registry, Self::NAME).dry_run;
        if is_dry != self.announced.is_some() {
            (self.announced, self.running) = (is_dry.then(BTreeMap::new), None);
            self.hurry();
        }
        if roster != self.roster {
            self.roster = roster;
            self.hurry();
        }
        Ok(())
    }
}

impl Worker for Replicator {
    const NAME: &'static str = "replicator";
    /// Whatever it is broken off in, the next process finds what is left.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if !self.holdings.registry.has_upkeep()? {
            return Ok(Progress::Idle);
        }
        self.follow(&self.holdings.registry.read_local())?;
        if let Some((running, since)) = self.running.take() {
            let bytes = self.advance(running, since).await;
            return Ok(Progress::Did(Work { bytes, items: 0 }));
        }
        if let Some((item, since)) = self.queue.pop_front() {
            let begun = self.begin(item.clone(), since).await;
            begun.inspect_err(|_| self.put_aside(item, since))?;
            return Ok(Progress::Did(Work { bytes: 0, items: 1 }));
        }
        Ok(match self.pick().await? {
            0 if self.queue.is_empty() => Progress::Idle,
            _ => Progress::Busy,
        })
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.holdings.config.replicator.poll).await;
    }

    fn hurry(&mut self) {
        self.picker.hurry();
        self.retries.hurry();
        self.announced.iter_mut().for_each(BTreeMap::clear);
    }

    fn pace(&self) -> Pace {
        let config = &self.holdings.config.replicator;
        Pace {
            rate: Some(config.rate),
            items_per_second: Some(config.copies_per_second),
            window: config.window.clone(),
        }
    }

    fn report(&self) -> Report {
        let queued = self.queue.iter().map(|(_, since)| since);
        let all = queued
            .chain(self.waiting.values())
            .chain(self.running.iter().map(|(_, since)| since));
        let announced = self.announced.iter().flat_map(BTreeMap::values);
        let mut report = Report {
            found: self.found,
            healed: self.healed,
            backlog: all.clone().count() as u64,
            backlog_since: all.min().copied(),
            findings: announced.cloned().collect(),
            details: json!({"last_failure": self.last_failure}),
            ..self.picker.report()
        };
        self.retries
            .tell(&mut report, |(image, store)| survey::subject(image, store));
        report
    }
}

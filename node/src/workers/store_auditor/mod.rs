//! The auditor of stores: reads every stored copy now and then, and compares it with its record. So what is lost or has
//! rotted is known before somebody boots from it. It changes nothing.
//!
//! Each node audits what it has put into its own directories, and its share of the rest.

mod decide;
mod ledger;
mod look;

use std::{collections::BTreeMap, sync::Arc};

use glimpse_registry::{
    Error, View,
    image::{Image, Location, Timestamp},
    outcome::Rejection,
};
use tokio::time::Instant;

use self::{
    decide::Certainty,
    ledger::{Ledger, Pass, are_apart},
    look::{Look, Seen},
};
use super::{Pace, Progress, Report, StepError, Work, Worker, notes};
use crate::{
    app::{App, NamedStore},
    config::StoreAuditorConfig,
    data::places::{Class, Reader},
    stores::{elsewhere::HOLDER, healing::has_no_driver},
};

/// Images that one step passes over at most, where none of them has a copy for this node.
const PAGE: usize = 32;

/// The worker.
pub struct StoreAuditor {
    app: Arc<App>,
    config: StoreAuditorConfig,
    ledger: Ledger,
    /// The ledger as the registry has it, and when that was made sure of.
    saved: Ledger,
    saved_at: Instant,
    /// What is left to do for one image; the last one is under way.
    looks: Vec<Look>,
    /// Whether those are of the pass, and not a second look.
    is_of_pass: bool,
    is_hurried: bool,
    /// Stores whose probes fail, and since when.
    away: BTreeMap<String, Instant>,
}

impl StoreAuditor {
    /// That of this node, which goes on from its last note.
    pub fn new(app: Arc<App>) -> Self {
        let ledger: Ledger = notes::read(&app.registry, &Self::key(&app));
        let auditor = Self {
            config: app.config.workers.store_auditor.clone(),
            app,
            saved: ledger.clone(),
            saved_at: Instant::now(),
            ledger,
            looks: Vec::new(),
            is_of_pass: false,
            is_hurried: false,
            away: BTreeMap::new(),
        };
        auditor.observe();
        auditor
    }

    fn key(app: &App) -> String {
        format!("{}/{}", Self::NAME, app.registry.node())
    }

    /// What `interval` counts from: the last pass, or else the oldest image. `None`: no pass comes by itself.
    fn audited(&self, view: &View) -> Result<Option<Timestamp>, Error> {
        Ok(match &self.ledger.last_pass {
            _ if self.config.interval.is_zero() => None,
            Some(last) => Some(last.began),
            None => view.images_from(0, 1)?.first().map(|one| one.created_at),
        })
    }

    /// The store of that name, if it can be audited now.
    fn auditable(&self, store: &str) -> Option<&NamedStore> {
        self.app
            .stores
            .get(store)
            .filter(|named| named.health.check().is_ok())
    }

    /// Notes which stores are away, and since when.
    fn watch_stores(&mut self) {
        for (name, named) in &self.app.stores.by_name {
            if named.health.check().is_ok() {
                self.away.remove(name);
            } else {
                self.away.entry(name.clone()).or_insert_with(Instant::now);
            }
        }
    }

    /// Whether the pass waits for a store to come back.
    fn waits_for(&self, store: &str) -> bool {
        self.away
            .get(store)
            .is_some_and(|since| since.elapsed() < self.config.outage_patience)
    }

    /// Whether a copy is for this node to audit. What it has found is, whoever has joined since.
    fn is_mine(&self, image: &Image, location: &Location) -> bool {
        let store = self.app.stores.get(&location.store);
        // That is somebody else's to keep.
        if store.is_some_and(|named| !named.store.capabilities().writable)
            || has_no_driver(&location.url)
        {
            return false;
        }
        let Some(cluster) = &self.app.cluster else {
            return true;
        };
        let is_other = |name: &str| cluster.others(None).iter().any(|peer| peer.name == name);
        match location.metadata.get(HOLDER) {
            _ if self.ledger.position(image.id, &location.store).is_some() => true,
            Some(holder) if *holder == cluster.name() => true,
            Some(holder) if is_other(holder) => false,
            Some(_) | None => cluster.draws_highest(&image.id.0),
        }
    }

    fn look_at(&self, image: &Arc<Image>, location: &Location) -> Option<Look> {
        let named = self.auditable(&location.store)?;
        let store = match location.metadata.get(HOLDER) == Some(&self.app.config.node.name) {
            true => Arc::clone(named.own()),
            false => named.of(location),
        };
        Some(Look::new(Arc::clone(image), location.clone(), store))
    }

    /// Finds what to look at next. Findings and the pass take turns.
    fn pick(&mut self) -> Result<(), Error> {
        let (view, now) = (self.app.registry.read_local(), self.app.registry.clock());
        let interval = self.config.interval;
        let is_due = self
            .audited(&view)?
            .is_some_and(|then| are_apart(then, now, interval));
        if self.ledger.pass.is_none() && (is_due || self.is_hurried) {
            self.is_hurried = false;
            self.ledger.pass = Some(Pass {
                began: now,
                ..Pass::default()
            });
        }
        let suspect = match self.is_of_pass || self.ledger.pass.is_none() {
            true => self.suspect(&view, now)?,
            false => None,
        };
        self.is_of_pass = suspect.is_none();
        match suspect {
            Some(look) => self.looks.push(look),
            None => self.walk(&view, now)?,
        }
        Ok(())
    }

    /// A finding that is to be looked at again.
    fn suspect(&self, view: &View, now: Timestamp) -> Result<Option<Look>, Error> {
        for finding in &self.ledger.findings {
            if are_apart(finding.looked, now, self.config.second_look)
                && self.auditable(&finding.store).is_some()
                && let Some(image) = view.image(finding.image)?
                && finding.is_open(image.version)
                && let Some(location) = image
                    .locations
                    .iter()
                    .find(|one| one.store == finding.store)
            {
                return Ok(self.look_at(&image, location));
            }
        }
        Ok(None)
    }

    /// Moves the pass on to the next image that has copies for this node, or ends it.
    fn walk(&mut self, view: &View, now: Timestamp) -> Result<(), Error> {
        let Some(mut pass) = self.ledger.pass.clone() else {
            return Ok(());
        };
        let images = view.images_from(pass.cursor, PAGE)?;
        if images.is_empty() {
            let Pass {
                sound,
                defective,
                unchecked,
                bytes,
                ..
            } = pass;
            tracing::info!(sound, defective, unchecked, bytes, "the stores are audited");
            pass.ended = Some(now);
            (self.ledger.pass, self.ledger.last_pass) = (None, Some(pass));
            self.ledger.passes += 1;
            return Ok(());
        }
        for image in &images {
            let mine = image
                .locations
                .iter()
                .filter(|one| self.is_mine(image, one));
            if mine.clone().any(|one| self.waits_for(&one.store)) {
                break;
            }
            let looks = Vec::from_iter(mine.map(|one| self.look_at(image, one)));
            pass.unchecked += looks.iter().filter(|look| look.is_none()).count() as u64;
            self.looks.extend(looks.into_iter().flatten());
            if !self.looks.is_empty() {
                break;
            }
            pass.cursor = image.row.saturating_add(1);
        }
        self.ledger.pass = Some(pass);
        Ok(())
    }

    /// Goes on with a look, after all who wait for that store. Says how many bytes it has read.
    async fn advance(&mut self, mut look: Look) -> Result<u64, Error> {
        let reader = Reader {
            class: Class::Prefetch,
            ..Reader::default()
        };
        let place = match self.app.stores.get(&look.location.store) {
            Some(named) => Some(named.reads.take(&reader).await),
            None => None,
        };
        let before = look.offset;
        let seen = look.advance(self.config.slice).await;
        drop(place);
        let bytes = look.offset - before;
        self.app.metrics.audit_bytes.inc_by(bytes);
        match seen {
            // Where that fails, the image is picked again.
            Some(seen) => self
                .conclude(&look, &seen)
                .await
                .inspect_err(|_| self.looks.clear())?,
            None => self.looks.push(look),
        }
        Ok(bytes)
    }

    async fn conclude(&mut self, look: &Look, seen: &Seen) -> Result<(), Error> {
        let (registry, id) = (&self.app.registry, look.image.id);
        // After the look, and as new as can be: what was deleted meanwhile is rightly gone.
        let is_recorded =
            |now: Arc<Image>| now.locations.iter().any(|one| one.url == look.location.url);
        let counts =
            *seen == Seen::Sound || registry.read().await?.image(id)?.is_some_and(is_recorded);
        if counts {
            self.ledger.note(look, seen, registry.clock(), &self.config);
        }
        if let Some(pass) = self.ledger.pass.as_mut().filter(|_| self.is_of_pass) {
            pass.bytes += look.offset;
            match seen {
                Seen::Sound => pass.sound += 1,
                Seen::Defect(..) => pass.defective += u64::from(counts),
            }
            if self.looks.is_empty() {
                pass.cursor = look.image.row.saturating_add(1);
            }
        }
        Ok(())
    }

    /// Drops what was found of copies that are no more, and keeps the ledger if it has changed.
    async fn save(&mut self) -> Result<(), Error> {
        let view = self.app.registry.read_local();
        self.ledger
            .findings
            .retain(|finding| match view.image(finding.image) {
                Ok(image) => image.is_some_and(|image| image.is_in(&finding.store)),
                Err(_) => true,
            });
        drop(view);
        self.saved_at = Instant::now();
        if self.saved != self.ledger {
            match notes::write(&self.app.registry, &Self::key(&self.app), &self.ledger).await {
                Ok(()) => self.saved.clone_from(&self.ledger),
                // Until all nodes are updated, it lasts as long as this process.
                Err(Error::Rejected(Rejection::NodeTooOld)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn observe(&self) {
        let (metrics, ledger) = (&self.app.metrics, &self.ledger);
        let last = ledger.last_pass.clone().unwrap_or_default();
        for (gauge, value) in [
            (
                &metrics.audit_suspected,
                ledger.count(Certainty::Suspected) as u64,
            ),
            (
                &metrics.audit_defective,
                ledger.count(Certainty::Confirmed) as u64,
            ),
            (&metrics.audit_unchecked, last.unchecked),
            (
                &metrics.audit_last_pass,
                last.ended.map_or(0, |at| at.0 / 1_000_000),
            ),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }
}

impl Worker for StoreAuditor {
    const NAME: &'static str = "store-auditor";
    const ONLY_READS: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let before = self.ledger.pass.clone();
        self.watch_stores();
        if self.looks.is_empty() {
            self.pick()?;
        }
        let progress = match self.looks.pop() {
            Some(look) => {
                let bytes = self.advance(look).await?;
                Progress::Did(Work { bytes, items: 1 })
            }
            None if self.ledger.pass != before => Progress::Busy,
            None => Progress::Idle,
        };
        if progress == Progress::Idle || self.saved_at.elapsed() >= self.config.checkpoint_interval
        {
            self.save().await?;
        }
        self.observe();
        Ok(progress)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.config.checkpoint_interval).await;
    }

    /// A pass begins, after the one that is under way.
    fn hurry(&mut self) {
        self.is_hurried = true;
    }

    fn pace(&self) -> Pace {
        Pace {
            rate: Some(self.config.rate),
            items_per_second: Some(self.config.reads_per_second),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        let audited = self.audited(&self.app.registry.read_local()).ok().flatten();
        let interval = u64::try_from(self.config.interval.as_micros()).unwrap_or(u64::MAX);
        let next = audited.filter(|_| self.ledger.pass.is_none());
        self.ledger
            .report(next.map(|then| Timestamp(then.0.saturating_add(interval))))
    }
}

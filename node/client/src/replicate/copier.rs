//! Copies images to one target site. For each image it reads the target's state, plans the remaining steps, performs
//! the first one, and repeats.

use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::delta::Entry;
use tokio::sync::OnceCell;

use super::{
    Source,
    catalog::Catalog,
    endpoint::Endpoint,
    meter::Meter,
    plan::{Choices, Obstacle, Step, decide, may_go_on},
    record::Record,
    report::{Line, Outcome},
    retry::{Manner, Tries},
    send::Transfer,
};
use crate::transfer::Broken;

/// Maximum number of steps per image. No image needs this many unless something else keeps changing it.
const MOST_STEPS: usize = 12;

/// Copies images to one target site.
pub struct Copier {
    /// The site that receives the images.
    pub target: Endpoint,
    /// Counts the transferred bytes and limits their rate.
    pub meter: Meter,
    choices: Choices,
    resumable_size: u64,
    knows_chunks: OnceCell<bool>,
    catalog: Catalog,
}

/// Limits and thresholds for data transfer.
pub struct Bounds {
    /// Rate limit in bytes per second, or 0 for no limit.
    pub rate: u64,
    /// Maximum number of the target's chunks to remember.
    pub known_chunks: usize,
    /// Minimum number of bytes to send for a resumable upload to be used. The target writes resumable uploads twice.
    pub resumable_size: u64,
}

/// The progress of one image: its completed steps and its retry state.
struct Way {
    done: Vec<Step>,
    tries: Tries,
}

impl Copier {
    /// Creates a copier for `target`.
    pub fn new(target: Endpoint, choices: Choices, bounds: &Bounds) -> Self {
        Self {
            target,
            meter: Meter::new(bounds.rate),
            resumable_size: bounds.resumable_size,
            choices,
            knows_chunks: OnceCell::new(),
            catalog: Catalog::new(bounds.known_chunks),
        }
    }

    /// Marks the list of the target's chunks as stale, because the target may have gained or lost images.
    pub fn doubt_chunks(&self) {
        self.catalog.doubt();
    }

    /// Makes the target's image match `wanted`. `there` is the record last seen at the target.
    pub async fn keep(
        &self,
        source: &dyn Source,
        wanted: &Record,
        there: Option<Record>,
        manner: Manner,
    ) -> Line {
        let mut seen = Some(there);
        let mut way = Way {
            done: Vec::new(),
            tries: Tries::new(manner, format!("image {}", wanted.id)),
        };
        let obstacle = loop {
            let broken = match self
                .attempt(source, wanted, seen.take(), manner, &mut way)
                .await
            {
                Ok(obstacle) => break obstacle,
                Err(broken) => broken,
            };
            if let Err(broken) = way.tries.again(broken).await {
                return Line::new(wanted, Outcome::Failed, broken.cause());
            }
        };
        if let Some(obstacle) = obstacle {
            return Line::new(wanted, Outcome::Conflict, obstacle.to_string());
        }
        let done = way.done;
        let is_copy = done
            .iter()
            .any(|step| matches!(step, Step::Create(_) | Step::Data));
        let outcome = match done.is_empty() {
            true => Outcome::Equal,
            false => Outcome::of(is_copy, manner.is_dry_run),
        };
        let steps = Vec::from_iter(done.iter().map(Step::to_string));
        Line::new(wanted, outcome, steps.join(", "))
    }

    async fn attempt(
        &self,
        source: &dyn Source,
        wanted: &Record,
        mut seen: Option<Option<Record>>,
        manner: Manner,
        way: &mut Way,
    ) -> Result<Option<Obstacle>, Broken> {
        let Way { done, tries } = way;
        loop {
            let mut there = match seen.take() {
                Some(there) => there,
                None => self.target.show(wanted.id).await?,
            };
            if let Some(there) = there.as_mut().filter(|_| wanted.members.is_some()) {
                there.members = self.target.members(there).await?;
            }
            let begun = self.begun(wanted, there.as_ref(), manner).await?;
            if let Some(at) = begun {
                tries.reached(at);
                there = there.as_ref().map(Record::as_queued);
            }
            let steps = match decide(wanted, there.as_ref(), &self.choices) {
                Ok(steps) => steps,
                Err(passing @ Obstacle::Unsettled(_)) if !manner.is_dry_run => {
                    return Err(Broken::Cut(passing.to_string()));
                }
                Err(obstacle) => return Ok(Some(obstacle)),
            };
            if manner.is_dry_run {
                *done = steps;
                return Ok(None);
            }
            let Some(step) = steps.into_iter().next() else {
                return Ok(None);
            };
            if done.last() == Some(&step) || done.len() >= MOST_STEPS {
                return Err(Broken::Refused(format!(
                    "the target does not keep this: {step}"
                )));
            }
            let transfer = Transfer {
                source,
                target: &self.target,
                meter: &self.meter,
                image: wanted,
                manner,
            };
            self.take(&step, &transfer, there, begun).await?;
            done.push(step);
        }
    }

    /// Returns the offset of an interrupted resumable upload of this data, if there is one. A dry run does not check,
    /// because the request would abort an upload that is still running.
    async fn begun(
        &self,
        wanted: &Record,
        there: Option<&Record>,
        manner: Manner,
    ) -> Result<Option<u64>, Broken> {
        let asks = !manner.is_dry_run
            && there.is_some_and(|there| may_go_on(wanted, there, &self.choices));
        match wanted.size().filter(|_| asks) {
            Some(size) => self.target.parts_end_at(wanted.id, size).await,
            None => Ok(None),
        }
    }

    async fn take(
        &self,
        step: &Step,
        transfer: &Transfer<'_>,
        there: Option<Record>,
        begun: Option<u64>,
    ) -> Result<(), Broken> {
        let (target, wanted, id) = (&self.target, transfer.image, transfer.image.id);
        match step {
            Step::Create(attributes) => target.create(id, attributes).await,
            Step::Patch(operations) => target.patch(id, operations).await,
            Step::Data => self.send(transfer, begun).await,
            Step::Deactivate => target.act(id, "deactivate").await,
            Step::Reactivate => target.act(id, "reactivate").await,
            Step::Members => {
                let present = there.and_then(|there| there.members).unwrap_or_default();
                let members = wanted.members.clone().unwrap_or_default();
                target.set_members(id, &present, &members).await
            }
        }
    }

    async fn send(&self, transfer: &Transfer<'_>, begun: Option<u64>) -> Result<(), Broken> {
        let (target, image) = (&self.target, transfer.image);
        let knows_chunks = self
            .knows_chunks
            .get_or_try_init(|| target.knows_chunks(image.id));
        if !*knows_chunks.await? {
            return transfer.whole().await;
        }
        let manifest = transfer.source.manifest(image).await?;
        let Some(manifest) = manifest.filter(|manifest| Some(manifest.length()) == image.size())
        else {
            return self.send_to_ours(transfer, None, begun).await;
        };
        let delta = self.catalog.delta(target, image.id, &manifest).await?;
        let sent = self
            .send_to_ours(transfer, Some(&delta.entries), begun)
            .await;
        match &sent {
            Ok(()) => self.catalog.learn(image.id, &manifest),
            Err(Broken::Cut(cause)) => delta.shun_those_named_in(cause),
            Err(Broken::Refused(_)) => {}
        }
        sent
    }

    /// Sends the data to a Glimpse target. Uses a resumable upload if one has already begun, or if the data is large
    /// enough and the target accepts it.
    async fn send_to_ours(
        &self,
        transfer: &Transfer<'_>,
        entries: Option<&[Entry]>,
        mut begun: Option<u64>,
    ) -> Result<(), Broken> {
        let image = transfer.image;
        if let Some((size, hashes)) = image.size().zip(image.hashes()) {
            let missing = entries.map_or(size, |entries| {
                let sent = entries.iter().filter(|one| matches!(one, Entry::Sent(_)));
                size.min(sent.count() as u64 * u64::from(CHUNK_SIZE))
            });
            if begun.is_none() && missing >= self.resumable_size {
                begun = self.target.begin_parts(image.id, size).await?.then_some(0);
            }
            if let Some(from) = begun {
                let entries = entries.unwrap_or_default();
                return transfer.rest(entries, from, &hashes).await;
            }
        }
        match entries {
            Some(entries) => transfer.delta(entries).await,
            None => transfer.whole().await,
        }
    }
}

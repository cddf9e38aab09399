//! Brings images to one target: looks, decides, takes the first step, and looks again.

use std::time::Duration;

use tokio::sync::OnceCell;

use super::{
    Source,
    catalog::Catalog,
    endpoint::Endpoint,
    meter::Meter,
    plan::{Choices, Obstacle, Step, decide},
    record::Record,
    report::{Line, Outcome},
    send::Transfer,
};
use crate::client::transfer::{Attempts, Broken};

/// More than any image needs: past them somebody else keeps changing it.
const MOST_STEPS: usize = 12;

pub(crate) struct Copier {
    pub(crate) target: Endpoint,
    pub(crate) meter: Meter,
    choices: Choices,
    knows_chunks: OnceCell<bool>,
    catalog: Catalog,
}

/// How one image is seen to.
#[derive(Clone, Copy)]
pub(crate) struct Manner {
    /// Nothing is changed.
    pub(crate) is_dry_run: bool,
    /// What may pass is tried again for so long after it first happened.
    pub(crate) retry_for: Duration,
}

impl Copier {
    /// It moves `rate` bytes a second (0: any), and remembers so many of the target's `chunks`.
    pub(crate) fn new(target: Endpoint, choices: Choices, rate: u64, chunks: usize) -> Self {
        Self {
            target,
            meter: Meter::new(rate),
            choices,
            knows_chunks: OnceCell::new(),
            catalog: Catalog::new(chunks),
        }
    }

    /// The target may have got or lost images since it was asked which chunks it has.
    pub(crate) fn doubt_chunks(&self) {
        self.catalog.doubt();
    }

    /// Makes the target's image what `wanted` is. `there` is what the target was seen to have.
    pub(crate) async fn keep(
        &self,
        source: &dyn Source,
        wanted: &Record,
        there: Option<Record>,
        manner: Manner,
    ) -> Line {
        let (mut seen, mut done, mut attempts) = (Some(there), Vec::new(), None);
        let obstacle = loop {
            let broken = match self
                .attempt(source, wanted, seen.take(), manner, &mut done)
                .await
            {
                Ok(obstacle) => break obstacle,
                Err(broken) => broken,
            };
            let attempts = attempts.get_or_insert_with(|| Attempts::within(manner.retry_for));
            if let Err(broken) = attempts.again(broken).await {
                return Line::new(wanted, Outcome::Failed, broken.cause());
            }
        };
        if let Some(obstacle) = obstacle {
            return Line::new(wanted, Outcome::Conflict, obstacle.to_string());
        }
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
        done: &mut Vec<Step>,
    ) -> Result<Option<Obstacle>, Broken> {
        loop {
            let mut there = match seen.take() {
                Some(there) => there,
                None => self.target.show(wanted.id).await?,
            };
            if let Some(there) = there.as_mut().filter(|_| wanted.members.is_some()) {
                there.members = self.target.members(there).await?;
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
            self.take(&step, source, wanted, there, manner).await?;
            done.push(step);
        }
    }

    async fn take(
        &self,
        step: &Step,
        source: &dyn Source,
        wanted: &Record,
        there: Option<Record>,
        manner: Manner,
    ) -> Result<(), Broken> {
        let (target, id) = (&self.target, wanted.id);
        match step {
            Step::Create(attributes) => target.create(id, attributes).await,
            Step::Patch(operations) => target.patch(id, operations).await,
            Step::Data => self.send(source, wanted, manner.retry_for).await,
            Step::Deactivate => target.act(id, "deactivate").await,
            Step::Reactivate => target.act(id, "reactivate").await,
            Step::Members => {
                let present = there.and_then(|there| there.members).unwrap_or_default();
                let members = wanted.members.clone().unwrap_or_default();
                target.set_members(id, &present, &members).await
            }
        }
    }

    async fn send(
        &self,
        source: &dyn Source,
        image: &Record,
        retry_for: Duration,
    ) -> Result<(), Broken> {
        let (target, meter) = (&self.target, &self.meter);
        let transfer = Transfer {
            source,
            target,
            meter,
            image,
            retry_for,
        };
        let knows_chunks = self
            .knows_chunks
            .get_or_try_init(|| target.knows_chunks(image.id));
        let manifest = match knows_chunks.await? {
            true => source.manifest(image).await?,
            false => None,
        };
        let Some(manifest) = manifest.filter(|manifest| Some(manifest.length()) == image.size())
        else {
            return transfer.whole().await;
        };
        let delta = self.catalog.delta(target, image.id, &manifest).await?;
        let sent = transfer.delta(&delta.entries, manifest.length()).await;
        match &sent {
            Ok(()) => self.catalog.learn(image.id, &manifest),
            Err(Broken::Cut(cause)) => delta.shun_those_named_in(cause),
            Err(Broken::Refused(_)) => {}
        }
        sent
    }
}

//! The random workload for the power cut tests, and a model of the images based on the node's responses.

use std::{cell::RefCell, collections::BTreeMap};

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_model::{image::Image, status::Status};
use md5::{Digest as _, Md5};
use rand::{RngExt as _, SeedableRng, rngs::StdRng};

use super::super::harness::random_bytes;

/// The seed and length from which an image's data is generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Data {
    seed: u64,
    len: usize,
}

impl Data {
    /// Picks small data of one or a few sectors, sometimes identical to another image's.
    pub(super) fn pick_random(rng: &mut StdRng) -> Self {
        Self {
            seed: rng.random_range(0..40),
            len: *[1, 600, 4096, 9001, 20_000]
                .get(rng.random_range(0..5))
                .unwrap(),
        }
    }

    /// Returns the data for an image that was still queued when the process started.
    pub(super) fn for_retry(id: ImageId) -> Self {
        Self {
            seed: id.0[0].into(),
            len: 1 + usize::from(id.0[1]) * 40,
        }
    }

    pub(super) fn bytes(self) -> Bytes {
        random_bytes(self.seed, self.len)
    }

    pub(super) fn md5(self) -> String {
        let digest = Md5::digest(self.bytes());
        digest.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub(super) fn size(self) -> u64 {
        self.len as u64
    }
}

/// The state of an image in the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ModelState {
    /// Never created, or deleted.
    Absent,
    Queued,
    Active(Data),
}

impl ModelState {
    fn matches(self, found: Option<&Image>) -> bool {
        match (self, found) {
            (Self::Absent, found) => found.is_none(),
            (Self::Queued, Some(image)) => image.status == Status::Queued,
            (Self::Active(data), Some(image)) => {
                image.status == Status::Active
                    && image.size == Some(data.size())
                    && image.checksum == Some(data.md5())
            }
            (Self::Queued | Self::Active(_), None) => false,
        }
    }
}

/// The model: the possible states of each image, given the responses so far.
#[derive(Debug, Default)]
pub(super) struct ImageModel(RefCell<BTreeMap<ImageId, PossibleStates>>);

#[derive(Debug, Clone)]
struct PossibleStates {
    /// The state according to the last response.
    sure: ModelState,
    /// States that unanswered calls may have produced.
    maybe: Vec<ModelState>,
}

impl ImageModel {
    /// Records the start of a call that may put the image in this state.
    pub(super) fn record_possible(&self, id: ImageId, fact: ModelState) {
        let mut all = self.0.borrow_mut();
        let belief = all.entry(id).or_insert(PossibleStates {
            sure: ModelState::Absent,
            maybe: Vec::new(),
        });
        belief.maybe.push(fact);
    }

    /// Records a state that was acknowledged or observed.
    pub(super) fn record_certain(&self, id: ImageId, fact: ModelState) {
        let belief = PossibleStates {
            sure: fact,
            maybe: Vec::new(),
        };
        self.0.borrow_mut().insert(id, belief);
    }

    /// Checks the state found after a restart against the model, and adopts it as certain.
    pub(super) fn reconcile(&self, id: ImageId, found: Option<&Image>) -> ModelState {
        let belief = self.0.borrow()[&id].clone();
        let fact = std::iter::once(&belief.sure)
            .chain(&belief.maybe)
            .find(|fact| fact.matches(found));
        let fact = *fact.unwrap_or_else(|| {
            panic!("{id} should be {belief:?}; found {found:?}");
        });
        self.record_certain(id, fact);
        fact
    }

    pub(super) fn ids(&self) -> Vec<ImageId> {
        self.0.borrow().keys().copied().collect()
    }

    /// Returns the images whose state is certain and satisfies `of`.
    fn certain_images(&self, of: impl Fn(ModelState) -> bool) -> Vec<ImageId> {
        let all = self.0.borrow();
        let sure = all.iter().filter(|(_, b)| b.maybe.is_empty() && of(b.sure));
        sure.map(|(id, _)| *id).collect()
    }

    pub(super) fn queued_images(&self) -> Vec<ImageId> {
        self.certain_images(|fact| fact == ModelState::Queued)
    }

    fn existing_images(&self) -> Vec<ImageId> {
        self.certain_images(|fact| fact != ModelState::Absent)
    }
}

/// One operation on the node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Action {
    Create(ImageId),
    Upload(ImageId, Data),
    /// An upload that the format inspector rejects.
    Refused(ImageId),
    /// An upload whose client disconnects before the end.
    Cut(ImageId, Data),
    /// An upload during which the image is deleted.
    Overtaken(ImageId, Data),
    Delete(ImageId),
}

/// A number of waves of concurrent actions, generated from a seed and the responses so far.
#[derive(Default)]
pub(super) struct Script {
    seed: u64,
    waves: usize,
}

/// Maximum number of images that exist at once.
const MAX_IMAGES: usize = 10;

impl Script {
    pub(super) fn new(seed: u64, waves: usize) -> Self {
        Self { seed, waves }
    }

    /// Lazily generates the waves, which are groups of concurrent actions. Each must finish before the next is
    /// requested.
    pub(super) fn generate_action_batches<'a>(
        &self,
        known: &'a ImageModel,
    ) -> impl Iterator<Item = Vec<Action>> + 'a {
        let mut rng = StdRng::seed_from_u64(self.seed);
        (0..self.waves).map(move |_| generate_action_batch(&mut rng, known))
    }
}

/// Generates one to four actions, each on a different image.
fn generate_action_batch(rng: &mut StdRng, known: &ImageModel) -> Vec<Action> {
    let (mut queued, mut present) = (known.queued_images(), known.existing_images());
    let mut actions = Vec::new();
    for _ in 0..rng.random_range(1..=4) {
        let choice = rng.random_range(0..100);
        let of = match choice {
            0..25 => None,
            25..75 => take_random_image(rng, &mut queued),
            _ => take_random_image(rng, &mut present),
        };
        let Some(id) = of else {
            if known.existing_images().len() < MAX_IMAGES {
                actions.push(Action::Create(ImageId::from_random(rng.random())));
            }
            continue;
        };
        queued.retain(|other| *other != id);
        present.retain(|other| *other != id);
        actions.push(match choice {
            25..50 => Action::Upload(id, Data::pick_random(rng)),
            50..58 => Action::Refused(id),
            58..66 => Action::Cut(id, Data::pick_random(rng)),
            66..75 => Action::Overtaken(id, Data::pick_random(rng)),
            _ => Action::Delete(id),
        });
    }
    actions
}

fn take_random_image(rng: &mut StdRng, from: &mut Vec<ImageId>) -> Option<ImageId> {
    match from.len() {
        0 => None,
        len => Some(from.swap_remove(rng.random_range(0..len))),
    }
}

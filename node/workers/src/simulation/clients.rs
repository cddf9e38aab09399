//! Simulated clients. Some operate on a few shared images and record the responses in the history, and one sends random
//! commands of every kind.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_model::image::Attributes;
use glimpse_registry::{
    Error, Registry,
    command::Command,
    outcome::Rejection,
    testing::{SECOND, attributes, image_id, random_command},
};
use glimpse_tests::history::{Name, Operation};
use rand::{Rng as _, RngExt as _, rngs::StdRng};

use super::world::{Shared, pause};

/// Image numbers below this value belong to [`send_random_commands`].
const RANDOM_IMAGES: u128 = 60;
/// The lowest number of the images whose operations are recorded in the history that the final checks verify.
const FIRST_RECORDED_IMAGE: u128 = 1 << 32;

fn attributes_with_name(name: Name) -> Attributes {
    Attributes {
        name: Some(name.to_string()),
        ..attributes()
    }
}

fn name_of(registry: &Registry, id: ImageId) -> Option<(u64, Name)> {
    let image = registry.read_local().image(id).unwrap()?;
    Some((image.version, image.attributes.name.as_ref()?.parse().ok()?))
}

/// Interprets a response: `Some(Some(applied))` if the outcome is known, `Some(None)` if it is ambiguous, and `None` if
/// there was no response.
fn interpret_response<T>(answer: Result<T, Error>) -> Option<Option<bool>> {
    match answer {
        Ok(_) => Some(Some(true)),
        // The image is gone, so the outcome is ambiguous: an earlier attempt may have been applied unnoticed.
        Err(Error::Rejected(Rejection::ImageNotFound)) => Some(None),
        Err(Error::Rejected(_)) => Some(Some(false)),
        Err(Error::Unavailable(_) | Error::Fault(_)) => None,
    }
}

/// Runs a client that sends operations on a few images to random nodes and records them in the history.
pub(super) async fn run_recorded_client(shared: Arc<Shared>, mut rng: StdRng) {
    while shared.is_open() {
        pause(&mut rng, 30).await;
        let Some(registry) = shared.random_registry(&mut rng) else {
            continue;
        };
        let number = FIRST_RECORDED_IMAGE + 2 * shared.window() + rng.random_range(0..2);
        let id = image_id(number);
        let ask = |operation| shared.history.lock().record_request(number, operation);
        let name = rng.next_u64();
        let (call, operation) = match rng.random_range(0..12) {
            0..2 => {
                let call = ask(Operation::Create { name, done: None });
                let done =
                    interpret_response(registry.create_image(id, attributes_with_name(name)).await);
                (call, done.map(|done| Operation::Create { name, done }))
            }
            2..6 => {
                // Use this node's local state, which may be stale.
                let Some((version, seen)) = name_of(&registry, id) else {
                    continue;
                };
                let update = |done| Operation::Update { seen, name, done };
                let call = ask(update(None));
                let done = interpret_response(
                    registry
                        .update_image(id, version, attributes_with_name(name))
                        .await,
                );
                (call, done.map(update))
            }
            6 if rng.random_bool(0.2) => {
                let call = ask(Operation::Delete { done: None });
                let done = interpret_response(registry.delete_image(id, None).await);
                (
                    call,
                    done.map(|done| Operation::Delete {
                        done: done.or(Some(false)),
                    }),
                )
            }
            _ => {
                let call = ask(Operation::Read(None));
                let view = registry.read().await.ok();
                let found = view.map(|view| {
                    let image = view.image(id).unwrap();
                    image.map(|image| image.attributes.name.as_ref().unwrap().parse().unwrap())
                });
                (call, found.map(Operation::Read))
            }
        };
        if let Some(operation) = operation {
            shared.history.lock().record_response(call, operation);
        }
    }
}

/// Runs a client that sends random commands to random nodes.
pub(super) async fn send_random_commands(shared: Arc<Shared>, mut rng: StdRng) {
    while shared.is_open() {
        pause(&mut rng, 8).await;
        let Some(registry) = shared.random_registry(&mut rng) else {
            continue;
        };
        let view = registry.read_local();
        let known = |id: ImageId| {
            let image = view.image(id).unwrap()?;
            Some((image.version, image.upload.as_ref().map(|upload| upload.id)))
        };
        let pending = view.pending_deletes(0, 9).unwrap();
        let own = pending
            .iter()
            .filter(|one| one.image_id < image_id(RANDOM_IMAGES));
        let pending: Vec<u64> = own.map(|pending| pending.sequence).collect();
        let now = registry.clock().0;
        let mut command = random_command(&mut rng, RANDOM_IMAGES, now, known, &pending);
        if let Command::BeginUpload { lease_until, .. }
        | Command::ExtendUpload { lease_until, .. } = &mut command
        {
            // Keep the lease short: no client is running this upload, and the simulation waits for it to expire.
            lease_until.0 = now + rng.random_range(0..SECOND);
        }
        drop(view);
        // Ignore the result: the command may be rejected or get no response. The final checks verify its effect.
        drop(registry.propose(command).await);
    }
}

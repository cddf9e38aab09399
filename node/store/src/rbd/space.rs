//! Measures what RBD images really take, including those in the pool's trash.
//!
//! A measurement asks the OSDs about every object of an image, which takes a while for a large disk. Its result is kept,
//! because neither a snapshot nor an image in the trash changes. It goes on if its caller stops waiting, so that a later
//! call finds the result.

use std::{collections::HashMap, sync::Arc, time::Duration};

use glimpse_base::concurrency::spawn;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{
    client::{Client, Session},
    ffi::TrashedImage,
    images::ignore_missing,
    location::Location,
};
use crate::{Result, Trashed};

/// How long a listing of the trash waits for the sizes that are not known yet.
const MAX_WAIT_FOR_TRASH: Duration = Duration::from_secs(3);

/// All results are forgotten once there are this many.
const MAX_RESULTS: usize = 100_000;

/// The sizes that a store has measured.
#[derive(Default)]
pub(super) struct Measurements {
    results: Mutex<HashMap<String, u64>>,
    /// These locks limit the measurements to two of the store's threads.
    measuring_image: Arc<tokio::sync::Mutex<()>>,
    measuring_trash: Arc<tokio::sync::Mutex<()>>,
}

impl Measurements {
    fn get(&self, key: &str) -> Option<u64> {
        self.results.lock().get(key).copied()
    }

    fn insert(&self, key: String, bytes: u64) {
        let mut results = self.results.lock();
        if results.len() >= MAX_RESULTS {
            results.clear();
        }
        results.insert(key, bytes);
    }
}

pub(super) async fn measure_image(
    client: &Arc<Client>,
    session: &Arc<Session>,
    location: Location,
) -> Result<u64> {
    let turn = Arc::clone(&client.measurements.measuring_image);
    let turn = turn.lock_owned().await;

    let client = Arc::clone(client);
    let measured = session.run_blocking(move |pool| {
        let _turn = turn;
        let image = pool.open_read_only(&location.image, location.snapshot())?;
        // A name can be used again, but an ID cannot.
        let snapshot = location.snapshot().unwrap_or_default();
        let key = format!("{}@{snapshot}", image.id()?);
        if let Some(bytes) = client.measurements.get(&key) {
            return Ok(bytes);
        }

        let bytes = image.used_bytes()?;
        client.measurements.insert(key, bytes);
        Ok(bytes)
    });
    measured.await
}

pub(super) async fn list_trash(client: &Arc<Client>, name_part: &str) -> Result<Vec<Trashed>> {
    let session = client.get_or_connect().await?;
    let mut images = session.run_blocking(|pool| pool.list_trash()).await?;
    images.retain(|image| image.name.contains(name_part));

    let mut unmeasured = Vec::new();
    for image in &images {
        let key = trash_key(image);
        if client.measurements.get(&key).is_none() {
            unmeasured.push((key, image.id.clone()));
        }
    }
    if !unmeasured.is_empty() {
        let measuring = async {
            let turn = Arc::clone(&client.measurements.measuring_trash);
            let turn = turn.lock_owned().await;
            let client = Arc::clone(client);
            let task = spawn(async move {
                let _turn = turn;
                measure_trash(&client, &session, unmeasured).await;
            });
            task.await
        };
        drop(timeout(MAX_WAIT_FOR_TRASH, measuring).await);
    }

    let listed = images.into_iter().map(|image| Trashed {
        used_bytes: client.measurements.get(&trash_key(&image)),
        id: image.id,
        name: image.name,
    });
    Ok(listed.collect())
}

/// The key includes the time, because an image can be restored, changed and moved to the trash again.
fn trash_key(image: &TrashedImage) -> String {
    format!("trash/{}/{}", image.id, image.moved_at)
}

/// `images` has the key and the ID of each image.
async fn measure_trash(client: &Client, session: &Arc<Session>, images: Vec<(String, String)>) {
    for (key, id) in images {
        if session.failed.get().is_some() {
            return;
        }
        // The task that had the previous turn may have measured it.
        if client.measurements.get(&key).is_some() {
            continue;
        }

        let measured = session.run_blocking(move |pool| {
            // An image that is being removed cannot be opened any more.
            let image = ignore_missing(pool.open_trashed(&id))?;
            image.map_or(Ok(0), |image| image.used_bytes())
        });
        match measured.await {
            Ok(bytes) => client.measurements.insert(key, bytes),
            Err(error) => tracing::debug!(%error, "cannot measure an image in the RBD trash"),
        }
    }
}

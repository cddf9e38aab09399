//! Keeps waiting transfers from using up a listener's connections.
//!
//! While a request waits, its connection has a place in the listener's waiting room, and counts towards neither the
//! total nor the per-peer connection limit. A listener therefore never has more connections than its limit and its
//! places together. A project gets at most half of the places that others leave, so the next one still finds a place.

use std::{
    collections::HashMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Client, peers::PeerPermit};

/// The number of places of a listener, if the process may open enough files.
pub(super) const MAX_PLACES: usize = 8192;

/// A request that an edge's upstream has not answered after this time may be in a queue there.
const UPSTREAM_DELAY: Duration = Duration::from_secs(1);

/// The requests that wait for the upstream share the places of one project, because the edge may not know theirs.
const UPSTREAM_PROJECT: &str = "the upstream";

tokio::task_local! {
    /// The connection that the task serves.
    pub(super) static CONNECTION: Arc<Connection>;
}

/// The places of one listener.
pub(super) struct WaitingRoom {
    places: usize,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    total: usize,
    /// Projects without a place have no entry.
    by_project: HashMap<String, usize>,
}

impl WaitingRoom {
    pub(super) fn new(places: usize) -> Self {
        Self {
            places,
            taken: Mutex::default(),
        }
    }

    /// Returns the number of connections that have a place.
    pub(super) fn count(&self) -> usize {
        self.taken.lock().total
    }

    /// Counts one more place for `project`, or returns false if it has its share.
    fn enter(&self, project: &str) -> bool {
        let mut taken = self.taken.lock();
        let own = taken.by_project.get(project).copied().unwrap_or(0);
        if own >= self.places - taken.total {
            return false;
        }
        taken.total += 1;
        taken.by_project.insert(project.to_owned(), own + 1);
        true
    }

    fn leave(&self, project: &str) {
        let mut taken = self.taken.lock();
        taken.total -= 1;
        if let Some(own) = taken.by_project.get_mut(project) {
            *own -= 1;
            if *own == 0 {
                taken.by_project.remove(project);
            }
        }
    }
}

/// An open connection, with what it needs to enter the waiting room.
pub(super) struct Connection {
    room: Arc<WaitingRoom>,
    client: Client,
    permit: PeerPermit,
    has_place: AtomicBool,
}

impl Connection {
    pub(super) fn new(room: Arc<WaitingRoom>, client: Client, permit: PeerPermit) -> Self {
        Self {
            room,
            client,
            permit,
            has_place: AtomicBool::new(false),
        }
    }
}

/// The waiting room has no place for another request of the project.
pub(crate) struct NoPlace;

/// A connection's place in the waiting room, given up when dropped.
pub(crate) struct Place {
    connection: Arc<Connection>,
    project: String,
}

impl Place {
    /// Moves the current task's connection to the waiting room. Returns `None` if it is there already, or if the task
    /// serves no connection.
    pub(crate) fn take(project: &str) -> Result<Option<Self>, NoPlace> {
        let Ok(connection) = CONNECTION.try_with(Arc::clone) else {
            return Ok(None);
        };
        if connection.has_place.load(Ordering::Relaxed) {
            return Ok(None);
        }

        // This comes before a refusal, so that refused clients cannot fill the listener with idle connections either.
        connection.client.set_has_queued();
        if !connection.room.enter(project) {
            return Err(NoPlace);
        }
        connection.has_place.store(true, Ordering::Relaxed);
        connection.permit.stop_counting();
        let project = project.to_owned();
        Ok(Some(Self {
            connection,
            project,
        }))
    }

    /// Returns the client of the waiting connection.
    pub(crate) fn client(&self) -> &Client {
        &self.connection.client
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let connection = &self.connection;
        connection.permit.count_again();
        connection.has_place.store(false, Ordering::Relaxed);
        connection.room.leave(&self.project);
    }
}

/// Moves the current task's connection to the waiting room once the upstream is late. An edge polls this beside its
/// request to the upstream, and drops it when that has a response.
pub async fn wait_for_upstream() -> ! {
    // The request is not refused for want of a place, because it may be an upload that is running.
    let _place = loop {
        sleep(UPSTREAM_DELAY).await;
        if let Ok(place) = Place::take(UPSTREAM_PROJECT) {
            break place;
        }
    };
    pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_gets_half_of_the_places_that_others_leave() {
        let room = WaitingRoom::new(8);
        let shares = [("a", 4), ("b", 2), ("c", 1), ("d", 1), ("e", 0)];
        for (project, share) in shares {
            let mut entered = 0;
            for _ in 0..8 {
                if room.enter(project) {
                    entered += 1;
                }
            }
            assert_eq!(entered, share);
        }
        assert_eq!(room.count(), 8);

        for (project, share) in shares {
            (0..share).for_each(|_| room.leave(project));
        }
        assert_eq!(room.count(), 0);
        assert!(room.taken.lock().by_project.is_empty());
    }
}

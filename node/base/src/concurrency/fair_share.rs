//! Mechanisms that keep one project from taking a resource that all projects share.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// A semaphore for each project. It exists while one of its permits is held or awaited.
pub struct ProjectSemaphores {
    permits: usize,
    semaphores: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl ProjectSemaphores {
    /// Gives each project `permits` permits.
    pub fn new(permits: usize) -> Self {
        Self {
            permits: permits.min(Semaphore::MAX_PERMITS),
            semaphores: Mutex::default(),
        }
    }

    /// Returns the semaphore of a project. Callers without a project share one.
    pub fn for_project(&self, project: Option<&str>) -> Arc<Semaphore> {
        let project = project.unwrap_or_default();
        let mut semaphores = self.semaphores.lock();
        let known = semaphores.get(project).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(self.permits));
            semaphores.insert(project.to_owned(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

/// Queues of waiters, one per key, that are served in turn.
#[derive(Debug)]
pub struct RoundRobin<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for RoundRobin<K, V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: PartialEq, V: Default> RoundRobin<K, V> {
    /// Returns true if no key has a queue.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the queues.
    pub fn queues(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, queue)| queue)
    }

    /// Returns the queue for a key, creating it if necessary.
    pub fn queue_for(&mut self, key: K) -> &mut V {
        let at = self.0.iter().position(|(other, _)| *other == key);
        let at = at.unwrap_or_else(|| {
            self.0.push_back((key, V::default()));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }

    /// Serves the next queue. `take` returns one item from it, and whether the queue has more.
    pub fn serve_next<T>(&mut self, take: impl FnOnce(&mut V) -> (Option<T>, bool)) -> Option<T> {
        let (key, mut queue) = self.0.pop_front()?;
        let (taken, has_more) = take(&mut queue);
        if has_more {
            self.0.push_back((key, queue));
        }
        taken
    }
}

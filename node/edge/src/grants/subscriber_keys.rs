//! The subscriber keys from a Glimpse upstream, which show that this edge's event stream is not anonymous.
//!
//! Each key stands for one project's stream slots. The edge presents the keys of several projects, so that a project
//! that has used up its slots cannot keep the edge from subscribing.

use glimpse_protocol::tickets::MAX_SUBSCRIBER_KEYS;
use http::HeaderValue;
use parking_lot::Mutex;

/// The latest key of each of the most recently authorized projects, newest first.
#[derive(Default)]
pub(crate) struct SubscriberKeys(Mutex<Vec<HeaderValue>>);

impl SubscriberKeys {
    pub(crate) fn insert(&self, key: HeaderValue) {
        let mut keys = self.0.lock();
        keys.retain(|other| subscriber_key_project(other) != subscriber_key_project(&key));
        keys.insert(0, key);
        keys.truncate(MAX_SUBSCRIBER_KEYS);
    }

    pub(crate) fn all(&self) -> Vec<HeaderValue> {
        self.0.lock().clone()
    }

    pub(crate) fn for_project(&self, project: &[u8]) -> Option<HeaderValue> {
        let keys = self.0.lock();
        keys.iter()
            .find(|key| subscriber_key_project(key) == Some(project))
            .cloned()
    }
}

fn subscriber_key_project(key: &HeaderValue) -> Option<&[u8]> {
    key.as_bytes().splitn(2, |byte| *byte == b'.').nth(1)
}

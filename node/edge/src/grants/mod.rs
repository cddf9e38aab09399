//! Remembers the upstream's authorizations and denials. `authorization` fills this cache, and `data` invalidates its
//! entries when the upstream's responses contradict them.

mod subscriber_keys;
mod table;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_protocol::tickets::SUBSCRIBER;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::table::{Grant, GrantTable};
use self::{subscriber_keys::SubscriberKeys, table::SavedGrants};
use crate::{caller::Caller, headers::copy_sensitive_header_value};

/// Maximum length in bytes of a subscriber key, which consists of a signature and a project.
const MAX_SUBSCRIBER_KEY_BYTES: usize = 384;

/// An invalidation token, which identifies an image's state at the time of an authorization.
pub(crate) type Ticket = Arc<str>;

/// The roles of a client's token and of its service token.
pub(crate) type Roles = Arc<BTreeSet<String>>;

/// The cache of authorizations.
pub struct AuthorizationCache {
    /// Salt for the hashes that identify clients.
    pub(crate) salt: [u8; 32],
    pub table: Mutex<GrantTable>,
    pub(crate) subscriber_keys: SubscriberKeys,
    /// Notified when the set of invalidation tokens changes.
    pub(crate) tickets_changed: Notify,
    /// Notified when an authorization is revoked. The cache is then saved at once, so that a restart cannot restore it.
    pub(crate) revoked: Notify,
}

impl AuthorizationCache {
    /// Creates the cache, restoring the authorizations that the previous process saved, if any.
    pub(crate) fn new(config: &glimpse_config::Config, saved: Option<SavedGrants>) -> Self {
        let mut table = GrantTable::new(config.edge.max_authorizations);
        let salt = saved.map_or_else(rand::random, |saved| table.restore(saved));
        Self {
            salt,
            table: Mutex::new(table),
            subscriber_keys: SubscriberKeys::default(),
            tickets_changed: Notify::new(),
            revoked: Notify::new(),
        }
    }

    /// Keeps the subscriber key in a response of the upstream, if it has one.
    pub fn keep_subscriber_key(&self, headers: &HeaderMap) {
        if let Some(key) = headers.get(SUBSCRIBER)
            && let Some(key) = copy_sensitive_header_value(key, MAX_SUBSCRIBER_KEY_BYTES)
        {
            self.subscriber_keys.insert(key);
        }
    }

    /// Returns the number of cached authorizations.
    pub(crate) fn count(&self) -> usize {
        self.table.lock().count()
    }

    /// Drops the authorizations that are older than `grace`, then returns the state to persist, or `None` if it has not
    /// changed.
    pub(crate) fn take_unsaved_state(&self, grace: Duration) -> Option<SavedGrants> {
        self.table.lock().take_unsaved_grants(self.salt, grace)
    }

    pub(crate) fn mark_unsaved(&self) {
        self.table.lock().unsaved = true;
    }

    /// Invalidates all authorizations for an image that has changed. Each client must be checked with the upstream
    /// again.
    pub fn invalidate_image(&self, id: ImageId) {
        self.table.lock().invalidate_image(id);
        self.revoked.notify_one();
    }

    /// Forces the image's record to be refetched with the next authorization. Call this when data does not match the
    /// record, because the record may be what was wrong.
    pub(crate) fn force_image_record_refetch(&self, id: ImageId) {
        self.table.lock().force_image_record_refetch(id);
    }

    /// Invalidates one client's authorization after the upstream has refused a chunk request with that client's token.
    pub(crate) fn invalidate_caller(&self, id: ImageId, caller: &Caller) {
        self.table.lock().invalidate_caller(id, &caller.key);
        self.revoked.notify_one();
    }

    /// Forgets that a client was denied an image. Call it when the upstream has since served the image to that client.
    pub(crate) fn clear_denial(&self, id: ImageId, caller: &Caller) {
        let mut table = self.table.lock();
        let denial = table.denial(id, &caller.key);
        if denial.is_some_and(|(failure, _)| failure.is_denial()) {
            table.clear_denial(id, &caller.key);
        }
    }

    /// Returns this client's cached authorization if it is valid and younger than `grace`. If `others` is true and the
    /// client has neither an authorization nor a cached denial, uses the latest authorization of any client instead.
    pub(crate) fn cached_grant(
        &self,
        id: ImageId,
        caller: &Caller,
        grace: Duration,
        others: bool,
    ) -> Option<Grant> {
        let table = self.table.lock();
        let own = table.grant(id, &caller.key);
        let grant = match own {
            None if others && table.denial(id, &caller.key).is_none() => {
                table.latest_image_grant(id)
            }
            own => own,
        };
        grant.filter(|grant| grant.is_valid(grace)).cloned()
    }
}

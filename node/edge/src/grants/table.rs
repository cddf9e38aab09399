//! A size-limited table of the upstream's authorizations and denials, by image and client.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use glimpse_base::{ImageId, Timestamp};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Roles, Ticket};
use crate::{
    caller::{Caller, CallerKey, Project},
    clock,
    error::EdgeError,
};

/// Number of counters that track changes to images. Each image id is hashed to one of them.
const CHANGE_COUNTERS: usize = 1024;

/// Starts the key of an authorization that belongs to no client; see [`GrantTable::confirm_unchanged`].
const CONFIRMED_PREFIX: [u8; 16] = [0; 16];

/// A cached authorization.
#[derive(Clone)]
pub(crate) struct Grant {
    /// When the edge asked the upstream for this authorization. Its age is counted from this time.
    pub(crate) requested_at: Instant,
    /// The `DataTag` of the image data that the authorization applies to.
    pub(crate) tag: [u8; 32],
    /// A hash of the download's `ETag` and similar headers. While it stays the same, renewals do not refetch `record`.
    pub(crate) fingerprint: [u8; 32],
    /// The image record as this client saw it.
    pub(crate) record: Bytes,
    /// The client's project, if it is known.
    pub(crate) project: Option<Project>,
    /// The client's roles, if the site's Keystone has named them.
    pub(crate) roles: Option<Roles>,
    /// Whether the upstream hides properties from some clients, if it has told the edge.
    pub(crate) hides_properties: Option<bool>,
    /// True if a Glimpse upstream has said that the client is an admin. It is not saved.
    pub(crate) is_admin: bool,
    /// The client's credentials, for revalidation. `None` after a restart.
    pub(crate) caller: Option<Arc<Caller>>,
    /// True if the token is that of `[edge.nova]`, which no client has.
    pub(crate) is_host_token: bool,
    /// True if the authorization has been invalidated, for example because the image has changed.
    pub(crate) invalidated: bool,
    pub(crate) renewing: bool,
}

impl Grant {
    /// Creates an authorization as it is after a restart, without credentials or a fingerprint.
    fn restored(requested_at: Instant, tag: [u8; 32], record: Bytes) -> Self {
        Self {
            requested_at,
            tag,
            fingerprint: [0; 32],
            record,
            project: None,
            roles: None,
            hides_properties: None,
            is_admin: false,
            caller: None,
            is_host_token: false,
            invalidated: false,
            renewing: false,
        }
    }

    pub(crate) fn is_valid(&self, within: Duration) -> bool {
        !self.invalidated && self.requested_at.elapsed() < within
    }
}

#[derive(Default)]
struct ImageGrants {
    /// The invalidation token that all valid authorizations of the image share.
    ticket: Option<Ticket>,
    grants: HashMap<CallerKey, Grant>,
}

pub struct GrantTable {
    images: HashMap<ImageId, ImageGrants>,
    count: usize,
    capacity: usize,
    /// Cached denials. They are stored separately so that requests with invented tokens cannot evict authorizations.
    denials: HashMap<(ImageId, CallerKey), (EdgeError, Instant)>,
    /// Counts image changes, with many images sharing each counter. If an image's counter rises while the upstream is
    /// being asked for an authorization, the answer may be outdated and is not cached.
    changes: [u64; CHANGE_COUNTERS],
    hasher: RandomState,
    pub(super) unsaved: bool,
}

/// The persisted form of the table. It contains no credentials and no invalidated authorizations.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedGrants {
    salt: [u8; 32],
    at: Timestamp,
    records: Vec<String>,
    tickets: Vec<(ImageId, Ticket)>,
    grants: Vec<SavedGrant>,
}

#[derive(Serialize, Deserialize)]
struct SavedGrant {
    image: ImageId,
    caller: CallerKey,
    age: Duration,
    tag: [u8; 32],
    record: usize,
    #[serde(default)]
    project: Option<Project>,
    #[serde(default)]
    roles: Option<Roles>,
    #[serde(default)]
    hides_properties: Option<bool>,
    #[serde(default)]
    is_host_token: bool,
}

impl GrantTable {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            images: HashMap::new(),
            count: 0,
            capacity,
            denials: HashMap::new(),
            changes: [0; CHANGE_COUNTERS],
            hasher: RandomState::new(),
            unsaved: true,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn image_change_count(&self, id: ImageId) -> u64 {
        self.changes[self.change_counter_index(id)]
    }

    fn change_counter_index(&self, id: ImageId) -> usize {
        self.hasher.hash_one(id) as usize % CHANGE_COUNTERS
    }

    pub(crate) fn grant(&self, id: ImageId, caller: &CallerKey) -> Option<&Grant> {
        self.images.get(&id)?.grants.get(caller)
    }

    pub(crate) fn grant_mut(&mut self, id: ImageId, caller: &CallerKey) -> Option<&mut Grant> {
        self.images.get_mut(&id)?.grants.get_mut(caller)
    }

    pub(crate) fn set_roles(&mut self, id: ImageId, caller: &CallerKey, roles: Roles) {
        if let Some(grant) = self.grant_mut(id, caller) {
            grant.roles = Some(roles);
            self.unsaved = true;
        }
    }

    fn image_grants(&self, id: ImageId) -> impl Iterator<Item = (&CallerKey, &Grant)> {
        let entry = self.images.get(&id);
        entry.into_iter().flat_map(|entry| &entry.grants)
    }

    /// Returns the image's authorizations that a client could use, whether or not they are still valid.
    pub(crate) fn client_grants(&self, id: ImageId) -> impl Iterator<Item = &Grant> {
        self.image_grants(id)
            .filter(|(key, grant)| !key.starts_with(&CONFIRMED_PREFIX) && !grant.is_host_token)
            .map(|(_, grant)| grant)
    }

    pub(crate) fn latest_image_grant(&self, id: ImageId) -> Option<&Grant> {
        let grants = self.images.get(&id)?.grants.values();
        grants.max_by_key(|grant| grant.requested_at)
    }

    /// Returns the image's newest valid authorization for each set of roles, newest first.
    pub(crate) fn newest_grant_per_role_set(&self, id: ImageId, grace: Duration) -> Vec<Grant> {
        let all = self.image_grants(id).map(|(_, grant)| grant);
        let mut grants: Vec<&Grant> = all.filter(|grant| grant.is_valid(grace)).collect();
        grants.sort_by_key(|grant| Reverse(grant.requested_at));
        let mut seen = HashSet::new();
        grants.retain(|grant| seen.insert(grant.roles.clone()));
        grants.into_iter().cloned().collect()
    }

    /// Records, at most once per `interval`, that the image still has the state of `ticket`. That says nothing about
    /// the clients' tokens, so their authorizations keep their age. The records are instead kept under keys that no
    /// client has, where they serve only the clients that an offline edge verifies itself.
    pub(crate) fn confirm_unchanged(&mut self, id: ImageId, ticket: &Ticket, interval: Duration) {
        if self.invalidation_token(id).as_ref() != Some(ticket) {
            return;
        }
        for grant in self.newest_grant_per_role_set(id, Duration::MAX) {
            let mut key: CallerKey = blake3::hash(format!("{:?}", grant.roles).as_bytes()).into();
            key[..CONFIRMED_PREFIX.len()].copy_from_slice(&CONFIRMED_PREFIX);
            if self
                .grant(id, &key)
                .is_none_or(|known| !known.is_valid(interval))
            {
                let confirmed = Grant {
                    requested_at: Instant::now(),
                    caller: None,
                    ..grant
                };
                self.put(id, key, confirmed, Some(Arc::clone(ticket)));
            }
        }
    }

    /// Returns true if the upstream's change events have confirmed the image's state within this time.
    pub fn is_image_recently_confirmed(&self, id: ImageId, within: Duration) -> bool {
        let mut grants = self.image_grants(id);
        grants.any(|(key, grant)| key.starts_with(&CONFIRMED_PREFIX) && grant.is_valid(within))
    }

    /// Returns when a client was last authorized for the image.
    fn last_authorization_time(&self, id: ImageId) -> Option<Instant> {
        let grants = self.image_grants(id);
        let of_clients = grants.filter(|(key, _)| !key.starts_with(&CONFIRMED_PREFIX));
        of_clients.map(|(_, grant)| grant.requested_at).max()
    }

    pub(crate) fn denial(&self, id: ImageId, caller: &CallerKey) -> Option<(EdgeError, Instant)> {
        self.denials.get(&(id, *caller)).cloned()
    }

    pub(crate) fn invalidation_token(&self, id: ImageId) -> Option<Ticket> {
        self.images.get(&id)?.ticket.clone()
    }

    /// Returns the invalidation tokens of up to `limit` images, most recently authorized first.
    pub(crate) fn newest_invalidation_tokens(&self, limit: usize) -> Vec<(ImageId, Ticket)> {
        let images = self.images.iter();
        let tickets = images.filter_map(|(id, entry)| Some((*id, entry.ticket.clone()?)));
        let mut all: Vec<_> = tickets.collect();
        all.sort_by_cached_key(|(id, _)| Reverse(self.last_authorization_time(*id)));
        all.truncate(limit);
        all
    }

    /// Caches an authorization. Returns true if the image's invalidation token changed.
    pub(crate) fn put(
        &mut self,
        id: ImageId,
        caller: CallerKey,
        mut grant: Grant,
        ticket: Option<Ticket>,
    ) -> bool {
        if self.count >= self.capacity {
            self.evict();
        }
        self.clear_denial(id, &caller);
        let entry = self.images.entry(id).or_default();
        let is_new = entry.ticket != ticket;
        for other in entry.grants.values_mut() {
            let predates_protections =
                grant.hides_properties == Some(true) && other.hides_properties == Some(false);
            other.invalidated |= is_new || other.tag != grant.tag || predates_protections;
            // Save memory by sharing one buffer among clients that got identical image records.
            if other.record == grant.record {
                grant.record = other.record.clone();
            }
        }
        entry.ticket = ticket;
        self.count += usize::from(entry.grants.insert(caller, grant).is_none());
        self.unsaved = true;
        is_new
    }

    /// Evicts an eighth of the authorizations: the oldest ones of the projects that have the most. A project with many
    /// tokens therefore evicts only its own. Clients whose project is unknown count as one project.
    fn evict(&mut self) {
        let mut all = Vec::with_capacity(self.count);
        for (id, entry) in &self.images {
            for (caller, grant) in &entry.grants {
                all.push(((*id, *caller), grant));
            }
        }
        all.sort_unstable_by_key(|(_, grant)| Reverse(grant.requested_at));
        // Rank each authorization within its project, starting with 1 for the newest.
        let mut counts = HashMap::new();
        let mut ranked = Vec::with_capacity(all.len());
        for (key, grant) in all {
            let rank = counts.entry(grant.project.clone()).or_insert(0_usize);
            *rank += 1;
            ranked.push((*rank, key));
        }
        // The sort is stable, so the older of two authorizations with the same rank is evicted first.
        ranked.sort_by_key(|(rank, _)| *rank);
        let last = ranked.iter().rev().take(ranked.len() / 8 + 1);
        let evicted: HashSet<_> = last.map(|(_, key)| *key).collect();
        self.retain(|id, caller, _| !evicted.contains(&(id, *caller)));
    }

    fn retain(&mut self, keeps: impl Fn(ImageId, &CallerKey, &Grant) -> bool) {
        self.images.retain(|id, entry| {
            entry
                .grants
                .retain(|caller, grant| keeps(*id, caller, grant));
            !entry.grants.is_empty()
        });
        let left = self.images.values().map(|entry| entry.grants.len()).sum();
        self.unsaved |= std::mem::replace(&mut self.count, left) != left;
    }

    /// Caches the upstream's denial, and returns true if the client had an authorization for the image, which it loses.
    /// In that case a 401 (invalid token) also drops the client's authorizations for other images. Any other denial
    /// suggests that the image has changed, and invalidates other clients' authorizations for it.
    pub(crate) fn record_denial(
        &mut self,
        id: ImageId,
        caller: CallerKey,
        failure: EdgeError,
    ) -> bool {
        let is_token_invalid = failure == EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED);
        if self.denials.len() >= self.capacity {
            self.denials.retain(|_, _| rand::random());
        }
        self.denials.insert((id, caller), (failure, Instant::now()));
        let entry = self.images.get_mut(&id);
        let Some(revoked) = entry.and_then(|entry| entry.grants.remove(&caller)) else {
            return false;
        };
        self.count -= 1;
        self.unsaved = true;
        if is_token_invalid {
            self.retain(|_, key, _| *key != caller);
        } else if !revoked.invalidated {
            self.invalidate_image(id);
        }
        true
    }

    pub(super) fn clear_denial(&mut self, id: ImageId, caller: &CallerKey) {
        self.denials.remove(&(id, *caller));
    }

    pub(super) fn invalidate_image(&mut self, id: ImageId) {
        self.changes[self.change_counter_index(id)] += 1;
        if let Some(entry) = self.images.get_mut(&id) {
            entry.ticket = None;
            for grant in entry.grants.values_mut() {
                grant.invalidated = true;
            }
            self.unsaved = true;
        }
    }

    pub(super) fn force_image_record_refetch(&mut self, id: ImageId) {
        if let Some(entry) = self.images.get_mut(&id) {
            for grant in entry.grants.values_mut() {
                grant.fingerprint = [0; 32];
            }
        }
    }

    pub(crate) fn invalidate_caller(&mut self, id: ImageId, caller: &CallerKey) {
        if let Some(grant) = self.grant_mut(id, caller) {
            grant.invalidated = true;
            self.unsaved = true;
        }
    }

    /// Returns the images and clients whose authorizations need revalidation, most recent first.
    pub(crate) fn due_for_revalidation(
        &self,
        recovered_at: Option<Instant>,
        grace: Duration,
    ) -> Vec<(ImageId, Arc<Caller>)> {
        let mut due = Vec::new();
        for (id, entry) in &self.images {
            for grant in entry.grants.values() {
                if (grant.invalidated || Some(grant.requested_at) < recovered_at)
                    && grant.requested_at.elapsed() < grace
                    && let Some(caller) = &grant.caller
                {
                    due.push((grant.requested_at, (*id, Arc::clone(caller))));
                }
            }
        }
        due.sort_by_key(|(requested_at, _)| Reverse(*requested_at));
        due.into_iter().map(|(_, entry)| entry).collect()
    }

    pub(super) fn take_unsaved_grants(
        &mut self,
        salt: [u8; 32],
        grace: Duration,
    ) -> Option<SavedGrants> {
        self.retain(|_, _, grant| grant.requested_at.elapsed() < grace);
        if !std::mem::take(&mut self.unsaved) {
            return None;
        }
        let mut records = Vec::new();
        let mut grants = Vec::new();
        let mut indexes = HashMap::new();
        for (image, entry) in &self.images {
            for (caller, grant) in entry.grants.iter().filter(|(_, grant)| !grant.invalidated) {
                let record = *indexes.entry(grant.record.as_ptr()).or_insert_with(|| {
                    records.push(String::from_utf8_lossy(&grant.record).into_owned());
                    records.len() - 1
                });
                grants.push(SavedGrant {
                    image: *image,
                    caller: *caller,
                    age: grant.requested_at.elapsed(),
                    tag: grant.tag,
                    record,
                    project: grant.project.clone(),
                    roles: grant.roles.clone(),
                    hides_properties: grant.hides_properties,
                    is_host_token: grant.is_host_token,
                });
            }
        }
        Some(SavedGrants {
            salt,
            at: clock::now(),
            records,
            tickets: self.newest_invalidation_tokens(usize::MAX),
            grants,
        })
    }

    /// Restores saved authorizations, aged by the time since they were saved, and returns the saved salt. If the clock
    /// has gone backwards, their age is unknown and none are restored.
    pub(super) fn restore(&mut self, saved: SavedGrants) -> [u8; 32] {
        let Some(since) = clock::now().0.checked_sub(saved.at.0) else {
            tracing::warn!(
                "the clock has gone backwards; all cached authorizations must be rechecked"
            );
            return saved.salt;
        };
        let records: Vec<Bytes> = saved.records.into_iter().map(Bytes::from).collect();
        let tickets: HashMap<_, _> = saved.tickets.into_iter().collect();
        for stored in saved.grants {
            let age = stored.age + Duration::from_micros(since);
            if let Some(requested_at) = Instant::now().checked_sub(age)
                && let Some(record) = records.get(stored.record)
            {
                let grant = Grant {
                    project: stored.project,
                    roles: stored.roles,
                    hides_properties: stored.hides_properties,
                    is_host_token: stored.is_host_token,
                    ..Grant::restored(requested_at, stored.tag, record.clone())
                };
                let ticket = tickets.get(&stored.image).cloned();
                self.put(stored.image, stored.caller, grant, ticket);
            }
        }
        saved.salt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const IMAGE: ImageId = ImageId([1; 16]);

    fn grant() -> Grant {
        Grant::restored(Instant::now(), [0; 32], Bytes::from_static(b"{}"))
    }

    #[test]
    fn saved_authorization_ages_by_wall_clock() {
        let holds_after = |seconds: i64| {
            let mut table = GrantTable::new(10);
            table.put(IMAGE, [2; 32], grant(), None);
            let mut saved = table.take_unsaved_grants([0; 32], HOUR).unwrap();
            saved.at.0 = saved.at.0.saturating_add_signed(-seconds * 1_000_000);
            let mut table = GrantTable::new(10);
            table.restore(saved);
            table
                .grant(IMAGE, &[2; 32])
                .is_some_and(|grant| grant.is_valid(HOUR))
        };
        assert_eq!(
            [0, 3000, 3700, -60].map(holds_after),
            [true, true, false, false]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_evicts_oldest_authorizations() {
        let mut table = GrantTable::new(16);
        for caller in 0..=200 {
            tokio::time::advance(Duration::from_secs(1)).await;
            if caller < 40 {
                table.put(IMAGE, [caller; 32], grant(), None)
            } else {
                table.record_denial(
                    IMAGE,
                    [caller; 32],
                    EdgeError::UpstreamStatus(StatusCode::NOT_FOUND),
                )
            };
            assert!(table.count() <= 16);
        }
        assert!(table.denials.len() < 40);
        assert!(table.grant(IMAGE, &[0; 32]).is_none());
        assert!(table.grant(IMAGE, &[39; 32]).unwrap().is_valid(HOUR));
    }
}

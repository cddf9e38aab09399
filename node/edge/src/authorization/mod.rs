//! Caches which clients may download which images. The upstream makes these decisions, and the edge remembers them for
//! a limited time.
//!
//! The guarantees are in `docs/edge.md`, under "Authorization" and "Offline operation".

mod events;
mod offline_auth;
mod table;
mod upstream_check;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_host::single_flight::SingleFlight;
use glimpse_registry::image::ImageId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::table::GrantTable;
use crate::{Edge, EdgeError, caller::Caller, data::Image, upstream};

pub(crate) use self::{
    events::listen,
    offline_auth::OfflineAuthorizer,
    table::{Grant, SavedGrants},
};

/// Maximum number of authorizations that are revalidated concurrently in the background.
const MAX_CONCURRENT_REVALIDATIONS: usize = 4;

/// A client's authorization to download an image.
#[derive(Clone)]
pub(crate) struct Authorization {
    pub(crate) image: Arc<Image>,
    /// Time since the upstream granted the authorization.
    pub(crate) age: Duration,
    /// If the authorization has just come from an upstream edge that is offline, the number of seconds for which that
    /// edge has been offline.
    pub(crate) offline_seconds: Option<u64>,
    /// The invalidation token that a Glimpse upstream sent with the authorization.
    pub(crate) ticket: Option<Ticket>,
}

/// An invalidation token, which identifies an image's state at the time of an authorization (see `events`).
type Ticket = Arc<str>;

/// The cache of authorizations, and the authorization requests that are in progress.
pub(crate) struct AuthorizationCache {
    /// Salt for the hashes that identify clients.
    pub(crate) salt: [u8; 32],
    table: Mutex<GrantTable>,
    /// Single-flight authorization requests, with separate limits for new clients and known clients, because anyone can
    /// invent tokens.
    flights: [SingleFlight<Result<Authorization, EdgeError>>; 2],
    /// Notified when the set of invalidation tokens changes.
    tickets_changed: Notify,
    /// Notified when an authorization is revoked, so that this is saved and a restart cannot bring it back.
    pub(crate) revoked: Notify,
}

impl AuthorizationCache {
    /// Creates the cache, restoring the authorizations that the previous process saved, if any.
    pub(crate) fn new(config: &glimpse_config::Config, saved: Option<SavedGrants>) -> Self {
        let mut table = GrantTable::new(config.edge.max_rights);
        let salt = saved.map_or_else(rand::random, |saved| table.restore(saved));
        Self {
            salt,
            table: Mutex::new(table),
            flights: [(); 2].map(|()| SingleFlight::new(config.limits.concurrent_downloads)),
            tickets_changed: Notify::new(),
            revoked: Notify::new(),
        }
    }

    /// Returns the number of cached authorizations.
    pub(crate) fn count(&self) -> usize {
        self.table.lock().count()
    }

    /// Drops the authorizations that are older than `grace`, then returns the state to persist, or `None` if it has not
    /// changed.
    pub(crate) fn to_save(&self, grace: Duration) -> Option<SavedGrants> {
        self.table.lock().save(self.salt, grace)
    }

    /// Invalidates all authorizations for an image that has changed. Each client must be checked with the upstream
    /// again.
    pub(crate) fn invalidate_image(&self, id: ImageId) {
        self.table.lock().invalidate_image(id);
        self.revoked.notify_one();
    }

    /// Forces the image's record to be refetched with the next authorization. Call this when data does not match the
    /// record, because the record may be what was wrong.
    pub(crate) fn invalidate_record(&self, id: ImageId) {
        self.table.lock().invalidate_record(id);
    }

    /// Invalidates one client's authorization after the upstream has denied it a chunk.
    pub(crate) fn invalidate_caller(&self, id: ImageId, caller: &Caller) {
        self.table.lock().invalidate_caller(id, &caller.key);
        self.revoked.notify_one();
    }

    /// Clears a cached denial after the upstream has served the client after all.
    pub(crate) fn clear_denial(&self, id: ImageId, caller: &Caller) {
        let mut table = self.table.lock();
        if table
            .denial(id, &caller.key)
            .is_some_and(|(failure, _)| failure.is_denial())
        {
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
            None if others && table.denial(id, &caller.key).is_none() => table.latest(id),
            own => own,
        };
        grant.filter(|grant| grant.is_valid(grace)).cloned()
    }
}

impl Edge {
    /// Checks whether a client may download an image. While the cached result is fresh, this is only a table lookup.
    pub(crate) async fn authorize(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Result<Authorization, EdgeError> {
        let asked = match self.cached_authorization(caller, id) {
            Some(known) => return known,
            None if self.upstream.is_offline() => Err(EdgeError::Offline),
            None if caller.is_oversized => {
                Err(EdgeError::Uncacheable("the credentials are too long"))
            }
            None => Box::pin(self.authorize_upstream(caller, id)).await,
        };
        match asked {
            Err(EdgeError::Offline) => Box::pin(self.authorize_offline(caller, id))
                .await
                .map(|(right, _)| right),
            asked => asked,
        }
    }

    /// Authorizes a client while the edge is offline. Returns the authorization and the record as that client may see
    /// it.
    pub(crate) async fn authorize_offline(
        &self,
        caller: &Caller,
        id: ImageId,
    ) -> Result<(Authorization, Bytes), EdgeError> {
        // Read the invalidation token before the authorization, so that the token is never the newer of the two.
        let (ticket, grace) = (self.authorizations.table.lock().ticket(id), self.grace());
        let mut grant = self.authorizations.cached_grant(id, caller, grace, false);
        if let (None, Some(doorman)) = (&grant, &self.offline_authorizer)
            // Authenticate first, so that the response time does not reveal what is cached.
            && let Some(who) = doorman.authenticate(caller, id).await
            && let Some(anothers) = self.authorizations.cached_grant(id, caller, grace, true)
        {
            let record = doorman.authorize(&who, id, &anothers.record);
            grant = record.map(|record| Grant { record, ..anothers });
        }
        let grant = grant.ok_or(EdgeError::Offline)?;
        let image = self.images.get(id, &grant.tag).ok_or(EdgeError::Offline)?;
        let age = grant.requested_at.elapsed();
        Ok((
            Authorization {
                image,
                age,
                offline_seconds: None,
                ticket,
            },
            grant.record,
        ))
    }

    /// Returns the maximum lifetime of a cached authorization.
    pub(crate) fn grace(&self) -> Duration {
        self.config
            .edge
            .offline_grace
            .max(self.config.edge.right_ttl)
    }

    /// Returns the cached authorization or denial, or `None` if there is no valid one.
    fn cached_authorization(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Option<Result<Authorization, EdgeError>> {
        let (ttl, reach) = (self.config.edge.right_ttl, self.upstream.reachability());
        let mut table = self.authorizations.table.lock();
        let Some(grant) = table.grant_mut(id, &caller.key) else {
            let (failure, at) = table.denial(id, &caller.key)?;
            return (at.elapsed() < ttl && reach.offline_since.is_none()).then_some(Err(failure));
        };
        let holds = match reach.offline_since {
            Some(_) => grant.is_valid(self.grace()),
            None => grant.is_valid(ttl) && Some(grant.requested_at) >= reach.recovered_at,
        };
        if !holds {
            return None;
        }
        let (tag, age) = (grant.tag, grant.requested_at.elapsed());
        // Renew in the background before expiry, so that a running boot never waits for the upstream.
        let renews = reach.offline_since.is_none()
            && age > ttl / 4 * 3
            && !std::mem::replace(&mut grant.renewing, true);
        let ticket = table.ticket(id);
        drop(table);
        if renews {
            let (edge, caller) = (Arc::clone(self), Arc::clone(caller));
            tokio::spawn(async move { edge.authorize_upstream(&caller, id).await.map(drop) });
        }
        let image = self.images.get(id, &tag)?;
        Some(Ok(Authorization {
            image,
            age,
            offline_seconds: None,
            ticket,
        }))
    }

    /// Asks the upstream for an authorization. Concurrent calls for the same client and image share one request, unless
    /// the image has changed in between.
    async fn authorize_upstream(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Result<Authorization, EdgeError> {
        let (changes, is_known) = {
            let table = self.authorizations.table.lock();
            (table.changes(id), table.grant(id, &caller.key).is_some())
        };
        let key = blake3::keyed_hash(&caller.key, &[&id.0[..], &changes.to_le_bytes()].concat());
        let ask =
            || upstream_check::check_and_cache(Arc::clone(self), Arc::clone(caller), id, changes);
        let answer =
            self.authorizations.flights[usize::from(is_known)].run(key.into(), || None, ask);
        answer.await.unwrap_or(Err(match is_known {
            true => EdgeError::Busy,
            false => EdgeError::Uncacheable("too many callers are new"),
        }))
    }
}

/// Continually revalidates the authorizations that were invalidated or that predate the link's last recovery. Those
/// revoked during an outage are thus dropped before the next outage, and the others stay usable.
pub(crate) async fn revalidate_loop(edge: Arc<Edge>) {
    let config = &edge.config.edge;
    let mut in_vain = 0_u32;
    loop {
        // Back off exponentially while the upstream gives no definite responses.
        for _ in 0..1 << in_vain.min(5) {
            upstream::sleep_health_interval(config).await;
        }
        if edge.upstream.is_offline() {
            edge.upstream.wait_until_online().await;
            in_vain = 0;
        }
        let due = edge
            .authorizations
            .table
            .lock()
            .due_for_revalidation(edge.upstream.reachability().recovered_at, edge.grace());
        let edge = &edge;
        let asked = stream::iter(due)
            .map(|(id, caller)| async move { edge.authorize_upstream(&caller, id).await });
        let answers: Vec<_> = asked
            .buffer_unordered(MAX_CONCURRENT_REVALIDATIONS)
            .collect()
            .await;
        let is_settled = |answer: &Result<Authorization, EdgeError>| match answer {
            Ok(right) => right.age < config.right_ttl,
            Err(failure) => failure.is_denial() || matches!(failure, EdgeError::Uncacheable(_)),
        };
        in_vain = if answers.iter().all(is_settled) {
            0
        } else {
            in_vain + 1
        };
    }
}

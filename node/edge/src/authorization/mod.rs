//! Caches which clients may download which images. The upstream makes these decisions, and the edge remembers them for
//! a limited time.
//!
//! The guarantees are in `SEMANTICS.md`, under "Who may read what at an edge".

mod events;
mod offline_auth;
mod table;
mod upstream_check;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_host::single_flight::Flights;
use glimpse_registry::image::ImageId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::table::Table;
use crate::{Edge, Failure, caller::Caller, data::Image, upstream};

pub(crate) use self::{
    events::listen,
    offline_auth::Doorman,
    table::{Grant, Saved},
};

/// Maximum number of authorizations that are revalidated concurrently in the background.
const AT_ONCE: usize = 4;

/// A client's authorization to download an image.
#[derive(Clone)]
pub(crate) struct Right {
    pub(crate) image: Arc<Image>,
    /// Time since the upstream granted the authorization.
    pub(crate) age: Duration,
    /// If the authorization has just come from an upstream edge that is offline, the number of seconds for which that
    /// edge has been offline.
    pub(crate) away: Option<u64>,
    /// The invalidation token that a Glimpse upstream sent with the authorization.
    pub(crate) ticket: Option<Ticket>,
}

/// An invalidation token, which identifies an image's state at the time of an authorization (see `events`).
type Ticket = Arc<str>;

/// The cache of authorizations, and the authorization requests that are in progress.
pub(crate) struct Rights {
    /// Salt for the hashes that identify clients.
    pub(crate) salt: [u8; 32],
    table: Mutex<Table>,
    /// Single-flight authorization requests, with separate limits for new clients and known clients, because anyone can
    /// invent tokens.
    flights: [Flights<Result<Right, Failure>>; 2],
    /// Notified when the set of invalidation tokens changes.
    tickets: Notify,
    /// Notified when an authorization is revoked, so that this is saved and a restart cannot bring it back.
    pub(crate) ended: Notify,
}

impl Rights {
    /// Creates the cache, restoring the authorizations that the previous process saved, if any.
    pub(crate) fn new(config: &glimpse_config::Config, saved: Option<Saved>) -> Self {
        let mut table = Table::new(config.edge.max_rights);
        let salt = saved.map_or_else(rand::random, |saved| table.restore(saved));
        Self {
            salt,
            table: Mutex::new(table),
            flights: [(); 2].map(|()| Flights::new(config.limits.concurrent_downloads)),
            tickets: Notify::new(),
            ended: Notify::new(),
        }
    }

    /// Returns the number of cached authorizations.
    pub(crate) fn count(&self) -> usize {
        self.table.lock().count()
    }

    /// Drops the authorizations that are older than `grace`, then returns the state to persist, or `None` if it has not
    /// changed.
    pub(crate) fn to_save(&self, grace: Duration) -> Option<Saved> {
        self.table.lock().save(self.salt, grace)
    }

    /// Invalidates all authorizations for an image that has changed. Each client must be checked with the upstream
    /// again.
    pub(crate) fn doubt(&self, id: ImageId) {
        self.table.lock().doubt(id);
        self.ended.notify_one();
    }

    /// Forces the image's record to be refetched with the next authorization. Call this when data does not match the
    /// record, because the record may be what was wrong.
    pub(crate) fn reread(&self, id: ImageId) {
        self.table.lock().reread(id);
    }

    /// Invalidates one client's authorization after the upstream has denied it a chunk.
    pub(crate) fn doubt_caller(&self, id: ImageId, caller: &Caller) {
        self.table.lock().doubt_caller(id, &caller.key);
        self.ended.notify_one();
    }

    /// Clears a cached denial after the upstream has served the client after all.
    pub(crate) fn forgive(&self, id: ImageId, caller: &Caller) {
        let mut table = self.table.lock();
        if table
            .refusal(id, &caller.key)
            .is_some_and(|(failure, _)| failure.is_denial())
        {
            table.forgive(id, &caller.key);
        }
    }

    /// Returns this client's cached authorization if it is valid and younger than `grace`. If `others` is true and the
    /// client has neither an authorization nor a cached denial, uses the latest authorization of any client instead.
    pub(crate) fn remembered(
        &self,
        id: ImageId,
        caller: &Caller,
        grace: Duration,
        others: bool,
    ) -> Option<Grant> {
        let table = self.table.lock();
        let own = table.grant(id, &caller.key);
        let grant = match own {
            None if others && table.refusal(id, &caller.key).is_none() => table.latest(id),
            own => own,
        };
        grant.filter(|grant| grant.holds(grace)).cloned()
    }
}

impl Edge {
    /// Checks whether a client may download an image. While the cached result is fresh, this is only a table lookup.
    pub(crate) async fn right(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Result<Right, Failure> {
        let asked = match self.known_right(caller, id) {
            Some(known) => return known,
            None if self.upstream.is_cut() => Err(Failure::CutOff),
            None if caller.is_outsized => Err(Failure::Unfit("the credentials are too long")),
            None => Box::pin(self.ask_once(caller, id)).await,
        };
        match asked {
            Err(Failure::CutOff) => Box::pin(self.while_cut(caller, id))
                .await
                .map(|(right, _)| right),
            asked => asked,
        }
    }

    /// Authorizes a client while the edge is offline. Returns the authorization and the record as that client may see
    /// it.
    pub(crate) async fn while_cut(
        &self,
        caller: &Caller,
        id: ImageId,
    ) -> Result<(Right, Bytes), Failure> {
        // Read the invalidation token before the authorization, so that the token is never the newer of the two.
        let (ticket, grace) = (self.rights.table.lock().ticket(id), self.grace());
        let mut grant = self.rights.remembered(id, caller, grace, false);
        if let (None, Some(doorman)) = (&grant, &self.doorman)
            // Authenticate first, so that the response time does not reveal what is cached.
            && let Some(who) = doorman.identify(caller, id).await
            && let Some(anothers) = self.rights.remembered(id, caller, grace, true)
        {
            let record = doorman.admit(&who, id, &anothers.record);
            grant = record.map(|record| Grant { record, ..anothers });
        }
        let grant = grant.ok_or(Failure::CutOff)?;
        let image = self.images.get(id, &grant.tag).ok_or(Failure::CutOff)?;
        let age = grant.asked.elapsed();
        Ok((
            Right {
                image,
                age,
                away: None,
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
    fn known_right(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Option<Result<Right, Failure>> {
        let (ttl, reach) = (self.config.edge.right_ttl, self.upstream.reach());
        let mut table = self.rights.table.lock();
        let Some(grant) = table.grant_mut(id, &caller.key) else {
            let (failure, at) = table.refusal(id, &caller.key)?;
            return (at.elapsed() < ttl && reach.cut.is_none()).then_some(Err(failure));
        };
        let holds = match reach.cut {
            Some(_) => grant.holds(self.grace()),
            None => grant.holds(ttl) && Some(grant.asked) >= reach.returned,
        };
        if !holds {
            return None;
        }
        let (tag, age) = (grant.tag, grant.asked.elapsed());
        // Renew in the background before expiry, so that a running boot never waits for the upstream.
        let renews = reach.cut.is_none()
            && age > ttl / 4 * 3
            && !std::mem::replace(&mut grant.renewing, true);
        let ticket = table.ticket(id);
        drop(table);
        if renews {
            let (edge, caller) = (Arc::clone(self), Arc::clone(caller));
            tokio::spawn(async move { edge.ask_once(&caller, id).await.map(drop) });
        }
        let image = self.images.get(id, &tag)?;
        Some(Ok(Right {
            image,
            age,
            away: None,
            ticket,
        }))
    }

    /// Asks the upstream for an authorization. Concurrent calls for the same client and image share one request, unless
    /// the image has changed in between.
    async fn ask_once(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Result<Right, Failure> {
        let (changes, is_known) = {
            let table = self.rights.table.lock();
            (table.changes(id), table.grant(id, &caller.key).is_some())
        };
        let key = blake3::keyed_hash(&caller.key, &[&id.0[..], &changes.to_le_bytes()].concat());
        let ask = || upstream_check::ask(Arc::clone(self), Arc::clone(caller), id, changes);
        let answer = self.rights.flights[usize::from(is_known)].answer(key.into(), || None, ask);
        answer.await.unwrap_or(Err(match is_known {
            true => Failure::Busy,
            false => Failure::Unfit("too many callers are new"),
        }))
    }
}

/// Continually revalidates the authorizations that were invalidated or that predate the link's last recovery. Those
/// revoked during an outage are thus dropped before the next outage, and the others stay usable.
pub(crate) async fn confirm(edge: Arc<Edge>) {
    let config = &edge.config.edge;
    let mut in_vain = 0_u32;
    loop {
        // Back off exponentially while the upstream gives no definite responses.
        for _ in 0..1 << in_vain.min(5) {
            upstream::pause(config).await;
        }
        if edge.upstream.is_cut() {
            edge.upstream.connected().await;
            in_vain = 0;
        }
        let due = edge
            .rights
            .table
            .lock()
            .due(edge.upstream.reach().returned, edge.grace());
        let edge = &edge;
        let asked =
            stream::iter(due).map(|(id, caller)| async move { edge.ask_once(&caller, id).await });
        let answers: Vec<_> = asked.buffer_unordered(AT_ONCE).collect().await;
        let is_settled = |answer: &Result<Right, Failure>| match answer {
            Ok(right) => right.age < config.right_ttl,
            Err(failure) => failure.is_denial() || matches!(failure, Failure::Unfit(_)),
        };
        in_vain = if answers.iter().all(is_settled) {
            0
        } else {
            in_vain + 1
        };
    }
}

//! Who may download what. Only the upstream decides that; an edge remembers its word for a while.
//!
//! SEMANTICS.md ("Who may read what at an edge") has the promises.

mod ask;
mod doorman;
mod events;
mod table;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_registry::image::ImageId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::table::Table;
pub(super) use self::{
    doorman::Doorman,
    events::listen,
    table::{Grant, Saved},
};
use super::{Edge, Failure, caller::Caller, data::Image, upstream};
use crate::flights::Flights;

/// Rights that are asked for again at once while no caller waits.
const AT_ONCE: usize = 4;

/// That a caller may download an image.
#[derive(Clone)]
pub(crate) struct Right {
    pub(crate) image: Arc<Image>,
    /// Since the upstream said so.
    pub(super) age: Duration,
    /// Seconds for which an edge above this one was cut off when it gave it just now.
    pub(super) away: Option<u64>,
    /// What a Glimpse upstream gave with it.
    pub(super) ticket: Option<Ticket>,
}

/// Stands for an image as it was when a right was given (`events`).
type Ticket = Arc<str>;

/// See the module.
pub(super) struct Rights {
    /// Of the hashes that callers are known by.
    pub(super) salt: [u8; 32],
    table: Mutex<Table>,
    /// Questions about new callers, and apart those about known ones: anybody can make tokens up.
    flights: [Flights<Result<Right, Failure>>; 2],
    /// There are other tickets to listen with.
    tickets: Notify,
    /// A right has ended, which must not come back with a restart.
    pub(super) ended: Notify,
}

impl Rights {
    /// Those of the last process, or none.
    pub(super) fn new(config: &crate::config::Config, saved: Option<Saved>) -> Self {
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

    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.table.lock().count()
    }

    /// What is to outlive the process, if that has changed. Those older than `grace` go.
    pub(super) fn to_save(&self, grace: Duration) -> Option<Saved> {
        self.table.lock().save(self.salt, grace)
    }

    /// Something about an image has changed: nobody has a right to it until the upstream has been asked again.
    pub(super) fn doubt(&self, id: ImageId) {
        self.table.lock().doubt(id);
        self.ended.notify_one();
    }

    /// Data does not fit its record, and it may be the record that was wrong: it is asked for with the next right.
    pub(super) fn reread(&self, id: ImageId) {
        self.table.lock().reread(id);
    }

    /// The upstream has refused a chunk to this caller.
    pub(super) fn doubt_caller(&self, id: ImageId, caller: &Caller) {
        self.table.lock().doubt_caller(id, &caller.key);
        self.ended.notify_one();
    }

    /// The upstream has served one whom it had refused.
    pub(super) fn forgive(&self, id: ImageId, caller: &Caller) {
        let mut table = self.table.lock();
        if table
            .refusal(id, &caller.key)
            .is_some_and(|(failure, _)| failure.is_denial())
        {
            table.forgive(id, &caller.key);
        }
    }

    /// What the upstream said within `grace` to this caller; or else, if `others` and it has not refused this one, the
    /// latest that it said to anybody.
    pub(super) fn remembered(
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
    /// Whether a caller may download an image. Costs a lookup while the upstream's word is fresh.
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

    /// The right that counts while the link is cut, and the record as that caller may see it.
    pub(super) async fn while_cut(
        &self,
        caller: &Caller,
        id: ImageId,
    ) -> Result<(Right, Bytes), Failure> {
        // Before the right: it is then never the newer one.
        let (ticket, grace) = (self.rights.table.lock().ticket(id), self.grace());
        let mut grant = self.rights.remembered(id, caller, grace, false);
        if let (None, Some(doorman)) = (&grant, &self.doorman)
            // First, so that the time of an answer does not tell what is held.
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

    /// How long a right lasts at most.
    pub(super) fn grace(&self) -> Duration {
        self.config
            .edge
            .offline_grace
            .max(self.config.edge.right_ttl)
    }

    /// What is known without asking anybody.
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
        // In time, so that a running boot never waits for it.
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

    /// Asks the upstream, once for all who want to know the same since the image's last change.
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
        let ask = || ask::ask(Arc::clone(self), Arc::clone(caller), id, changes);
        let answer = self.rights.flights[usize::from(is_known)].answer(key.into(), || None, ask);
        answer.await.unwrap_or(Err(match is_known {
            true => Failure::Busy,
            false => Failure::Unfit("too many callers are new"),
        }))
    }
}

/// Asks again for the rights that are in doubt, or older than the link's return. So what was revoked meanwhile has ended
/// before the next cut, and what was not goes on.
pub(super) async fn confirm(edge: Arc<Edge>) {
    let config = &edge.config.edge;
    let mut in_vain = 0_u32;
    loop {
        // More seldom while the upstream gives no answers that count.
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

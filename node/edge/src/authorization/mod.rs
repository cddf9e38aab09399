//! Decides which clients may download which images. The upstream makes these decisions, and `grants` remembers them for
//! a limited time.
//!
//! The guarantees are in `docs/reference/edge.md`, under "Authorization" and "Offline operation".

mod events;
mod offline_auth;
mod offline_record;
mod upstream_check;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_base::{ImageId, concurrency::single_flight::SingleFlight};
use glimpse_http::{serve::waiting::wait_for_upstream, slots::Slots};

pub(crate) use self::{
    events::listen_for_upstream_invalidations, offline_auth::OfflineAuthorizer,
    upstream_check::fetch_upstream_image_record,
};
use crate::{
    caller::{Caller, Project},
    data::{EdgePlane, Image},
    error::EdgeError,
    grants::{Grant, Ticket},
    upstream,
};

/// Maximum number of authorizations that are revalidated concurrently in the background.
const MAX_CONCURRENT_REVALIDATIONS: usize = 4;

/// A client's authorization to download an image.
#[derive(Clone)]
pub struct Authorization {
    /// The image that the client may read.
    pub image: Arc<Image>,
    /// Time since the upstream granted the authorization.
    pub(crate) age: Duration,
    /// How many seconds the upstream has been offline, if it is itself an offline edge. `None` otherwise, and for an
    /// authorization that comes from this edge's cache.
    pub(crate) offline_seconds: Option<u64>,
    /// The invalidation token that a Glimpse upstream sent with the authorization.
    pub(crate) ticket: Option<Ticket>,
    /// The client's project, if it is known.
    pub(crate) project: Option<Project>,
    /// Whether the upstream hides properties from some clients, if it has told the edge.
    pub(crate) hides_properties: Option<bool>,
    /// True if the client is known to be an admin. No other may learn what the edge's other clients have read.
    pub(crate) is_admin: bool,
}

/// Authorizes clients from the cache, from the upstream, or locally while the edge is offline.
pub struct Authorizer {
    plane: Arc<EdgePlane>,
    /// Verifies tokens locally while the edge is offline. Set only if `auth.mode` is `keystone`.
    pub offline: Option<OfflineAuthorizer>,
    /// Merges concurrent identical authorization requests to the upstream. Index 0 is for clients without a cached
    /// authorization and index 1 for those with one. Each has its own limit on concurrent requests, so that a flood of
    /// invented tokens cannot keep known clients from renewing their authorizations.
    flights: [SingleFlight<Result<Authorization, EdgeError>>; 2],
    /// Limits the concurrent renewals of each project, so that one project cannot keep others from renewing.
    renewals: Arc<Slots>,
}

impl Authorizer {
    pub(crate) fn new(plane: Arc<EdgePlane>, offline: Option<OfflineAuthorizer>) -> Arc<Self> {
        let max_in_flight = plane.config.limits.concurrent_downloads;
        Arc::new(Self {
            renewals: Slots::for_edge(&plane.config),
            plane,
            offline,
            flights: [(); 2].map(|()| SingleFlight::new(max_in_flight)),
        })
    }

    /// Checks whether a client may download an image. While the cached result is fresh, this is only a table lookup.
    /// Also sets the client's project, if it is known.
    pub async fn authorize(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Result<Authorization, EdgeError> {
        let result = match self.cached_authorization(caller, id) {
            Some(cached) => cached,
            None if self.plane.upstream.is_offline() => Err(EdgeError::Offline),
            None if caller.is_oversized => {
                Err(EdgeError::Uncacheable("the credentials are too long"))
            }
            None => Box::pin(self.authorize_upstream(caller, id)).await,
        };
        let authorization = match result {
            Err(EdgeError::Offline) => Box::pin(self.authorize_offline(caller, id)).await?.0,
            result => result?,
        };
        if let Some(project) = &authorization.project {
            caller.project.get_or_init(|| Arc::clone(project));
        }
        Ok(authorization)
    }

    /// Authorizes a client while the edge is offline. Also returns the image record, if the edge knows it as the
    /// client would see it.
    pub(crate) async fn authorize_offline(
        &self,
        caller: &Caller,
        id: ImageId,
    ) -> Result<(Authorization, Option<Bytes>), EdgeError> {
        let plane = &self.plane;
        let grace = self.plane.max_authorization_age();
        // Read the invalidation token first. Paired with a newer token, an outdated authorization would look current.
        let ticket = plane.authorizations.table.lock().invalidation_token(id);
        let mut grant = plane.authorizations.cached_grant(id, caller, grace, false);
        let mut record = grant.as_ref().map(|grant| grant.record.clone());
        if let (None, Some(offline)) = (&grant, &self.offline)
            // Authenticate first, so that the response time does not reveal what is cached.
            && let Some(context) = offline.authenticate(caller, id).await
            && let Some(latest) = plane.authorizations.cached_grant(id, caller, grace, true)
        {
            caller.reject_temp_url_if_deactivated(&latest.record)?;
            let grants = plane
                .authorizations
                .table
                .lock()
                .newest_grant_per_role_set(id, grace);
            record = offline.authorize(&context, id, &latest.record, &grants)?;
            let project = Some(context.project_id.as_deref().unwrap_or_default().into());
            grant = Some(Grant {
                project,
                is_admin: false,
                ..latest
            });
        }
        let grant = grant.ok_or(EdgeError::Offline)?;
        let authorization = Authorization {
            image: plane.images.get(id, &grant.tag).ok_or(EdgeError::Offline)?,
            age: grant.requested_at.elapsed(),
            offline_seconds: None,
            ticket,
            project: grant.project,
            hides_properties: grant.hides_properties,
            is_admin: grant.is_admin,
        };
        Ok((authorization, record))
    }

    /// Returns the cached authorization or denial, or `None` if there is no valid one.
    fn cached_authorization(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Option<Result<Authorization, EdgeError>> {
        let plane = &self.plane;
        let (ttl, reach) = (
            plane.config.edge.authorization_ttl,
            plane.upstream.reachability(),
        );
        let mut table = plane.authorizations.table.lock();
        let Some(grant) = table.grant_mut(id, &caller.key) else {
            let (failure, at) = table.denial(id, &caller.key)?;
            return (at.elapsed() < ttl && reach.offline_since.is_none()).then_some(Err(failure));
        };

        let is_valid = match reach.offline_since {
            Some(_) => grant.is_valid(plane.max_authorization_age()),
            None => grant.is_valid(ttl) && Some(grant.requested_at) >= reach.recovered_at,
        };
        if !is_valid {
            return None;
        }
        let (tag, age) = (grant.tag, grant.requested_at.elapsed());
        let project = grant.project.clone();
        let (hides_properties, is_admin) = (grant.hides_properties, grant.is_admin);

        // Renew in the background before expiry, so that a running boot never waits for the upstream.
        let renews = reach.offline_since.is_none()
            && age > ttl / 4 * 3
            && !std::mem::replace(&mut grant.renewing, true);
        let ticket = table.invalidation_token(id);
        drop(table);
        if renews {
            let this = Arc::clone(self);
            let caller = Arc::clone(caller);
            glimpse_base::concurrency::spawn(async move {
                this.authorize_upstream(&caller, id).await.map(drop)
            });
        }

        Some(Ok(Authorization {
            image: plane.images.get(id, &tag)?,
            age,
            offline_seconds: None,
            ticket,
            project,
            hides_properties,
            is_admin,
        }))
    }

    /// Asks the upstream for an authorization. Concurrent calls for the same client and image share one request, unless
    /// the image has changed in between.
    pub async fn authorize_upstream(
        self: &Arc<Self>,
        caller: &Arc<Caller>,
        id: ImageId,
    ) -> Result<Authorization, EdgeError> {
        let (changes, is_known, project) = {
            let table = self.plane.authorizations.table.lock();
            let grant = table.grant(id, &caller.key);
            let project = grant.and_then(|grant| grant.project.clone());
            (table.image_change_count(id), grant.is_some(), project)
        };
        let key = blake3::keyed_hash(&caller.key, &[&id.0[..], &changes.to_le_bytes()].concat());
        let check = || {
            let slot = project.map(|project| self.renewals.take(Some(&*project)));
            let this = Arc::clone(self);
            let caller = Arc::clone(caller);
            async move {
                let _slot = slot.transpose().or(Err(EdgeError::Busy))?;
                upstream_check::fetch_and_cache_authorization(this, caller, id, changes).await
            }
        };
        let flight = self.flights[usize::from(is_known)].run(key.into(), || None, check);
        // The upstream may queue the check like a download.
        let authorized = tokio::select! {
            biased;
            authorized = flight => authorized,
            never = wait_for_upstream() => match never {},
        };
        authorized.unwrap_or(Err(if is_known {
            EdgeError::Busy
        } else {
            EdgeError::TooManyNewCallers
        }))
    }
}

/// Keeps asking the upstream again about cached authorizations that were invalidated or are older than the end of the
/// last outage. This drops those revoked during an outage before the next one starts, and keeps the others usable.
pub(crate) async fn revalidate_authorizations_loop(authorizer: Arc<Authorizer>) {
    let (authorizer, plane) = (&authorizer, &authorizer.plane);
    let mut failures = 0_u32;
    loop {
        let config = &plane.config.edge;
        // Back off exponentially while the upstream neither renews nor denies some of the authorizations.
        for _ in 0..1 << failures.min(5) {
            upstream::sleep_health_interval(config).await;
        }
        if plane.upstream.is_offline() {
            plane.upstream.wait_until_online().await;
            failures = 0;
        }
        let table = &plane.authorizations.table;
        let recovered_at = plane.upstream.reachability().recovered_at;
        let due = table
            .lock()
            .due_for_revalidation(recovered_at, plane.max_authorization_age());
        let results: Vec<_> = stream::iter(due)
            .map(|(id, caller)| async move { authorizer.authorize_upstream(&caller, id).await })
            .buffer_unordered(MAX_CONCURRENT_REVALIDATIONS)
            .collect()
            .await;
        let is_settled = results.iter().all(|result| match result {
            Ok(authorization) => authorization.age < plane.config.edge.authorization_ttl,
            Err(failure) => failure.is_permanent() || *failure == EdgeError::TooManyNewCallers,
        });
        failures = if is_settled { 0 } else { failures + 1 };
    }
}

//! Leases for singleton tasks, which only one node of a cluster may run at a time. The owner holds a lease in the
//! registry and stops before it expires.
//!
//! To take over, another node must see the lease stay unrenewed for its full duration, measured by a monotonic clock.
//! Wall clocks cannot prove that the owner is gone.

use std::{pin::pin, sync::Arc, time::Duration};

use glimpse_config::Config;
use glimpse_data::services::Services;
use glimpse_registry::{Error, Registry, cluster, outcome::Rejection};
use glimpse_replication::planted::is_planted;
use tokio::time::{Instant, timeout_at};

use super::{
    handover::Handover,
    member_faults::{MemberFaults, Needs},
};
use crate::StepError;

/// How this node is deployed, which determines whether other nodes may compete with it for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeploymentKind {
    Standalone,
    /// The registry is a SQL database. Other nodes may use the same database and compete for leases.
    Database,
    Cluster,
}

impl DeploymentKind {
    pub(crate) fn from_config(config: &Config) -> Self {
        match (config.is_alone(), config.cluster.listen.is_empty()) {
            (true, _) => Self::Standalone,
            (false, true) => Self::Database,
            (false, false) => Self::Cluster,
        }
    }
}

/// This node's handle on the lease of one singleton task.
pub(crate) struct SingletonLease {
    name: String,
    /// The lease duration, or `None` for a standalone node, which always runs every singleton task.
    duration: Option<Duration>,
    /// Whether to take over a lease held by an earlier process of this node at once, without waiting for it to expire.
    inherits: bool,
    deadline: Option<Instant>,
    /// The lease in the registry as this node last saw it, and since when this node has seen it unchanged.
    observed_lease: Option<(Option<cluster::Duty>, Instant)>,
    /// Decides when to leave the lease to other nodes. A lease that is released after each job needs none.
    handover: Option<Handover>,
    /// When this node last showed that it runs, while it waits for the lease.
    announced_at: Option<Instant>,
}

impl SingletonLease {
    /// Creates a handle for a lease that has not been acquired yet.
    pub(crate) fn new(name: &str, duration: Option<Duration>) -> Self {
        Self {
            name: name.to_owned(),
            duration,
            inherits: false,
            deadline: None,
            observed_lease: None,
            handover: None,
            announced_at: None,
        }
    }

    /// Creates a handle for an unacquired lease, using the node's configuration.
    pub(crate) fn from_config(config: &Config, name: &str) -> Self {
        let deployment = DeploymentKind::from_config(config);
        Self::for_deployment(name, deployment, config.workers.singleton_lease)
    }

    /// Creates a handle for a lease that this node holds only while it can do the work.
    pub(crate) fn for_work(services: &Arc<Services>, name: &str, needs: Needs<'static>) -> Self {
        let node = Arc::clone(services);
        let state = &services.data.workers;
        let handover = Handover::new(name, needs, state, move || MemberFaults::read(&node));
        Self::from_config(&services.config, name).with_handover(handover)
    }

    pub(crate) fn with_handover(self, handover: Handover) -> Self {
        Self {
            handover: Some(handover),
            ..self
        }
    }

    /// Creates a handle for a lease that is not acquired yet. A standalone node needs no lease and ignores `lease`.
    pub(crate) fn for_deployment(name: &str, deployment: DeploymentKind, lease: Duration) -> Self {
        let duration = (deployment != DeploymentKind::Standalone).then_some(lease);
        Self {
            inherits: deployment == DeploymentKind::Database,
            ..Self::new(name, duration)
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns true if this node still holds the lease.
    pub(crate) fn is_held(&self) -> bool {
        let is_valid = |until| Instant::now() < until || is_planted("an owner goes on for ever");
        self.duration.is_none() || self.deadline.is_some_and(is_valid)
    }

    /// Returns the lease duration, or `None` on a standalone node.
    pub(crate) const fn duration(&self) -> Option<Duration> {
        self.duration
    }

    /// Returns the time at which this node must stop working under the lease. A standalone node has no such deadline
    /// and gets `None`.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Records whether an attempt at one part of the work succeeded. If a part keeps failing, another node gets to try.
    pub(crate) fn record_attempt(&self, part: &str, has_succeeded: bool) {
        if let Some(handover) = &self.handover {
            handover.record_attempt(part, has_succeeded);
        }
    }

    /// Runs `work`, renewing the lease as needed. If the lease is lost, cancels the work and returns `None`.
    pub(crate) async fn run_with_renewal<T>(
        &mut self,
        registry: &Registry,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let Some(lease) = self.duration else {
            return Some(work.await);
        };
        let mut work = pin!(work);
        loop {
            if !self.is_held() {
                return None;
            }
            let until = self.deadline?;
            if let Ok(done) = timeout_at(until - lease / 4, &mut work).await {
                return Some(done);
            }
            timeout_at(until, self.acquire_or_renew(registry))
                .await
                .ok()?
                .ok()?;
        }
    }

    /// Releases the lease, so that another node need not wait until it expires.
    pub(crate) async fn release(&mut self, registry: &Registry) {
        if self.deadline.take().is_some()
            && let Err(error) = registry.leave_duty(&self.name).await
        {
            tracing::debug!(lease = self.name, %error, "cannot release a singleton lease; it will expire");
        }
    }

    /// Acquires the lease if it is free, or renews it if it is about to expire. Returns true if this node holds it.
    pub(crate) async fn acquire_or_renew(
        &mut self,
        registry: &Registry,
    ) -> Result<bool, StepError> {
        let Some(lease) = self.duration else {
            return Ok(true);
        };
        let begun = Instant::now();
        if self.deadline.is_some_and(|until| begun + lease / 4 < until) {
            return Ok(true);
        }

        let known = registry.read_local().cluster()?;
        let current = known.duties.into_iter().find(|duty| duty.name == self.name);
        let since = match &self.observed_lease {
            Some((seen, since)) if *seen == current => *since,
            // The lease may have been renewed between `begun` and the read.
            Some(_) | None => Instant::now(),
        };
        self.observed_lease = Some((current.clone(), since));
        let is_own = current
            .as_ref()
            .is_some_and(|duty| duty.incarnation == registry.incarnation());

        let leaving = self
            .handover
            .as_ref()
            .filter(|handover| handover.should_leave(lease));
        let is_last_resort = leaving.is_some();
        if let Some(handover) = leaving
            && !handover.is_unwanted(lease, is_own, since)
        {
            if self.deadline.take().is_some() {
                tracing::warn!(
                    lease = self.name,
                    "this node cannot do the work, and leaves its lease to the others"
                );
            }
            return Ok(false);
        }

        let mut stood_still = None;
        if let Some(other) = current
            && !is_own
        {
            stood_still = Some(other.lease_until);
            let is_inherited = self.inherits && other.node == registry.node();
            if begun < since + lease && !is_inherited {
                self.deadline = None;
                return Ok(false);
            }
        }

        match registry.take_duty(&self.name, lease, stood_still).await {
            Ok(()) => {
                // Set this node's deadline a quarter before the lease expires, to allow for clock drift between nodes.
                self.deadline = Some(begun + lease * 3 / 4);
                if let Some(handover) = &self.handover {
                    handover.record_renewal(is_last_resort);
                }
                Ok(true)
            }
            Err(Error::Rejected(Rejection::DutyHeld)) => {
                self.deadline = None;
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// While this node lacks the lease, renews one that stands for no work. Nodes that share only a database know of
    /// each other in no other way, and neither do the commands that need all nodes to be stopped.
    pub(crate) async fn announce_waiting(&mut self, registry: &Registry) {
        if !self.inherits {
            return;
        }
        let Some(lease) = self.duration else {
            return;
        };
        let name = format!("{}/waiting/{}", self.name, registry.incarnation());
        let mut result = Ok(());
        if self.is_held() {
            if self.announced_at.take().is_some() {
                result = registry.leave_duty(&name).await;
            }
        } else if self.announced_at.is_none_or(|at| at.elapsed() >= lease / 2) {
            self.announced_at = Some(Instant::now());
            result = registry.take_duty(&name, lease, None).await;
        }
        if let Err(error) = result {
            tracing::debug!(lease = self.name, %error, "cannot record whether this node waits for a lease");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use glimpse_registry::{cluster::ClusterCommand, command::Command};
    use glimpse_tests::eventually;

    use super::*;
    use glimpse_data::testing::Fixture;

    #[tokio::test]
    async fn work_runs_only_while_lease_is_renewed() {
        let fixture = Fixture::open();
        let lease = Duration::from_secs(3600);
        let registry = &fixture.services.registry;
        let mut duty = SingletonLease::new("any", Some(lease));
        let held = || registry.read_local().cluster().unwrap().duties.remove(0);
        assert!(duty.acquire_or_renew(registry).await.unwrap());
        let first = held();
        let soon = Some(Instant::now() + lease / 4);

        duty.deadline = soon;
        let work = eventually("a new lease", async || (held() != first).then_some(()));
        assert_eq!(duty.run_with_renewal(registry, work).await, Some(()));

        let taken = ClusterCommand::TakeDuty {
            duty: cluster::Duty {
                incarnation: 99,
                ..held()
            },
            stood_still: Some(held().lease_until),
        };
        registry.propose(Command::Cluster(taken)).await.unwrap();
        duty.deadline = soon;
        assert_eq!(duty.run_with_renewal(registry, pending::<()>()).await, None);

        duty.deadline = Some(Instant::now());
        assert_eq!(duty.run_with_renewal(registry, async {}).await, None);
    }
}

//! What one node of a cluster does at a time: it has a lease for it in the registry, and stops in time.
//!
//! Who wants it from another one has to see that lease stand still for as long as it lasts, by a clock that does not
//! jump. That the owner is gone, no clock of the day can tell.

use std::{pin::pin, time::Duration};

use glimpse_registry::{Error, Registry, cluster, outcome::Rejection};
use glimpse_replication::planted::is_planted;
use tokio::time::{Instant, timeout_at};

use super::StepError;
use crate::config::Config;

/// Who else may want a duty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Company {
    Alone,
    /// Any node that is started on the same database; there may be none.
    Database,
    Cluster,
}

impl Company {
    pub(crate) fn of(config: &Config) -> Self {
        match (config.is_alone(), config.cluster.listen.is_empty()) {
            (true, _) => Self::Alone,
            (false, true) => Self::Database,
            (false, false) => Self::Cluster,
        }
    }
}

/// This node's part in it.
pub(crate) struct Duty {
    name: String,
    /// `None`: this node is alone, and has all duties.
    lease: Option<Duration>,
    /// It goes on at once from an earlier process of its own, as one does that is alone.
    inherits: bool,
    until: Option<Instant>,
    /// Another one's lease as it was last seen, and since when.
    others: Option<(cluster::Duty, Instant)>,
}

impl Duty {
    /// Nobody's yet.
    pub(crate) fn new(name: impl Into<String>, lease: Option<Duration>) -> Self {
        Self {
            name: name.into(),
            lease,
            inherits: false,
            until: None,
            others: None,
        }
    }

    /// The same on a node of that configuration.
    pub(crate) fn on(config: &Config, name: &str) -> Self {
        Self::among(name, Company::of(config), config.workers.duty_lease)
    }

    /// The same on a node in that company.
    pub(crate) fn among(name: impl Into<String>, company: Company, lease: Duration) -> Self {
        Self {
            inherits: company == Company::Database,
            ..Self::new(name, (company != Company::Alone).then_some(lease))
        }
    }

    /// Whether it is still this node's.
    pub(crate) fn is_held(&self) -> bool {
        let goes_on = |until| Instant::now() < until || is_planted("an owner goes on for ever");
        self.lease.is_none() || self.until.is_some_and(goes_on)
    }

    /// How long a node has it at a time; `None`: this one is alone.
    pub(crate) const fn lease(&self) -> Option<Duration> {
        self.lease
    }

    /// Until when it is; `None`: as long as this node likes.
    pub(crate) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Does what may outlast the lease, which is renewed meanwhile. `None`: it ran out, and the work was broken off.
    pub(crate) async fn during<T>(
        &mut self,
        registry: &Registry,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let Some(lease) = self.lease else {
            return Some(work.await);
        };
        let mut work = pin!(work);
        loop {
            let until = self.until.filter(|_| self.is_held())?;
            if let Ok(done) = timeout_at(until - lease / 4, &mut work).await {
                return Some(done);
            }
            timeout_at(until, self.take(registry)).await.ok()?.ok()?;
        }
    }

    /// Takes it if it is nobody's, and renews the lease in time. Whether it is this node's.
    pub(crate) async fn take(&mut self, registry: &Registry) -> Result<bool, StepError> {
        let Some(lease) = self.lease else {
            return Ok(true);
        };
        let begun = Instant::now();
        if self.until.is_some_and(|until| begun + lease / 4 < until) {
            return Ok(true);
        }
        let known = registry.read_local().cluster()?;
        let another = |duty: &cluster::Duty| {
            duty.name == self.name && duty.incarnation != registry.incarnation()
        };
        let mut stood_still = None;
        if let Some(other) = known.duties.into_iter().find(another) {
            let since = match &self.others {
                Some((seen, since)) if *seen == other => *since,
                Some(_) | None => begun,
            };
            stood_still = Some(other.lease_until);
            let is_inherited = self.inherits && other.node == registry.node();
            self.others = Some((other, since));
            if begun < since + lease && !is_inherited {
                self.until = None;
                return Ok(false);
            }
        }
        match registry.take_duty(&self.name, lease, stood_still).await {
            Ok(()) => {
                // A quarter is left to clocks that differ.
                self.until = Some(begun + lease * 3 / 4);
                Ok(true)
            }
            Err(Error::Rejected(Rejection::DutyHeld)) => {
                self.until = None;
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use glimpse_registry::{cluster::ClusterCommand, command::Command};
    use glimpse_tests::eventually;

    use super::*;
    use crate::data::tests::rig::Rig;

    #[tokio::test]
    async fn work_renews_its_lease_and_ends_with_it() {
        let (rig, lease) = (Rig::new(), Duration::from_secs(3600));
        let (registry, mut duty) = (&rig.app.registry, Duty::new("any", Some(lease)));
        let held = || registry.read_local().cluster().unwrap().duties.remove(0);
        assert!(duty.take(registry).await.unwrap());
        let (first, soon) = (held(), Some(Instant::now() + lease / 4));

        duty.until = soon;
        let work = eventually("a new lease", async || (held() != first).then_some(()));
        assert_eq!(duty.during(registry, work).await, Some(()));

        let taken = ClusterCommand::TakeDuty {
            duty: cluster::Duty {
                incarnation: 99,
                ..held()
            },
            stood_still: Some(held().lease_until),
        };
        registry.propose(Command::Cluster(taken)).await.unwrap();
        duty.until = soon;
        assert_eq!(duty.during(registry, pending::<()>()).await, None);

        duty.until = Some(Instant::now());
        assert_eq!(duty.during(registry, async {}).await, None);
    }
}

//! A Raft group with the normal handle but without a thread. It makes progress only when the test calls `turn`.

use std::{sync::Arc, time::Duration};

use crate::{
    Config, Fault, Handle, Seams, StartError, StateMachine,
    core::Core,
    driver::Driver,
    handle::{Shared, create_raft_group},
};

/// A group that the test drives. Dropping it simulates the end of its process: pending requests never complete
/// successfully.
pub struct DrivenGroup<M: StateMachine> {
    driver: Driver<M>,
    shared: Arc<Shared<M::Outcome>>,
}

impl<M: StateMachine> DrivenGroup<M> {
    /// Starts a group like [`crate::start`], but without a thread.
    pub fn start(
        config: Config,
        seams: Seams,
        machine: M,
    ) -> Result<(Handle<M::Outcome>, Self), StartError> {
        let (handle, driver) = create_raft_group(config, seams, machine)?;
        let shared = Arc::clone(handle.shared());
        Ok((handle, Self { driver, shared }))
    }

    /// Runs one iteration of the Raft loop if there is input or a tick is due, and returns whether it did. After a
    /// fault the group must be dropped.
    pub fn turn(&mut self) -> Result<bool, Fault> {
        if self.shared.inbox.is_empty() && !self.driver.time_until_tick().is_zero() {
            return Ok(false);
        }
        self.driver
            .run_iteration(&self.shared, Duration::ZERO)
            .map(|_| true)
    }

    /// Returns the core for inspection.
    pub fn core(&self) -> &Core<M> {
        &self.driver.core
    }
}

impl<M: StateMachine> Drop for DrivenGroup<M> {
    fn drop(&mut self) {
        self.shared.mark_stopped(Err(Fault {
            what: "the process",
            cause: "is gone".to_owned(),
        }));
    }
}

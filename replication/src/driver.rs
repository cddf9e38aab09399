//! Drives a [`Core`] in a loop. Each turn feeds it the queued input, advances its time and lets it process the result.
//!
//! On a node the loop runs on a dedicated thread, which sleeps while there is nothing to do.

use std::{sync::Arc, time::Duration};

use glimpse_base::clock::Clock;

use crate::{
    Fault, StateMachine, Unavailable,
    core::Core,
    handle::Shared,
    impairment::{DelaySampler, Speed},
    inbox::Input,
};

/// The reason reported to callers after an orderly stop.
pub(crate) const STOPPED: &str = "the node is stopping";

/// A core together with the clock that produces its ticks.
pub(crate) struct Driver<M: StateMachine> {
    pub(crate) core: Core<M>,
    clock: Arc<dyn Clock>,
    last_tick: Duration,
}

impl<M: StateMachine> Driver<M> {
    pub(crate) fn new(core: Core<M>, clock: Arc<dyn Clock>) -> Self {
        Self {
            core,
            last_tick: clock.monotonic(),
            clock,
        }
    }

    fn tick_length(&self) -> Duration {
        self.core.config.tick.max(Duration::from_millis(1))
    }

    /// Returns the time until the next tick.
    pub(crate) fn time_until_tick(&self) -> Duration {
        let passed = self.clock.monotonic().saturating_sub(self.last_tick);
        self.tick_length().saturating_sub(passed)
    }

    /// Runs one turn of the loop, waiting up to `wait` if there is no input. Returns false if a stop was requested.
    pub(crate) fn run_iteration(
        &mut self,
        shared: &Shared<M::Outcome>,
        wait: Duration,
    ) -> Result<bool, Fault> {
        let core = &mut self.core;
        let input = shared.inbox.wait_and_drain(wait, core.waiting());
        for message in &input.messages {
            core.receive(message);
        }
        for (proposal, responder) in input.proposals {
            core.enqueue_proposal(proposal, responder);
        }
        if let Some(successor) = input.transfer_target {
            core.hand_over(successor);
        }
        if let Some(peer) = input.exited_peer {
            core.report_peer_exit(peer);
        }
        for responder in input.reads {
            core.read(responder);
        }
        self.advance_ticks();
        self.core.step()?;
        shared.publish_status(self.core.status());
        Ok(!input.stop)
    }

    fn advance_ticks(&mut self) {
        // Limit the ticks per turn. After a stalled disk has delayed this thread, counting all missed ticks at once
        // would start an election although the leader's messages are waiting in the inbox.
        let max_ticks = u32::try_from(self.core.config.election_ticks / 2)
            .unwrap_or(u32::MAX)
            .max(1);
        let now = self.clock.monotonic();
        let tick = self.tick_length();
        let mut ticks = 0;
        while now.saturating_sub(self.last_tick) >= tick {
            if ticks == max_ticks {
                self.last_tick = now;
                break;
            }
            self.core.tick();
            self.last_tick += tick;
            ticks += 1;
        }
    }
}

/// Runs the loop until a stop is requested or a fault occurs.
pub(crate) fn run_raft_loop<M: StateMachine>(
    mut driver: Driver<M>,
    shared: &Shared<M::Outcome>,
) -> Result<(), Fault> {
    let mut delays = DelaySampler::default();
    let result = loop {
        let now = driver.clock.monotonic();
        let mut wait = driver.time_until_tick();
        // Speed matters only where another member could take over.
        if driver.core.is_sole_member() {
            driver.core.set_speed(Speed::Fast);
        } else {
            driver.core.set_speed(delays.sample(now));
            wait = wait.min(delays.time_until_sample(now));
        }
        shared.publish_progress(driver.core.impairment(), now.saturating_add(wait));

        match driver.run_iteration(shared, wait) {
            Ok(true) => {}
            Ok(false) => break Ok(()),
            Err(fault) => break Err(fault),
        }
    };
    let core = &mut driver.core;
    let reason: Arc<str> = match &result {
        Ok(()) => STOPPED.into(),
        Err(fault) => fault.to_string().into(),
    };
    let unprocessed = shared.inbox.close(reason.clone());
    let reason = Unavailable::Stopped(reason);
    core.fail(&reason);
    fail_queued_requests(unprocessed, &reason);
    // Skip the checkpoint after a fault, because it might make a corrupt state durable.
    let result = result.and_then(|()| core.checkpoint());
    shared.publish_status(core.status());
    result
}

fn fail_queued_requests<O>(input: Input<O>, reason: &Unavailable) {
    for (_, responder) in input.proposals {
        // The send fails only if the caller has stopped waiting, which is harmless.
        let _ = responder.send(Err(reason.clone()));
    }
    for responder in input.reads {
        let _ = responder.send(Err(reason.clone()));
    }
}

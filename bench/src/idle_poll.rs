//! Keeps the CPUs from halting, like the kernel option `idle=poll`, by running an idle-priority spinning thread on
//! each.
//!
//! When a virtual CPU halts, the host gives it to another guest and returns it milliseconds after it is needed. Under
//! moderate load this happens constantly, so high percentiles would measure the host instead of the system under test.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
};

use anyhow::Result;
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};

use crate::process;

/// A guard that keeps the CPUs from halting until it is dropped.
pub(crate) struct IdlePollGuard(Arc<AtomicBool>);

impl IdlePollGuard {
    pub(crate) fn new() -> Result<Self> {
        let awake = Self(Arc::new(true.into()));
        let allowed = sched_getaffinity(None)?;
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)) {
            let goes_on = Arc::clone(&awake.0);
            let (tell, told) = mpsc::channel();
            std::thread::spawn(move || {
                let _ = tell.send(gettid());
                while goes_on.load(Ordering::Relaxed) {
                    std::thread::yield_now();
                }
            });
            let thread = told.recv()?;
            let mut only = CpuSet::new();
            only.set(cpu);
            sched_setaffinity(Some(thread), &only)?;
            // A CPU that runs only a `SCHED_IDLE` thread counts as idle for the scheduler; see sched(7).
            let thread = thread.as_raw_nonzero().to_string();
            process::run(Command::new("chrt").args(["--idle", "--pid", "0", &thread]))?;
        }
        Ok(awake)
    }
}

impl Drop for IdlePollGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

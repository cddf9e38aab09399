//! Keeps the processors from halting, as `idle=poll` does.
//!
//! A virtual one that halts goes to another guest, and comes back milliseconds after it was needed. At a moderate load
//! that happens all the time, and a high percentile then tells of the host and not of what is measured.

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

/// For as long as there is one.
pub(crate) struct Awake(Arc<AtomicBool>);

impl Awake {
    pub(crate) fn new() -> Result<Self> {
        let (awake, allowed) = (Self(Arc::new(true.into())), sched_getaffinity(None)?);
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)) {
            let (goes_on, (tell, told)) = (Arc::clone(&awake.0), mpsc::channel());
            std::thread::spawn(move || {
                let _ = tell.send(gettid());
                while goes_on.load(Ordering::Relaxed) {
                    std::thread::yield_now();
                }
            });
            let (thread, mut only) = (told.recv()?, CpuSet::new());
            only.set(cpu);
            sched_setaffinity(Some(thread), &only)?;
            // A processor that has nothing but such a thread counts as idle (sched(7)).
            let thread = thread.as_raw_nonzero().to_string();
            process::run(Command::new("chrt").args(["--idle", "--pid", "0", &thread]))?;
        }
        Ok(awake)
    }
}

impl Drop for Awake {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

//! The open-loop load driver. Each request starts when it is due, regardless of earlier requests, and its latency is
//! measured from that due time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::json;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout_at,
};

use super::{
    boot,
    population::{ImageFactory, TAG},
    recorder::Recorder,
    request::{Failure, Image, RequestTimings},
    scenario::Operation,
    target::Target,
};

/// The longest that the scheduling thread sleeps before it checks whether the run was stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request and its due time, relative to the start of the run.
pub(crate) type ScheduledRequest = (Duration, Operation);

/// The state shared by all requests of a run.
pub(crate) struct Load {
    pub(crate) target: Arc<Target>,
    pub(crate) image_factory: ImageFactory,
    /// Size of each image that a request uploads.
    pub(crate) upload_size: u64,
    pub(crate) images: Vec<Image>,
    pub(crate) boot: Vec<boot::Read>,
    /// How long a request may take, measured from its due time.
    pub(crate) timeout: Duration,
    pub(crate) recorder: Recorder,
    /// Set to stop new requests from starting.
    pub(crate) stopped: AtomicBool,
    /// One permit for each request that may be in flight. To wait for all requests to finish, acquire the permits one
    /// at a time.
    pub(crate) permits: Arc<Semaphore>,
    /// Number of requests in flight.
    pub(crate) in_flight: AtomicU64,
    /// Whether to record the ranges that clients read, for comparison with the bytes that the service reads from the
    /// origin.
    pub(crate) records_reads: bool,
}

impl Load {
    /// Starts every request of `plan` when it is due, and returns once the last one has started. Call this on a
    /// dedicated thread: it uses blocking sleeps, because the runtime's timers have only millisecond resolution.
    pub(crate) fn run_schedule(
        self: &Arc<Self>,
        plan: &[ScheduledRequest],
        begin: Instant,
        runtime: &Handle,
    ) {
        // The last time at which the in-flight limit was reached. A request that was due before then was delayed by
        // that limit rather than by a slow generator, even if it gets a permit immediately.
        let mut full_until = begin;
        for (number, (after, ask)) in plan.iter().enumerate() {
            let due = begin + *after;
            while let left = due.saturating_duration_since(Instant::now())
                && !left.is_zero()
                && !self.stopped.load(Relaxed)
            {
                std::thread::sleep(left.min(STOP_POLL_INTERVAL));
            }
            if self.stopped.load(Relaxed) {
                return;
            }
            let free = Arc::clone(&self.permits).try_acquire_owned().ok();
            let slot = free.or_else(|| {
                let next = Arc::clone(&self.permits).acquire_owned();
                let next = async { timeout_at((due + self.timeout).into(), next).await };
                let next = runtime.block_on(next);
                full_until = Instant::now();
                next.ok()?.ok()
            });
            let held = due < full_until;
            match slot {
                Some(slot) => {
                    let request = Arc::clone(self).run(number, *ask, due, held, slot);
                    runtime.spawn(request);
                }
                None => self.recorder.record_not_started(ask.name(), due),
            }
        }
    }

    async fn run(
        self: Arc<Self>,
        number: usize,
        ask: Operation,
        due: Instant,
        held: bool,
        slot: OwnedSemaphorePermit,
    ) {
        self.recorder.record_start(due, held);
        self.in_flight.fetch_add(1, Relaxed);
        let mut watch = RequestTimings::from_due_time(due);
        let end = due + self.timeout;
        let mut created = None;
        let request = self.perform(number, ask, &mut watch, &mut created);
        let done = timeout_at(end.into(), request).await;
        let took = due.elapsed();
        let done = done.unwrap_or_else(|_| Err(Failure::new("timeout")));
        let outcome = done.map(|()| took);
        self.recorder
            .record_end(ask.name(), &watch, outcome, &self.ranges_to_read(ask));
        if let Some(id) = created {
            // This deletion is not measured. If it fails, the cleanup at the end of the run removes the image.
            let path = format!("/v2/images/{id}");
            let gone = self.target.call(Method::DELETE, &path, None);
            drop(tokio::time::timeout(self.timeout, gone).await);
        }
        self.in_flight.fetch_sub(1, Relaxed);
        drop(slot);
    }

    /// Performs one request. If it creates an image, it sets `created` to the ID, even if it fails or is dropped later.
    async fn perform(
        &self,
        number: usize,
        ask: Operation,
        watch: &mut RequestTimings,
        created: &mut Option<String>,
    ) -> Result<(), Failure> {
        let image = |number: u32| &self.images[number as usize];
        let target = &self.target;
        match ask {
            Operation::Download(of) | Operation::Scan(of) => {
                target.read(image(of), None, watch).await?
            }
            Operation::Range(of, offset, length) => {
                target
                    .read(image(of), Some((offset, length)), watch)
                    .await?;
            }
            Operation::Boot(of) => {
                for part in &self.boot {
                    target.read(image(of), Some(*part), watch).await?;
                }
            }
            Operation::Upload | Operation::Create => {
                let number = (self.images.len() + number) as u64;
                let image = self.image_factory.create(number, self.upload_size).await?;
                *created = Some(image.id.clone());
                if ask == Operation::Upload {
                    target.upload(&image).await?;
                }
            }
            Operation::List => {
                let path = format!("/v2/images?tag={TAG}&limit=25");
                target.call(Method::GET, &path, None).await?;
            }
            Operation::Show(of) => {
                let path = format!("/v2/images/{}", image(of).id);
                target.call(Method::GET, &path, None).await?;
            }
            Operation::Update(of) => {
                let path = format!("/v2/images/{}", image(of).id);
                let value = format!("{number}");
                let change = json!([{"op": "add", "path": "/glimpse_bench", "value": value}]);
                target.call(Method::PATCH, &path, Some(&change)).await?;
            }
        }
        Ok(())
    }

    /// Returns the image index, offset and length of each range that the request reads, or nothing if reads are not
    /// being recorded.
    fn ranges_to_read(&self, ask: Operation) -> Vec<(u32, u64, u64)> {
        match ask {
            _ if !self.records_reads => Vec::new(),
            Operation::Download(of) | Operation::Scan(of) => {
                vec![(of, 0, self.images[of as usize].size)]
            }
            Operation::Range(of, offset, length) => vec![(of, offset, length)],
            Operation::Boot(of) => self
                .boot
                .iter()
                .map(|(at, length)| (of, *at, *length))
                .collect(),
            Operation::Upload
            | Operation::List
            | Operation::Show(_)
            | Operation::Update(_)
            | Operation::Create => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{content::DataKind, login::Connection};

    #[tokio::test]
    async fn waiting_for_permit_marks_request_as_delayed() {
        const SLOTS: u32 = 4;
        // Nothing listens on this port, so requests fail quickly.
        let nobody = Connection::anonymous("http://127.0.0.1:1".to_owned());
        let target = Arc::new(Target::new(nobody).unwrap());
        let begin = Instant::now();
        let load = Arc::new(Load {
            image_factory: ImageFactory::new(&target, 1, DataKind::Random),
            upload_size: 0,
            target,
            images: Vec::new(),
            boot: Vec::new(),
            timeout: Duration::from_secs(60),
            recorder: Recorder::new(begin, Duration::from_secs(1)),
            stopped: AtomicBool::new(false),
            permits: Arc::new(Semaphore::new(SLOTS as usize)),
            in_flight: AtomicU64::new(0),
            records_reads: false,
        });
        let others = Arc::clone(&load.permits).acquire_many_owned(SLOTS);
        let others = others.await.unwrap();
        let plan = [(Duration::ZERO, Operation::List); SLOTS as usize];
        let runtime = Handle::current();
        let driven = Arc::clone(&load);
        let driver =
            tokio::task::spawn_blocking(move || driven.run_schedule(&plan, begin, &runtime));
        // A request that is waiting for a permit holds a third reference to the semaphore, in addition to those of
        // `load` and `others`.
        let waits = async || (Arc::strong_count(&load.permits) >= 3).then_some(());
        glimpse_tests::eventually("a request that waits", waits).await;
        assert_eq!(
            load.in_flight.load(Relaxed),
            0,
            "what has a slot need not run"
        );
        // The request may not have started waiting yet, so give it time. Then release all permits at once.
        tokio::time::sleep(Duration::from_millis(20)).await;
        drop(others);
        driver.await.unwrap();
        drop(load.permits.acquire_many(SLOTS).await.unwrap());
        let (found, _) = load.recorder.take();
        assert_eq!((found.requests.held, found.lag.count()), (SLOTS.into(), 0));
    }
}

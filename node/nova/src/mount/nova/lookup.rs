//! Asks the edge whether it can serve an unused image, before Nova learns that the image's entry exists. Nova downloads
//! an image that has no entry, but fails the boot if it cannot open one.
//!
//! Nova's cache manager looks at every entry, which must not make the edge fetch every image. A thread that goes from
//! one unused image to the next therefore finds only the first. A boot in the same thread still finds its image,
//! because Nova looks a second time before it downloads.

use std::{
    collections::{HashMap, VecDeque},
    io,
    os::fd::OwnedFd,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{Instant, timeout},
};

use super::{NovaView, connection::connect_to, timeouts::LookupLimits};
use crate::mount::{
    layout::ImageName,
    source::Admission,
    wire::{self, LOOKUP_PROGRESS, LOOKUP_READY},
};

/// The longest pause between the first two lookups of a scan, and between its later ones. Two lookups alone are weak
/// evidence, because they may be two boots.
const FIRST_SCAN_PAUSE: Duration = Duration::from_millis(200);
const SCAN_PAUSE: Duration = Duration::from_millis(500);
/// How many names are remembered for each thread. With eventlet, the lookups of concurrent boots alternate in one.
const REMEMBERED_NAMES: usize = 4;

/// The threads that have looked up unused images within `SCAN_PAUSE`: when they last did, and the latest names.
#[derive(Default)]
pub(super) struct RecentLookups(Mutex<HashMap<u32, (Instant, VecDeque<ImageName>)>>);

impl RecentLookups {
    /// Records a lookup, and returns true if it continues a scan.
    fn record(&self, thread: u32, name: ImageName, now: Instant) -> bool {
        let mut threads = self.0.lock();
        threads.retain(|_, (time, _)| now.duration_since(*time) < SCAN_PAUSE);
        let (time, names) = threads.entry(thread).or_insert((now, VecDeque::new()));
        let pause = now.duration_since(std::mem::replace(time, now));
        if names.contains(&name) {
            return false;
        }
        let is_scan = names.len() > 1 || (names.len() == 1 && pause < FIRST_SCAN_PAUSE);
        names.push_front(name);
        names.truncate(REMEMBERED_NAMES);
        is_scan
    }

    /// Forgets the threads whose latest lookup has led to an open.
    pub(super) fn record_open(&self, name: ImageName) {
        let mut threads = self.0.lock();
        threads.retain(|_, (_, names)| names.front() != Some(&name));
    }
}

impl NovaView {
    /// Returns the wait for the edge's answer, or `None` for a used image, whose files alone decide the lookup.
    ///
    /// An unused image is hidden while no edge is running. Nova then finds no cached file, and downloads the image.
    pub(super) fn ask_edge(&self, name: ImageName, thread: u32) -> io::Result<Option<Admission>> {
        if self.is_used(name) {
            return Ok(None);
        }

        let limits = self.timeouts.lookup_limits(name).ok_or(Errno::NOENT)?;
        if self.lookups.record(thread, name, Instant::now()) {
            return Err(Errno::NOENT.into());
        }
        let socket = connect_to(&self.layout, &self.layout.lookup_socket());
        let socket = socket.map_err(|_| Errno::NOENT)?;

        let lookups = Arc::clone(&self.lookups);
        let timeouts = Arc::clone(&self.timeouts);
        Ok(Some(Box::pin(async move {
            let began = Instant::now();
            let answer = ask(socket, name, limits).await;
            // The wait is not a pause of the thread.
            lookups.record(thread, name, Instant::now());

            match &answer {
                Ok(()) => timeouts.record_ready(name, began.elapsed()),
                Err(cause) if cause.kind() == io::ErrorKind::TimedOut => {
                    tracing::warn!(image = %name.id, "the edge did not check the image in time, so it is left to Nova");
                    timeouts.record_timeout(name, began.elapsed());
                }
                Err(_) => {}
            }
            answer.map_err(|_| io::Error::from(Errno::NOENT))
        })))
    }
}

/// Succeeds if the edge can serve the image.
async fn ask(socket: OwnedFd, name: ImageName, limits: LookupLimits) -> io::Result<()> {
    let exchange = async {
        let mut stream = UnixStream::from_std(socket.into())?;
        stream.write_all(&wire::encode_open(name)).await?;
        read_answer(stream, limits.without_progress).await
    };
    timeout(limits.in_all, exchange).await?
}

async fn read_answer(mut stream: UnixStream, stall_timeout: Duration) -> io::Result<()> {
    loop {
        match timeout(stall_timeout, stream.read_u8()).await?? {
            LOOKUP_PROGRESS => {}
            LOOKUP_READY => return Ok(()),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_base::ImageId;

    use super::*;

    #[test]
    fn boots_are_told_from_scans() {
        let name = |number: u8| ImageName::new(ImageId([number; 16]), &[0; 32]);
        let lookups = RecentLookups::default();
        let now = Instant::now();
        assert!(!lookups.record(1, name(0), now));
        assert!((1..20).all(|number| lookups.record(1, name(number), now)));
        assert!(!lookups.record(1, name(18), now), "a second look");
        assert!(lookups.record(1, name(0), now), "a second scan");

        assert!(!lookups.record(2, name(5), now), "another thread");
        lookups.record_open(name(5));
        assert!(!lookups.record(2, name(6), now), "the next boot");
        assert!(
            !lookups.record(2, name(7), now + FIRST_SCAN_PAUSE),
            "a third boot"
        );
        assert!(
            lookups.record(2, name(8), now + 2 * FIRST_SCAN_PAUSE),
            "a slow scan"
        );
        assert!(!lookups.record(1, name(7), now + SCAN_PAUSE));
    }
}

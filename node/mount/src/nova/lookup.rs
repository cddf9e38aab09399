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

use super::{NovaView, connection::connect_to, image::FIRST_OPEN_TIMEOUT, is_backing_file_unused};
use crate::{
    layout::ImageName,
    source::Admission,
    wire::{self, LOOKUP_PROGRESS, LOOKUP_READY},
};

/// The limit for a lookup while the edge makes progress. With the open that follows, it stays below Nova's
/// `service_down_time` less one heartbeat.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(18);
/// The longest pause between two lookups of one scan.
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
        *time = now;
        if names.contains(&name) {
            return false;
        }
        names.push_front(name);
        names.truncate(REMEMBERED_NAMES);
        names.len() > 1
    }

    /// Forgets the threads whose latest lookup has led to an open.
    pub(super) fn record_open(&self, name: ImageName) {
        let mut threads = self.0.lock();
        threads.retain(|_, (_, names)| names.front() != Some(&name));
    }
}

impl NovaView {
    /// Returns the wait for the edge's answer, or `None` if the image's files alone decide the lookup. That is so for a
    /// used image, and with an edge up to release 8cb8618e, which makes all files in advance.
    pub(super) fn ask_edge(&self, name: &str, thread: u32) -> io::Result<Option<Admission>> {
        let path = self.layout.lookup_socket();
        let found = self.find_file(name);
        if found.is_ok_and(|(_, metadata)| !is_backing_file_unused(&metadata))
            || self.metadata(&path).is_err()
        {
            return Ok(None);
        }

        let name: ImageName = name.parse().map_err(|_| Errno::NOENT)?;
        if self.timeouts.has_recent() || self.lookups.record(thread, name, Instant::now()) {
            return Err(Errno::NOENT.into());
        }
        let Ok(socket) = connect_to(&self.layout, &path) else {
            return Ok(None);
        };

        let lookups = Arc::clone(&self.lookups);
        let timeouts = Arc::clone(&self.timeouts);
        Ok(Some(Box::pin(async move {
            let answer = timeout(LOOKUP_TIMEOUT, read_answer(socket, name)).await;
            let answer = answer.unwrap_or_else(|elapsed| Err(elapsed.into()));
            // The wait is not a pause of the thread.
            lookups.record(thread, name, Instant::now());
            if matches!(&answer, Err(cause) if cause.kind() == io::ErrorKind::TimedOut) {
                tracing::warn!(image = %name.id, "the edge did not check the image in time, so it is left to Nova");
                timeouts.record();
            }
            answer.map_err(|_| io::Error::from(Errno::NOENT))
        })))
    }
}

/// Succeeds if the edge can serve the image.
async fn read_answer(socket: OwnedFd, name: ImageName) -> io::Result<()> {
    let mut stream = UnixStream::from_std(socket.into())?;
    stream.write_all(&wire::encode_open(name)).await?;
    loop {
        match timeout(FIRST_OPEN_TIMEOUT, stream.read_u8()).await?? {
            LOOKUP_PROGRESS => {}
            LOOKUP_READY => return Ok(()),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_registry::image::ImageId;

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
        assert!(!lookups.record(1, name(7), now + SCAN_PAUSE));
    }
}

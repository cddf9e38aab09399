//! Image data on its way out: the chunks of a range as one body.
//!
//! Bytes are slices of the cache's mapping and are never copied here. While one chunk goes to the
//! socket the next ones are fetched, within a bound. A chunk that cannot be had or proved ends the
//! body with an error: the connection breaks, and the client sees a broken transfer.

use std::{
    collections::VecDeque,
    future::Future,
    ops::Range,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, Cache, Cause, ChunkRef, Error, Found, Turn};
use http_body::{Body, Frame, SizeHint};
use tokio_util::task::AbortOnDropHandle;

use super::{
    chunk_use::ChunkUse, locations::Locations, reading::Names, recents::Recent, runs, slots::Slot,
    source::ChunkSource, trails::Trail,
};
use crate::app::App;

/// Bytes that a client which had to wait is sent at first.
const GREETING: usize = 64 << 10;

type Fetch = Pin<Box<dyn Future<Output = Result<Found, Error>> + Send>>;

enum Chunk {
    Fetching(Fetch, Turn),
    Ready(Bytes),
    /// Failed before its turn. It is asked for again when its turn comes: what fails ahead (every
    /// slot of the cache in use, say) may go well then.
    Failed,
}

/// A range of an image as a body. It holds its download slot for as long as it lives.
pub struct ChunkBody {
    app: Arc<App>,
    names: Names,
    locations: Arc<Locations>,
    chunks: Arc<ChunkUse>,
    /// What is still to be sent.
    range: Range<u64>,
    /// The chunk after the last of `queue`.
    next: u32,
    /// The chunk after the last of the range.
    end: u32,
    /// The chunks from the start of `range` on, as far as they were asked for.
    queue: VecDeque<Chunk>,
    /// How many are fetched beyond the first of them. There is none before the client has waited for one.
    trail: OnceLock<Arc<Trail>>,
    /// The client goes through the image range by range: more is fetched than it has asked for.
    goes_on: bool,
    /// The chunk that it waited for last.
    waited_for: Option<u32>,
    /// There was no slot for the last chunk that came: nothing is fetched ahead.
    cramped: bool,
    /// The first chunk was there: an answer with a body has begun.
    begun: bool,
    /// Bytes were sent.
    greeted: bool,
    /// Others go first, once.
    yields: bool,
    failed: bool,
    _slot: Slot,
}

impl ChunkBody {
    /// A body for `range`, which must lie within the image. Nothing is fetched yet.
    pub fn new(
        app: Arc<App>,
        names: Names,
        locations: Arc<Locations>,
        chunks: Arc<ChunkUse>,
        range: Range<u64>,
        slot: Slot,
    ) -> Self {
        let Range { start: next, end } = chunks_of(&range);
        Self {
            app,
            names,
            locations,
            chunks,
            range,
            next,
            end,
            queue: VecDeque::new(),
            trail: OnceLock::new(),
            goes_on: false,
            waited_for: None,
            cramped: false,
            begun: false,
            greeted: false,
            yields: false,
            failed: false,
            _slot: slot,
        }
    }

    /// The same for a part of the image, after which its client may want the next one.
    pub fn of_part(mut self) -> Self {
        if self.app.config.cache.read_ahead > 0 && !self.locations.are_near() {
            let client = self.locations.reader().client;
            let trails = &self.app.data.trails;
            let (trail, goes_on) = trails.of(self.locations.image(), client, &self.range);
            (self.trail, self.goes_on) = (trail.into(), goes_on);
        }
        self
    }

    /// Goes on with another range of the image, once all of the last one was given.
    pub fn go_to(&mut self, range: Range<u64>) {
        Range {
            start: self.next,
            end: self.end,
        } = chunks_of(&range);
        (self.range, self.goes_on) = (range, false);
    }

    /// Waits until the first chunk is there, so that what fails at once still gets a status.
    pub async fn first(&mut self) -> Result<(), Error> {
        if !self.range.is_empty() {
            self.chunks.ask();
            if let Some(trail) = self.trail.get() {
                trail.begin();
            }
            std::future::poll_fn(|cx| self.poll_front(cx))
                .await
                .inspect_err(|error| self.fail(error))?;
        }
        self.begun = true;
        self.app.data.counters.downloads.add(1);
        Ok(())
    }

    /// Brings the chunk at the start of the range to the front of the queue, ready, and meanwhile
    /// fetches ahead.
    fn poll_front(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match self.queue.front() {
            Some(Chunk::Fetching(..) | Chunk::Ready(_)) => {}
            Some(Chunk::Failed) => self.front_again(),
            None if self.next < self.end => {
                self.queue.push_back(self.chunk(self.next, Turn::Due));
                self.next += 1;
            }
            None => return Poll::Ready(Err(Error::BadManifest)),
        }
        let ahead = matches!(self.queue.front(), Some(Chunk::Fetching(_, Turn::Ahead)));
        let mut result = self.poll_due(cx);
        // It was fetched ahead, and its turn came before its failure.
        if ahead && matches!(result, Poll::Ready(Err(_))) {
            self.front_again();
            result = self.poll_due(cx);
        }
        for chunk in self.queue.iter_mut().skip(1) {
            poll_ahead(chunk, cx, &mut self.cramped);
        }
        let due = Some(chunk_index(self.range.start));
        if result.is_pending() && self.waited_for != due {
            self.waited_for = due;
            self.trail().wait(self.app.config.cache.read_ahead);
        }
        let ahead = self.trail.get().map_or(0, |trail| trail.ahead());
        // The first bytes come sooner while nothing else is fetched for this client.
        while self.begun && !self.cramped && self.next < self.end && self.queue.len() <= ahead {
            let mut chunk = self.chunk(self.next, Turn::Ahead);
            self.next += 1;
            poll_ahead(&mut chunk, cx, &mut self.cramped);
            self.queue.push_back(chunk);
        }
        if self.begun && !self.cramped && self.goes_on && self.next == self.end {
            self.go_beyond(ahead);
        }
        result
    }

    /// Fetches what comes after the range, as far as the rest of it leaves something of what is fetched ahead.
    fn go_beyond(&self, ahead: usize) {
        let left = (ahead + 1).saturating_sub(self.queue.len());
        let left = u32::try_from(left).unwrap_or(u32::MAX);
        if let Names::Known(known) = &self.names
            && left > 0
        {
            let next = self.end..self.end.saturating_add(left);
            self.trail().fetch(&self.app, known, &self.locations, next);
        }
    }

    fn trail(&self) -> &Arc<Trail> {
        self.trail.get_or_init(Arc::default)
    }

    /// Asks once more for the chunk at the front.
    fn front_again(&mut self) {
        let again = self.chunk(chunk_index(self.range.start), Turn::Due);
        self.queue.pop_front();
        self.queue.push_front(again);
    }

    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match self.queue.front_mut() {
            Some(front) => poll_chunk(front, cx, &mut self.cramped),
            None => Poll::Pending,
        }
    }

    fn chunk(&self, index: u32, turn: Turn) -> Chunk {
        let len = self.names.chunk_len(index);
        if let Names::Known(known) = &self.names {
            match known.manifest.chunk(index) {
                ChunkRef::Zero => {
                    self.chunks.hold(index, None);
                    return Chunk::Ready(zeros(len));
                }
                // The warm case: no source, no future.
                ChunkRef::Data(name) => {
                    if let Some((bytes, tier)) = self.app.cache.get_from(name) {
                        self.chunks.hold(index, Some(tier));
                        return Chunk::Ready(bytes);
                    }
                }
            }
        }
        self.chunks.miss();
        let offset = u64::from(index) * u64::from(CHUNK_SIZE);
        let (names, chunks) = (self.names.clone(), Arc::clone(&self.chunks));
        let locations = Arc::clone(&self.locations);
        let (app, trail) = (Arc::clone(&self.app), Arc::clone(self.trail()));
        let (began, run_end) = (Instant::now(), self.run_end(index).unwrap_or(offset));
        let fetch = async move {
            let chunk = names.chunk(index).await;
            let (found, from) = match chunk.map_err(|error| Error::Source(error.to_string()))? {
                ChunkRef::Zero => {
                    let found = Found {
                        bytes: zeros(len),
                        cause: Cause::Hit,
                        pooled: true,
                    };
                    (found, None)
                }
                ChunkRef::Data(name) => {
                    let source = ChunkSource::new(Arc::clone(&app), locations, name, offset);
                    let source = Arc::new(source.before(run_end));
                    let fill = app.cache.chunk(name, len, Arc::clone(&source), turn);
                    (fill.await?, source.gave())
                }
            };
            if found.cause > Cause::Shared {
                trail.come(began.elapsed());
            }
            chunks.because(index, found.cause, from);
            Ok(found)
        };
        let fetch: Fetch = match turn {
            Turn::Due => Box::pin(fetch),
            Turn::Ahead => Box::pin(by_itself(fetch)),
        };
        Chunk::Fetching(fetch, turn)
    }

    /// The offset up to which this node has to read every chunk after this one, as far as the client is quick enough for a
    /// run. `None`: it is not known, or its store has nothing of runs.
    fn run_end(&self, index: u32) -> Option<u64> {
        let first = self.locations.iter().next()?;
        let (Names::Known(known), true) = (&self.names, first.store.capabilities().long_ranges)
        else {
            return None;
        };
        let App { cache, cluster, .. } = &*self.app;
        let mut seen = vec![known.manifest.chunk(index)];
        let is_to_read = |next: &u32| match known.manifest.chunk(*next) {
            chunk @ ChunkRef::Data(name) if !seen.contains(&chunk) => {
                seen.push(chunk);
                let is_own = cluster
                    .as_ref()
                    .is_none_or(|cluster| cluster.owners(&name.0).is_empty());
                is_own && cache.count_held(&[name]) == 0
            }
            ChunkRef::Data(_) | ChunkRef::Zero => false,
        };
        let after = index + 1
            ..self
                .end
                .min((index + 1).checked_next_multiple_of(runs::LONGEST)?);
        let last = after
            .take(4 * self.trail().ahead().saturating_sub(1))
            .take_while(is_to_read)
            .last()?;
        Some(u64::from(last) * u64::from(CHUNK_SIZE) + u64::from(self.names.chunk_len(last)))
    }

    /// Takes the front chunk, which is ready, and gives the part of it that lies in the range.
    fn take(&mut self) -> Result<Bytes, Error> {
        let Some(Chunk::Ready(chunk)) = self.queue.pop_front() else {
            return Err(Error::BadManifest);
        };
        let expected = self.names.chunk_len(chunk_index(self.range.start));
        let mut part = within_chunk(&self.range, chunk.len());
        if chunk.len() as u64 != u64::from(expected) || part.is_empty() {
            return Err(Error::Damaged);
        }
        if !self.greeted && self.waited_for.is_some() && part.len() > GREETING {
            // Many may have waited for the same chunk: each gets its first bytes before one gets more.
            part.end = part.start + GREETING;
            self.queue.push_front(Chunk::Ready(chunk.clone()));
            self.yields = true;
        }
        self.greeted = true;
        self.range.start += part.len() as u64;
        if let Some(trail) = self.trail.get() {
            trail.give(part.len());
        }
        Ok(chunk.slice(part))
    }

    fn fail(&mut self, error: &Error) {
        self.failed = true;
        self.chunks.fail(error);
        self.queue.clear();
        let (image, offset) = (self.locations.image(), self.range.start);
        let said = &self.app.data.said;
        if self.begun {
            self.app.data.counters.downloads_broken.add(1);
            if said.first(image, "broken off") {
                tracing::error!(image.id = %image, offset, %error, "download broken off");
            }
        } else if said.first(image, "not begun") {
            tracing::error!(
                image.id = %image,
                offset,
                %error,
                "download refused: its first chunk cannot be had"
            );
        }
    }
}

/// Lets a fetch go on while nobody polls it: whatever memory it has must not wait for a client that
/// takes nothing. It ends with its handle.
fn by_itself(
    fetch: impl Future<Output = Result<Found, Error>> + Send + 'static,
) -> impl Future<Output = Result<Found, Error>> + Send {
    let task = AbortOnDropHandle::new(tokio::spawn(fetch));
    async move {
        let ended = |_| Err(Error::Source("a fetch ahead did not end".into()));
        task.await.unwrap_or_else(ended)
    }
}

/// Moves a chunk on that is not needed yet. Without a slot for it nothing more is fetched ahead.
fn poll_ahead(chunk: &mut Chunk, cx: &mut Context<'_>, cramped: &mut bool) {
    let mut outside = false;
    if let Poll::Ready(Err(Error::NoRoom)) = poll_chunk(chunk, cx, &mut outside) {
        *cramped = true;
    }
}

/// Moves a chunk on; a failed one stays failed until it is replaced. One that has come now says
/// whether the pool had no slot for it.
fn poll_chunk(
    chunk: &mut Chunk,
    cx: &mut Context<'_>,
    outside: &mut bool,
) -> Poll<Result<(), Error>> {
    let Chunk::Fetching(fetch, _) = chunk else {
        return Poll::Ready(Ok(()));
    };
    fetch.as_mut().poll(cx).map(|result| match result {
        Ok(found) => {
            *outside = !found.pooled;
            *chunk = Chunk::Ready(found.bytes);
            Ok(())
        }
        Err(error) => {
            *chunk = Chunk::Failed;
            Err(error)
        }
    })
}

fn zeros(len: u32) -> Bytes {
    Cache::zeros(usize::try_from(len).unwrap_or(usize::MAX))
}

/// The chunks that these bytes lie in.
pub(super) fn chunks_of(range: &Range<u64>) -> Range<u32> {
    match range.is_empty() {
        true => 0..0,
        false => chunk_index(range.start)..chunk_index(range.end - 1).saturating_add(1),
    }
}

/// The chunk that holds the byte at `offset`.
fn chunk_index(offset: u64) -> u32 {
    u32::try_from(offset / u64::from(CHUNK_SIZE)).unwrap_or(u32::MAX)
}

/// The bytes of a chunk of `len` bytes that `range`, which starts in that chunk, wants of it.
fn within_chunk(range: &Range<u64>, len: usize) -> Range<usize> {
    let start = usize::try_from(range.start % u64::from(CHUNK_SIZE)).unwrap_or(usize::MAX);
    let wanted = usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(usize::MAX);
    let end = start.saturating_add(wanted).min(len);
    start.min(end)..end
}

impl Body for ChunkBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        if this.failed || this.range.is_empty() {
            return Poll::Ready(None);
        }
        if std::mem::take(&mut this.yields) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(trail) = this.trail.get() {
            trail.ask();
        }
        let ready = match this.poll_front(cx) {
            Poll::Ready(result) => result,
            Poll::Pending => return Poll::Pending,
        };
        Poll::Ready(Some(match ready.and_then(|()| this.take()) {
            Ok(part) => {
                this.app.data.counters.download_bytes.add(part.len() as u64);
                Ok(Frame::data(part))
            }
            Err(error) => {
                this.fail(&error);
                Err(error)
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        !self.failed && self.range.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.range.end - self.range.start)
    }
}

impl Drop for ChunkBody {
    fn drop(&mut self) {
        let (image, now) = (self.locations.image(), self.app.registry.clock());
        self.app.data.recents.note(Recent {
            image,
            at: now,
            chunks: Arc::clone(&self.chunks),
        });
        if !self.begun {
            return;
        }
        if !self.failed && !self.range.is_empty() {
            self.app.data.counters.downloads_left.add(1);
        }
        let (manifest, hit) = (self.names.manifest(), self.chunks.is_hit());
        let cached = &self.app.data.cached;
        cached.note_read(image, manifest, hit, now);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_parts_of_the_chunks_make_up_the_range(
            length in 1..(5 * u64::from(CHUNK_SIZE)),
            a: u64,
            b: u64,
        ) {
            let (a, b) = (a % length, b % length);
            let wanted = a.min(b)..a.max(b) + 1;
            let mut rest = wanted.clone();
            while !rest.is_empty() {
                let index = chunk_index(rest.start);
                let begin = u64::from(index) * u64::from(CHUNK_SIZE);
                let len = (length - begin).min(u64::from(CHUNK_SIZE));
                let part = within_chunk(&rest, usize::try_from(len).unwrap());
                prop_assert!(!part.is_empty());
                prop_assert_eq!(begin + part.start as u64, rest.start);
                prop_assert!(part.end as u64 <= len);
                rest.start += part.len() as u64;
                prop_assert!(rest.start <= wanted.end);
            }
            prop_assert_eq!(rest.start, wanted.end);
        }
    }

    #[test]
    fn a_short_chunk_gives_no_bytes_beyond_it() {
        let size = u64::from(CHUNK_SIZE);
        assert_eq!(within_chunk(&(10..20), 15), 10..15);
        assert!(within_chunk(&(10..20), 10).is_empty());
        assert!(within_chunk(&(10..20), 3).is_empty());
        assert_eq!(within_chunk(&(size + 1..size + 3), 1 << 20), 1..3);
    }
}

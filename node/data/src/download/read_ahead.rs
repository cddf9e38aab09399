//! Sizes a downloading client's read-ahead window: the number of chunks that are fetched before the client needs them.
//! The aim is that chunks arrive just in time and no more are fetched than needed.
//!
//! The window doubles each time the client has to wait. The ideal size is the time to fetch a chunk divided by the time
//! the client takes to consume one. While the window is more than twice that size, it shrinks by one for each chunk
//! consumed.

use std::time::{Duration, Instant};

use glimpse_cache::CHUNK_SIZE;

/// Smoothing of the moving averages of fetch and consume times: a new sample has weight `1 / SMOOTHING_DIVISOR`.
const SMOOTHING_DIVISOR: u32 = 4;

/// A gap this long between two range requests counts as idle time and is left out of the client's measured speed.
const IDLE_GAP: Duration = Duration::from_secs(1);

/// How many chunks to fetch ahead of one downloading client. It stays at zero until the client first has to wait.
#[derive(Debug, Default)]
pub(crate) struct ReadAheadWindow {
    chunks: usize,
    /// Moving average of the time to fetch a chunk.
    fetch_time: Option<Duration>,
    /// Moving average of the time the client takes to consume a chunk's worth of bytes.
    consume_time: Option<Duration>,
    /// Bytes that the client has consumed since its speed was last sampled, and the time it took for them.
    consumed: (u64, Duration),
    /// When the client last received data. Cleared when it asks for more.
    last_sent_at: Option<Instant>,
}

impl ReadAheadWindow {
    /// Returns how many chunks to fetch beyond the one being read.
    pub(crate) fn chunks(&self) -> usize {
        self.chunks
    }

    /// Doubles the window, raises it to `min_chunks`, and then caps it at `max_chunks`. Called when the client has to wait
    /// for a chunk.
    pub(crate) fn grow(&mut self, min_chunks: usize, max_chunks: usize) {
        self.chunks = (2 * self.chunks).max(min_chunks).min(max_chunks);
    }

    /// Records how long a chunk took to fetch.
    pub(crate) fn record_fetch_time(&mut self, after: Duration) {
        self.fetch_time = Some(moving_average(self.fetch_time, after));
    }

    /// Records that the client has requested another range.
    pub(crate) fn record_new_range(&mut self, now: Instant) {
        let is_recent = |sent_at: &Instant| now.saturating_duration_since(*sent_at) < IDLE_GAP;
        self.last_sent_at = self.last_sent_at.filter(is_recent);
        self.record_client_ready(now);
    }

    /// Records that the client is ready for more data, which ends the time measured for consuming the last bytes.
    pub(crate) fn record_client_ready(&mut self, now: Instant) {
        if let Some(sent_at) = self.last_sent_at.take() {
            self.consumed.1 += now.saturating_duration_since(sent_at);
        }
    }

    /// Records that `bytes` were handed to the client, and shrinks the window if it is larger than needed.
    pub(crate) fn record_sent(&mut self, bytes: usize, now: Instant) {
        self.last_sent_at = Some(now);
        self.consumed.0 += bytes as u64;
        if self.consumed.0 < u64::from(CHUNK_SIZE) {
            return;
        }
        let (bytes, took) = std::mem::take(&mut self.consumed);
        let took = took.mul_f64(f64::from(CHUNK_SIZE) / bytes as f64);
        let consume_time = moving_average(self.consume_time, took);
        self.consume_time = Some(consume_time);
        if let Some(fetch_time) = self.fetch_time {
            let needed = fetch_time.as_nanos() / consume_time.as_nanos().max(1);
            if self.chunks as u128 > 2 * needed + 1 {
                self.chunks -= 1;
            }
        }
    }
}

fn moving_average(before: Option<Duration>, last: Duration) -> Duration {
    before.map_or(last, |before| {
        before - before / SMOOTHING_DIVISOR + last / SMOOTHING_DIVISOR
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_WINDOW: usize = 8;

    /// Simulates a reader that consumes each chunk in `consume_time` ms while each fetch needs `fetch_time` ms.
    fn simulate_reader(
        ahead: &mut ReadAheadWindow,
        chunks: usize,
        consume_time: u64,
        fetch_time: u64,
    ) {
        let mut now = Instant::now();
        for _ in 0..chunks {
            ahead.record_fetch_time(Duration::from_millis(fetch_time));
            ahead.record_sent(CHUNK_SIZE as usize, now);
            now += Duration::from_millis(consume_time);
            ahead.record_client_ready(now);
        }
    }

    #[test]
    fn window_starts_at_minimum_but_respects_maximum() {
        for (max_chunks, expected) in [(8, [4, 8]), (2, [2, 2]), (0, [0, 0])] {
            let mut window = ReadAheadWindow::default();
            for chunks in expected {
                window.grow(4, max_chunks);
                assert_eq!(window.chunks(), chunks);
            }
        }
    }

    #[test]
    fn read_ahead_window_adapts_to_reader_speed() {
        let mut ahead = ReadAheadWindow::default();
        simulate_reader(&mut ahead, 100, 10, 10);
        assert_eq!(ahead.chunks(), 0, "nobody waited");
        for expected in [1, 2, 4, 8, 8] {
            ahead.grow(1, MAX_WINDOW);
            assert_eq!(ahead.chunks(), expected);
        }
        // The store slows down while the reader keeps its speed, so the reader has to wait again.
        simulate_reader(&mut ahead, 100, 10, 100);
        ahead.grow(1, MAX_WINDOW);
        simulate_reader(&mut ahead, 100, 10, 100);
        assert_eq!(ahead.chunks(), MAX_WINDOW);
        // The store speeds up.
        simulate_reader(&mut ahead, 100, 10, 20);
        assert_eq!(ahead.chunks(), 5);
        // The reader becomes slower than the store.
        simulate_reader(&mut ahead, 100, 100, 20);
        assert_eq!(ahead.chunks(), 1);
        ahead.grow(1, MAX_WINDOW);
        assert_eq!(ahead.chunks(), 2);
        ahead.grow(1, 0);
        assert_eq!(ahead.chunks(), 0, "it is switched off");
    }

    #[test]
    fn slow_small_ranges_shrink_read_ahead_window() {
        let mut ahead = ReadAheadWindow::default();
        let mut now = Instant::now();
        ahead.grow(1, MAX_WINDOW);
        ahead.grow(1, MAX_WINDOW);
        ahead.record_fetch_time(Duration::from_millis(10));
        // The 16 ranges that make up a chunk take 160 ms.
        for _ in 0..16 * 10 {
            ahead.record_sent(CHUNK_SIZE as usize / 16, now);
            now += Duration::from_millis(10);
            ahead.record_client_ready(now);
            // A repeated poll must not add to the measured time.
            ahead.record_client_ready(now + Duration::from_secs(1));
        }
        assert_eq!(ahead.chunks(), 1);
    }
    #[test]
    fn idle_gap_does_not_shrink_read_ahead_window() {
        let mut ahead = ReadAheadWindow::default();
        let mut now = Instant::now();
        for _ in 0..4 {
            ahead.grow(1, MAX_WINDOW);
        }
        simulate_reader(&mut ahead, 100, 10, 100);
        ahead.record_sent(CHUNK_SIZE as usize, now);
        now += Duration::from_secs(600);
        ahead.record_new_range(now);
        simulate_reader(&mut ahead, 100, 10, 100);
        assert_eq!(ahead.chunks(), MAX_WINDOW);
    }
}

//! Measures how fast chunks arrive while the link is busy with them.
//!
//! The clock runs from the start of a frame's payload to its end, so neither a round trip nor the sender's time to read
//! and compress the chunk counts. Frames that overlap share the link, and so count together.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The first bytes after an idle period do not count, because traffic shapers and buffers pass them on at once.
const BURST_BYTES: usize = 128 << 10;

/// The rate is known once this many bytes have counted.
const MIN_BYTES: usize = 512 << 10;

/// Whenever this many bytes have counted, they lose half their weight.
const MAX_BYTES: usize = 8 << 20;

/// The recent rate of one link.
#[derive(Default)]
pub(crate) struct RateMeter(Mutex<State>);

#[derive(Default)]
struct State {
    transfers: usize,
    /// The bytes since the link was last idle, and when the latest of them arrived.
    busy_bytes: usize,
    arrived_at: Option<Instant>,
    counted_bytes: usize,
    counted_time: Duration,
}

/// Keeps the link busy until it is dropped.
pub(super) struct MeteredTransfer<'a>(&'a RateMeter);

impl RateMeter {
    pub(super) fn begin_transfer(&self) -> MeteredTransfer<'_> {
        self.0.lock().transfers += 1;
        MeteredTransfer(self)
    }

    /// Returns the rate in bytes per second, or `None` if too little has arrived.
    pub(super) fn rate(&self) -> Option<u64> {
        let state = self.0.lock();
        let rate = state.counted_bytes as f64 / state.counted_time.as_secs_f64();
        (state.counted_bytes >= MIN_BYTES).then_some(rate as u64)
    }
}

impl MeteredTransfer<'_> {
    pub(super) fn record(&self, bytes: usize) {
        let mut state = self.0.0.lock();
        let now = Instant::now();
        if let Some(previous) = state.arrived_at.replace(now)
            && state.busy_bytes >= BURST_BYTES
        {
            state.counted_bytes += bytes;
            state.counted_time += now - previous;
        }
        state.busy_bytes = state.busy_bytes.saturating_add(bytes);

        if state.counted_bytes >= MAX_BYTES {
            state.counted_bytes /= 2;
            state.counted_time /= 2;
        }
    }
}

impl Drop for MeteredTransfer<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.transfers -= 1;
        if state.transfers == 0 {
            state.busy_bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const PIECE_BYTES: usize = 64 << 10;

    /// Receives a frame of `pieces` after a round trip, over a link that passes the first two at once.
    async fn receive(meter: &RateMeter, pieces: usize, millis_per_piece: u64) {
        advance(Duration::from_millis(30)).await;
        let transfer = meter.begin_transfer();
        for number in 0..pieces {
            if number >= 2 {
                advance(Duration::from_millis(millis_per_piece)).await;
            }
            transfer.record(PIECE_BYTES);
        }
    }

    fn pieces_per_second(meter: &RateMeter) -> Option<u64> {
        Some((meter.rate()? as f64 / PIECE_BYTES as f64).round() as u64)
    }

    #[tokio::test(start_paused = true)]
    async fn rate_ignores_round_trips_and_bursts_and_follows_changes() {
        let meter = RateMeter::default();
        for _ in 0..100 {
            receive(&meter, 2, 5).await;
        }
        assert_eq!(meter.rate(), None);

        receive(&meter, 16, 5).await;
        assert_eq!(pieces_per_second(&meter), Some(200));

        for _ in 0..64 {
            receive(&meter, 16, 1).await;
        }
        assert_eq!(pieces_per_second(&meter), Some(1000));
    }
}

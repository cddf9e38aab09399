//! The input queue of the Raft thread, which takes everything queued at once with one wake-up.
//!
//! Client requests and peer messages have separate limits, so that a flood of reads cannot crowd out heartbeats.

use std::{mem, sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex};
use raft::eraftpb::Entry;

use crate::{LogIndex, Unavailable, proposals::Responder, transport::Message};

/// Maximum number of queued peer messages. Further ones are dropped, which Raft tolerates like any network loss.
const MAX_MESSAGES: usize = 4096;
/// A peer message is dropped if the queued messages already have this many bytes.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The queued input that the Raft thread takes in one iteration (turn) of its loop.
pub(crate) struct Input<O> {
    pub(crate) proposals: Vec<(Entry, Responder<O>)>,
    pub(crate) reads: Vec<Responder<LogIndex>>,
    pub(crate) messages: Vec<Message>,
    message_bytes: usize,
    /// A requested leadership transfer. The inner value is the target, or `None` for the best candidate.
    pub(crate) transfer_target: Option<Option<u64>>,
    /// A peer whose process has exited.
    pub(crate) exited_peer: Option<u64>,
    pub(crate) stop: bool,
}

impl<O> Default for Input<O> {
    fn default() -> Self {
        Self {
            proposals: Vec::new(),
            reads: Vec::new(),
            messages: Vec::new(),
            message_bytes: 0,
            transfer_target: None,
            exited_peer: None,
            stop: false,
        }
    }
}

impl<O> Input<O> {
    fn is_empty(&self) -> bool {
        self.request_count() == 0
            && self.messages.is_empty()
            && self.transfer_target.is_none()
            && self.exited_peer.is_none()
            && !self.stop
    }

    fn request_count(&self) -> usize {
        self.proposals.len() + self.reads.len()
    }
}

struct State<O> {
    input: Input<O>,
    /// Number of proposals and reads that the Raft thread had taken but not completed when it last took input.
    in_flight: usize,
    /// Why the inbox is closed. It is set when the thread stops taking input.
    closed: Option<Arc<str>>,
}

/// A bounded queue for all input of the Raft thread, which drains it completely in each turn.
pub(crate) struct Inbox<O> {
    state: Mutex<State<O>>,
    not_empty: Condvar,
    capacity: usize,
}

impl<O> Inbox<O> {
    /// Creates an inbox that allows at most `capacity` pending proposals and reads in total.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            state: Mutex::new(State {
                input: Input::default(),
                in_flight: 0,
                closed: None,
            }),
            not_empty: Condvar::new(),
            capacity,
        }
    }

    /// Adds a request without waking the thread. Fails if the inbox is closed or full.
    fn enqueue_request<T>(&self, put: impl FnOnce(&mut Input<O>) -> T) -> Result<T, Unavailable> {
        let mut state = self.state.lock();
        if let Some(reason) = &state.closed {
            return Err(Unavailable::Stopped(reason.clone()));
        }
        if state.input.request_count().saturating_add(state.in_flight) >= self.capacity {
            return Err(Unavailable::Overloaded);
        }
        Ok(put(&mut state.input))
    }

    /// Queues a proposal without waking the thread. Returns true if it is the only queued proposal. The caller must
    /// then call [`Inbox::wake`], and may delay that to let more requests arrive.
    pub(crate) fn propose(
        &self,
        proposal: Entry,
        responder: Responder<O>,
    ) -> Result<bool, Unavailable> {
        self.enqueue_request(|input| {
            input.proposals.push((proposal, responder));
            input.proposals.len() == 1
        })
    }

    /// Queues a read without waking the thread. Returns true if it is the only queued read, in which case the caller
    /// must wake the thread.
    pub(crate) fn enqueue_read(&self, responder: Responder<LogIndex>) -> Result<bool, Unavailable> {
        self.enqueue_request(|input| {
            input.reads.push(responder);
            input.reads.len() == 1
        })
    }

    /// Wakes the Raft thread so that it takes the queued input.
    pub(crate) fn wake(&self) {
        self.not_empty.notify_one();
    }

    /// Queues a peer's message, or drops it if the inbox is closed or full.
    pub(crate) fn enqueue_peer_message(&self, message: Message) {
        let mut state = self.state.lock();
        if state.closed.is_some() {
            return;
        }
        let input = &mut state.input;
        let has_room =
            input.messages.len() < MAX_MESSAGES && input.message_bytes < MAX_MESSAGE_BYTES;
        if has_room {
            input.message_bytes += message.body.len();
            input.messages.push(message);
            drop(state);
            self.not_empty.notify_one();
        }
    }

    /// Requests a leadership transfer. See [`crate::core::Core::hand_over`].
    pub(crate) fn transfer_leadership(&self, to: Option<u64>) {
        self.state.lock().input.transfer_target = Some(to);
        self.not_empty.notify_one();
    }

    /// Reports that a peer's process has exited.
    pub(crate) fn report_peer_exit(&self, peer: u64) {
        self.state.lock().input.exited_peer = Some(peer);
        self.not_empty.notify_one();
    }

    /// Asks the Raft thread to stop.
    pub(crate) fn stop(&self) {
        self.state.lock().input.stop = true;
        self.not_empty.notify_one();
    }

    /// Takes all queued input, waiting up to `wait` if there is none. `in_flight` is the number of proposals and reads
    /// still pending in the thread.
    pub(crate) fn wait_and_drain(&self, wait: Duration, in_flight: usize) -> Input<O> {
        let mut state = self.state.lock();
        state.in_flight = in_flight;
        if state.input.is_empty() {
            // A spurious wake-up is harmless: it only starts a turn early.
            self.not_empty.wait_for(&mut state, wait);
        }
        let input = mem::take(&mut state.input);
        state.in_flight = in_flight + input.request_count();
        input
    }

    /// Returns true if no input is queued.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().input.is_empty()
    }

    /// Rejects all further requests with `reason`, and returns the input that was still queued.
    pub(crate) fn close(&self, reason: Arc<str>) -> Input<O> {
        let mut state = self.state.lock();
        state.closed = Some(reason);
        mem::take(&mut state.input)
    }
}

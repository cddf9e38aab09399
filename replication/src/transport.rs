//! The interface for sending Raft messages and snapshots to peers. Delivery is not guaranteed.

use std::{
    fmt, io,
    sync::{Arc, Weak},
};

/// The state of a state machine at one index, unaffected by later writes. It may be large, so it is streamed separately
/// from the Raft message that announces it.
pub trait Snapshot: Send + Sync + 'static {
    /// Returns a reader positioned at the start. Every reader yields the same bytes.
    fn read(&self) -> io::Result<Box<dyn io::Read + Send + '_>>;
}

impl Snapshot for Vec<u8> {
    fn read(&self) -> io::Result<Box<dyn io::Read + Send + '_>> {
        Ok(Box::new(self.as_slice()))
    }
}

/// A snapshot attached to a message. Its transfer counts as in progress while this value or a clone of it exists.
#[derive(Clone)]
pub struct Attached {
    /// The snapshot's data.
    pub snapshot: Arc<dyn Snapshot>,
    transfer: Arc<()>,
}

impl Attached {
    /// Wraps a snapshot for sending with one message.
    pub fn new(snapshot: Arc<dyn Snapshot>) -> Self {
        Self {
            snapshot,
            transfer: Arc::default(),
        }
    }

    /// Returns a weak reference that stays alive while this value or a clone of it exists.
    pub(crate) fn transfer_watcher(&self) -> Weak<()> {
        Arc::downgrade(&self.transfer)
    }
}

impl fmt::Debug for Attached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Attached")
    }
}

/// One Raft message, encoded.
#[derive(Debug, Clone)]
pub struct Message {
    /// Raft id of the sender.
    pub from: u64,
    /// Raft id of the receiver.
    pub to: u64,
    /// The encoded message.
    pub body: Vec<u8>,
    /// Whether the sender must not queue this message behind large ones, as for a heartbeat or a vote. The receiver
    /// ignores this flag.
    pub urgent: bool,
    /// For a snapshot message, the data that replaces the receiver's state. A snapshot message without data is dropped.
    pub snapshot: Option<Attached>,
}

/// Sends messages to peers. An implementation may lose messages, but must never block.
pub trait Transport: Send + 'static {
    /// Sends each message to its receiver without waiting for delivery.
    fn send(&mut self, messages: Vec<Message>);
}

/// The transport for a group with one member. It discards all messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoPeers;

impl Transport for NoPeers {
    fn send(&mut self, _messages: Vec<Message>) {}
}

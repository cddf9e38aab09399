//! Simulates a whole cluster on one thread from one seed: the cores, their disks, and a network that can lose, delay
//! and reorder messages and be partitioned.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Invariants, Random, SimDisk};
use crate::{
    Beginning, Config, Fault, LogIndex, MemberChange, StartError, StateMachine, Unavailable,
    core::{Core, Parts},
    transport::{Message, Transport},
};

/// A transport that collects the messages that cores send.
#[derive(Debug, Clone, Default)]
pub struct SimTransport(Arc<Mutex<Vec<Message>>>);

impl SimTransport {
    /// Takes all messages sent since the last call.
    pub fn take(&self) -> Vec<Message> {
        mem::take(&mut self.0.lock())
    }
}

impl Transport for SimTransport {
    fn send(&mut self, messages: Vec<Message>) {
        let sent = messages.into_iter().filter_map(|mut message| {
            if let Some(attached) = &mut message.snapshot {
                // Copy the snapshot, so that it arrives complete even if the sender crashes.
                let mut bytes = Vec::new();
                let mut read = attached.snapshot.read().ok()?;
                read.read_to_end(&mut bytes).ok()?;
                drop(read);
                attached.snapshot = Arc::new(bytes);
            }
            Some(message)
        });
        self.0.lock().extend(sent);
    }
}

/// One simulated node.
pub struct Member<M: StateMachine> {
    /// The disk that holds the node's log.
    pub disk: SimDisk,
    /// The running core, or `None` while the node is down.
    pub core: Option<Core<M>>,
    /// The fault that stopped the node, if any.
    pub fault: Option<Fault>,
}

/// The receiver for a request's response.
pub type ResponseReceiver<T> = oneshot::Receiver<Result<T, Unavailable>>;

/// Several nodes and the network between them. Each [`Cluster::step`] is one tick of time.
pub struct Cluster<M: StateMachine> {
    /// The nodes by raft id.
    pub members: BTreeMap<u64, Member<M>>,
    /// The source of all randomness in the run.
    pub random: Random,
    /// The percentage of messages that are lost.
    pub loss_percent: u64,
    /// Maximum number of steps that a message takes. A value above 1 also reorders messages.
    pub max_delay: u64,
    /// Pairs of nodes (from, to) between which all messages are dropped.
    pub blocked_links: BTreeSet<(u64, u64)>,
    invariants: Invariants,
    transport: SimTransport,
    in_flight: Vec<(u64, Message)>,
    now: u64,
    founders: Vec<u64>,
    config: Box<dyn Fn(u64) -> Config>,
    open: Box<dyn FnMut(u64) -> M>,
}

impl<M: StateMachine> Cluster<M> {
    /// Starts nodes 1 to `size`. `open` returns a node's state machine as it would be after a power failure.
    pub fn new(
        seed: u64,
        size: u64,
        config: impl Fn(u64) -> Config + 'static,
        open: impl FnMut(u64) -> M + 'static,
    ) -> Result<Self, StartError> {
        let mut cluster = Self {
            members: BTreeMap::new(),
            random: Random::new(seed),
            loss_percent: 0,
            max_delay: 1,
            blocked_links: BTreeSet::new(),
            invariants: Invariants::default(),
            transport: SimTransport::default(),
            in_flight: Vec::new(),
            now: 0,
            founders: (1..=size).collect(),
            config: Box::new(config),
            open: Box::new(open),
        };
        for id in 1..=size {
            cluster.add(id)?;
        }
        Ok(cluster)
    }

    /// Adds and starts a node with an empty disk. A node that is not a founding member waits to be added to the group.
    pub fn add(&mut self, id: u64) -> Result<(), StartError> {
        let member = Member {
            disk: SimDisk::default(),
            core: None,
            fault: None,
        };
        self.members.insert(id, member);
        self.start(id)
    }

    /// Starts a node that is down.
    pub fn start(&mut self, id: u64) -> Result<(), StartError> {
        let beginning = if self.founders.contains(&id) {
            Beginning::Group(self.founders.clone())
        } else {
            Beginning::Joining
        };
        let Some(member) = self.members.get_mut(&id) else {
            return Ok(());
        };
        member.fault = None;
        member.core = Some(Core::new(Parts {
            config: Config {
                beginning,
                ..(self.config)(id)
            },
            disk: Arc::new(member.disk.clone()),
            transport: Box::new(self.transport.clone()),
            machine: (self.open)(id),
            seed: self.random.next_u64(),
        })?);
        Ok(())
    }

    /// Cuts a node's power. Its disk keeps a random part of the unsynced writes.
    pub fn power_cut(&mut self, id: u64) {
        if let Some(member) = self.members.get_mut(&id) {
            member.core = None;
            member.fault = None;
            member.disk.power_cut(&mut self.random);
        }
    }

    /// Partitions a node from all others.
    pub fn isolate(&mut self, id: u64) {
        for other in self.members.keys() {
            self.blocked_links.insert((id, *other));
            self.blocked_links.insert((*other, id));
        }
    }

    /// Removes all partitions, message loss and extra delay.
    pub fn heal(&mut self) {
        self.blocked_links.clear();
        self.loss_percent = 0;
        self.max_delay = 1;
    }

    /// Returns a node's core, or `None` if the node is down.
    pub fn core(&mut self, id: u64) -> Option<&mut Core<M>> {
        self.members.get_mut(&id)?.core.as_mut()
    }

    /// Returns the node that considers itself leader. If there are several, returns one with the highest term.
    pub fn leader(&self) -> Option<u64> {
        self.members
            .iter()
            .filter_map(|(id, member)| Some((*id, member.core.as_ref()?.status())))
            .filter(|(_, status)| status.leads)
            .max_by_key(|(_, status)| status.term)
            .map(|(id, _)| id)
    }

    /// Proposes a command on a node. Returns `None` if the node is down.
    pub fn propose(&mut self, id: u64, command: Bytes) -> Option<ResponseReceiver<M::Outcome>> {
        let (answer, answered) = oneshot::channel();
        self.core(id)?.propose(command, answer);
        Some(answered)
    }

    /// Proposes a membership change on a node. Returns `None` if the node is down.
    pub fn change_members(
        &mut self,
        id: u64,
        change: &MemberChange,
    ) -> Option<ResponseReceiver<M::Outcome>> {
        let (answer, answered) = oneshot::channel();
        self.core(id)?.change_members(change, answer);
        Some(answered)
    }

    /// Starts a linearizable read on a node. Returns `None` if the node is down.
    pub fn read(&mut self, id: u64) -> Option<ResponseReceiver<LogIndex>> {
        let (answer, answered) = oneshot::channel();
        self.core(id)?.read(answer);
        Some(answered)
    }

    /// Delivers the messages that are due, and returns the nodes that received any.
    fn deliver(&mut self) -> BTreeSet<u64> {
        let now = self.now;
        let mut arrived = Vec::new();
        let mut heard = BTreeSet::new();
        arrived.extend(self.in_flight.extract_if(.., |(due, _)| *due <= now));
        while !arrived.is_empty() {
            let next = if self.max_delay > 1 {
                self.random.below(arrived.len() as u64) as usize
            } else {
                0
            };
            let (_, message) = arrived.remove(next);
            if !self.blocked_links.contains(&(message.from, message.to))
                && let Some(core) = self.core(message.to)
            {
                core.receive(&message);
                heard.insert(message.to);
            }
        }
        heard
    }

    fn collect_sent(&mut self) {
        for message in self.transport.take() {
            if self.random.below(100) < self.loss_percent {
                continue;
            }
            let due = self.now + 1 + self.random.below(self.max_delay.max(1));
            self.in_flight.push((due, message));
        }
    }

    /// Advances every node by one tick: delivers messages, steps the cores and collects what they send. A node whose
    /// core has a fault goes down.
    pub fn step(&mut self) {
        self.now += 1;
        let heard = self.deliver();
        for (id, member) in &mut self.members {
            if let Some(core) = &mut member.core {
                core.tick();
                match core.step() {
                    Ok(()) => self.invariants.check(core, heard.contains(id)),
                    Err(fault) => {
                        core.fail(&Unavailable::Stopped(fault.to_string().into()));
                        member.fault = Some(fault);
                        member.core = None;
                    }
                }
            }
        }
        self.collect_sent();
    }
}

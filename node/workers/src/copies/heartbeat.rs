//! The worker that tells the other nodes that this node is up, and which disks it has.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use glimpse_data::{
    copies::roster::{HEARTBEATS_PER_TIMEOUT, Heartbeat, Roster, heartbeat_note, read_heartbeat},
    worker_state::MissedHeartbeats,
};
use glimpse_http::faults::FaultKind;
use glimpse_registry::Error;
use tokio::time::Instant;

use crate::{
    Progress, Report, StepError, Worker, copies::storage_context::StorageContext,
    framework::member_faults::Needs,
};

/// How often to check whether a directory has returned or has another ID.
const DIRECTORY_POLL: Duration = Duration::from_secs(1);

/// The worker that writes this node's heartbeat and tracks which other nodes are silent.
pub(crate) struct HeartbeatWorker {
    storage: Arc<StorageContext>,
    has_written: bool,
    /// The IDs of each file store's directories, and when they were last read.
    last_read: BTreeMap<String, (BTreeSet<String>, Instant)>,
    /// The IDs of each file store's directories in the last heartbeat. The set is empty if they were missing.
    reported: BTreeMap<String, BTreeSet<String>>,
    /// Whether the next heartbeat is ahead of its time, and so does not count as one that other nodes have missed.
    is_early: bool,
}

impl HeartbeatWorker {
    /// Creates the worker. Returns `None` on a standalone node.
    pub(crate) fn new(storage: Arc<StorageContext>) -> Option<Self> {
        storage.node.is_some().then_some(Self {
            storage,
            has_written: false,
            last_read: BTreeMap::new(),
            reported: BTreeMap::new(),
            is_early: false,
        })
    }

    async fn write_heartbeat(&mut self) -> Result<(), Error> {
        let registry = &self.storage.registry;
        // A member that is too far behind to serve reads must count as down, so that others take over its work. It
        // would also compare the IDs of its directories with outdated ones.
        registry.confirm().await?;

        let roster = self.storage.roster(&registry.read_local())?;
        let mut disks = BTreeMap::<String, BTreeSet<String>>::new();
        for (name, named) in &self.storage.stores.by_name {
            if named.elsewhere.is_none() {
                continue;
            }
            let mut ids = self.storage.machine.disks(name).await;
            if !ids.is_empty() {
                self.last_read
                    .insert(name.clone(), (ids.clone(), Instant::now()));
            } else if named.health.is_hung()
                && let Some((known, at)) = self.last_read.get(name)
                && at.elapsed() < self.storage.config.node_down_timeout
            {
                // The peers replace the copies of a missing directory. Give it as long to return as a stopped node.
                ids.clone_from(known);
            } else if let Some(shared) = last_shared_directories(&roster, name) {
                // Only the mount is lost, or the nodes that share it are down. Without this node's report, the share
                // would look like a peer's own disk, and uploads to it would wait for a second copy.
                ids.clone_from(shared);
            }
            disks.insert(name.clone(), ids);
        }
        self.reported.clone_from(&disks);
        disks.retain(|_, ids| !ids.is_empty());

        let mut full: BTreeSet<String> = {
            let mut full = self.storage.worker_state.full_stores.lock();
            full.retain(|_, at| at.elapsed() < self.storage.config.quarantine);
            full.keys().cloned().collect()
        };
        // A directory that cannot be written for another reason must not be chosen for new copies either.
        let faults = self.storage.machine.member_faults();
        for name in disks.keys() {
            let mut own = faults.own.iter();
            if own.any(|fault| fault.kind == FaultKind::StoreWrites && fault.subject == *name)
                && faults.should_leave(Needs::Store(name))
            {
                full.insert(name.clone());
            }
        }

        let has_torn_write = self.storage.machine.has_torn_write().await;

        let heartbeat = Heartbeat {
            time: registry.time(),
            disks,
            full,
            spooled: self.storage.worker_state.spooled.lock().len(),
            has_torn_write,
            zone: self.storage.zone.clone(),
        };
        heartbeat_note(registry.node())
            .put(registry, &heartbeat)
            .await
    }

    /// Resolves once a missing directory has returned, or a directory has another ID. Until the next heartbeat, uploads
    /// to it fail, or the nodes are wrong about who shares it.
    async fn wait_for_directory_change(&self) {
        loop {
            tokio::time::sleep(DIRECTORY_POLL).await;
            for (name, reported) in &self.reported {
                let ids = self.storage.machine.disks(name).await;
                if !ids.is_empty() && ids != *reported {
                    return;
                }
            }
        }
    }

    fn track_missed_heartbeats(&self) -> Result<(), Error> {
        let view = self.storage.registry.read_local();
        let mut missed = self.storage.worker_state.missed_heartbeats.lock();
        let mut now = BTreeMap::new();
        for node in view.cluster()?.live() {
            let last = read_heartbeat(&view, node.raft_id)?.time;
            let before = missed.get(&node.raft_id).filter(|was| was.last == last);
            let beats = before.map_or(0, |was| was.beats.saturating_add(1));
            if beats == HEARTBEATS_PER_TIMEOUT {
                tracing::warn!(
                    peer.name = node.name,
                    "a node is down; other nodes take over its work"
                );
            }
            now.insert(node.raft_id, MissedHeartbeats { last, beats });
        }
        *missed = now;
        Ok(())
    }
}

/// Returns the directories of the store that this node last reported, if another member reports the same.
fn last_shared_directories<'a>(roster: &'a Roster, store: &str) -> Option<&'a BTreeSet<String>> {
    let me = roster.member(roster.me.as_deref()?)?;
    let own = me.disks.get(store)?;
    let mut others = roster.members.iter().filter(|other| other.name != me.name);
    others
        .any(|other| other.disks.get(store) == Some(own))
        .then_some(own)
}

impl Worker for HeartbeatWorker {
    const NAME: &'static str = "presence";
    const CAN_PAUSE: bool = false;
    const CAN_BE_BROKEN_OFF: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        self.has_written = false;
        match self.write_heartbeat().await {
            // The registry has no leader. That is reported elsewhere, so do not count it as a failed step.
            Err(Error::Unavailable(_)) => return Ok(Progress::Idle),
            written => written?,
        }
        if !std::mem::take(&mut self.is_early) {
            self.track_missed_heartbeats()?;
        }
        self.has_written = true;
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        let config = &self.storage.config;
        let interval = config.node_down_timeout / HEARTBEATS_PER_TIMEOUT;
        let pause = if self.has_written {
            interval
        } else {
            config.first_backoff.min(interval)
        };
        self.is_early = tokio::time::timeout(pause, self.wait_for_directory_change())
            .await
            .is_ok();
    }

    fn report(&self) -> Report {
        Report {
            details: serde_json::json!({"announced": self.has_written}),
            ..Report::default()
        }
    }
}

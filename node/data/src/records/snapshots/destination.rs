//! The directory or store that holds the scheduled snapshots.
//!
//! A directory is accessed through the `file` driver. So in every destination, a snapshot gets its name only when it is
//! complete and durable. Snapshots are streamed in both directions and need no temporary copy.

use std::{
    future::ready,
    io::{self, BufRead as _, BufReader, Read},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use glimpse_base::{concurrency::spawn_blocking, durable};
use glimpse_config::Config;
use glimpse_registry::{View, snapshot};
use glimpse_replication::transport::Snapshot;
use glimpse_store::{
    Listed, Result, Store, StoreError, Stored,
    file::{self, FileStore},
};
use tokio::sync::mpsc;

use super::{header::Head, name::SnapshotName};
use crate::{
    plane::DataPlane,
    stores::{bytes_to_keep_free, server},
};

/// The size of the pieces in which a snapshot is written.
const PIECE_BYTES: u64 = 1 << 20;
/// The most pieces that wait between the store and the thread that encodes or verifies a snapshot.
const MAX_QUEUED_PIECES: usize = 2;

/// A scheduled snapshot in a destination.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredSnapshot {
    /// The snapshot's file name or key.
    pub name: SnapshotName,
    /// The snapshot's URL for the destination's driver.
    pub url: String,
    /// The snapshot's size in bytes.
    pub size: u64,
}

/// The open destination that `[workers.snapshotter]` names.
pub struct Destination {
    /// The driver of the remote store or of the directory.
    pub store: Arc<dyn Store>,
}

impl Destination {
    /// Opens the destination for a running node. Fails if it is in a file store that this cluster does not own, which
    /// is the case if the disk is not mounted or a restore has taken the store over. Blocks.
    pub fn open(plane: &DataPlane) -> Result<Self> {
        let named = plane.stores.get(&plane.config.workers.snapshotter.store);
        if let Some(problem) = named.and_then(|named| named.own().problem()) {
            return Err(StoreError::unavailable(problem));
        }
        let Some(path) = plane.config.snapshot_directory() else {
            let store = Arc::clone(named.ok_or(StoreError::BadLocation)?.own());
            return Ok(Self { store });
        };
        if named.is_some() {
            durable::create_directory(&path, 0o700).map_err(|error| StoreError::from_io(&error))?;
        }
        Self::open_directory(&plane.config, &path)
    }

    /// Opens the destination without a node or a data directory, whichever cluster owns the store. Blocks.
    pub fn open_for_reading(config: &Config) -> Result<Self> {
        if let Some(path) = config.snapshot_directory() {
            return Self::open_directory(config, &path);
        }
        // The owner is only used to mark written objects.
        let store = server::open(config.snapshot_store().ok_or(StoreError::BadLocation)?, "")?;
        Ok(Self { store })
    }

    fn open_directory(config: &Config, path: &Path) -> Result<Self> {
        // Do not create the directory, because its disk may not be mounted.
        if !path.is_dir() {
            let why = "the directory does not exist, or this user cannot access it";
            return Err(StoreError::unavailable(why));
        }
        let files = FileStore::open(file::Config {
            // Image locations may contain credentials.
            file_mode: Some(0o600),
            keep_free: bytes_to_keep_free(config, path, &config.node.data_dir),
            ..file::Config::new(path)
        })?;
        let store = Arc::new(files);
        Ok(Self { store })
    }

    /// Lists the snapshots of all clusters, by cluster and then oldest first.
    pub async fn list(&self) -> Result<Vec<StoredSnapshot>> {
        let objects = self.store.list().await?;
        let snapshots = objects.try_filter_map(|Listed { key, url, size }| {
            let name = SnapshotName::parse(&key);
            ready(Ok(name.map(|name| StoredSnapshot { name, url, size })))
        });
        let mut snapshots: Vec<StoredSnapshot> = snapshots.try_collect().await?;
        snapshots.sort();
        Ok(snapshots)
    }

    /// Durably writes a backup of `view`.
    pub async fn write(
        &self,
        name: SnapshotName,
        head: &Head,
        view: View,
    ) -> Result<StoredSnapshot> {
        let line = head.to_line().map_err(StoreError::unavailable)?;
        let mut writer = self.store.put(&name.to_string(), None).await?;
        let (sender, mut pieces) = mpsc::channel(MAX_QUEUED_PIECES);
        let encoding = spawn_blocking(move || encode_snapshot(&line, &view, &sender));
        while let Some(piece) = pieces.recv().await {
            writer.write(piece).await?;
        }
        let encoded = encoding.await.map_err(StoreError::unavailable)?;
        encoded.map_err(|cause| {
            StoreError::unavailable(format!("cannot read the registry: {cause}"))
        })?;
        let Stored { url, size } = writer.finish().await?;
        Ok(StoredSnapshot { name, url, size })
    }

    /// Reads a whole snapshot, verifies its checksums and returns its header. Fails with `Damaged` if it is corrupt.
    pub async fn verify(&self, stored: &StoredSnapshot) -> Result<Head> {
        let mut pieces = self.store.get(&stored.url, 0..stored.size).await?;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_PIECES);
        let current = Bytes::new();
        let decoding = spawn_blocking(move || verify_snapshot(ChannelReader { receiver, current }));
        while let Some(piece) = pieces.try_next().await? {
            if sender.send(piece).await.is_err() {
                break;
            }
        }
        drop(sender);
        decoding.await.map_err(StoreError::unavailable)?
    }

    /// Removes what interrupted writes of the cluster's snapshots have left. None of its nodes may be writing one.
    pub async fn remove_unfinished(&self, cluster_id: &str) -> Result<()> {
        self.store.remove_unfinished().await?;
        for attempt in self.store.attempts(None).await? {
            if SnapshotName::parse(&attempt.key).is_some_and(|name| name.cluster_id == cluster_id) {
                self.store.discard(&attempt).await?;
            }
        }
        Ok(())
    }
}

/// Sends the header line and the snapshot of `view` in pieces, until the receiver is dropped. Blocks.
fn encode_snapshot(line: &[u8], view: &View, sender: &mpsc::Sender<Bytes>) -> io::Result<()> {
    let mut from = Read::chain(line, Snapshot::read(view)?);
    loop {
        let mut piece = Vec::new();
        Read::take(&mut from, PIECE_BYTES).read_to_end(&mut piece)?;
        if piece.is_empty() || sender.blocking_send(piece.into()).is_err() {
            return Ok(());
        }
    }
}

/// Verifies a backup and returns its header, or describes the damage. Blocks.
fn verify_snapshot(from: ChannelReader) -> Result<Head> {
    let mut from = BufReader::new(from);
    if from.fill_buf().is_ok_and(Head::is_of_later_version) {
        return Err(StoreError::Unsupported(
            "reading a later version's snapshot",
        ));
    }
    let Some(head) = Head::read(&mut from).map_err(StoreError::unavailable)? else {
        let damage = "it does not begin with the header of a snapshot";
        return Err(StoreError::Damaged(damage.to_owned()));
    };
    snapshot::inspect(&mut from).map_err(|damage| StoreError::Damaged(damage.to_string()))?;
    Ok(head)
}

/// A blocking reader of the pieces in a channel. The data ends when the sender is dropped.
struct ChannelReader {
    receiver: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(piece) = self.receiver.blocking_recv() else {
                return Ok(0);
            };
            self.current = piece;
        }
        let length = buffer.len().min(self.current.len());
        buffer[..length].copy_from_slice(&self.current.split_to(length));
        Ok(length)
    }
}

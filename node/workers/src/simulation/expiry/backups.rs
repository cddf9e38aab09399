//! Daily backups in a destination that all nodes share.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_config::Schedule;
use glimpse_data::records::snapshots::{
    destination::Destination, header::Head, name::SnapshotName,
};
use glimpse_registry::{View, testing};

use super::{disk::Disk, node::Node};
use crate::framework::pass_schedule::PassSchedule;

const KEEP: usize = 3;

pub(super) struct Backups {
    pub(super) disk: Disk,
    /// All backups that were ever written, oldest first.
    pub(super) written: Vec<SnapshotName>,
    content: Bytes,
    schedule: PassSchedule,
}

impl Backups {
    /// Every backup will be one of `view`.
    pub(super) fn new(view: &View) -> Self {
        let head = Head::new("a", "node", 0, Default::default());
        let mut content = head.to_line().unwrap();
        content.extend(testing::bytes(view));
        let daily: Schedule = "@daily".to_owned().try_into().unwrap();
        Self {
            disk: Disk::default(),
            written: Vec::new(),
            content: content.into(),
            schedule: PassSchedule::new(&daily, view.time()),
        }
    }

    /// If a backup is due by the time of `node`, writes one and lets the node delete the expired ones.
    pub(super) async fn rotate(&mut self, node: &mut Node) {
        let now = node.storage.registry.clock();
        let last = self.written.last().map(|name| name.taken_at);
        if last.is_some() && !self.schedule.is_due_since_last_pass(last, now) {
            return;
        }
        let name = SnapshotName {
            cluster_id: "a".to_owned(),
            sequence: self.written.len() as u64 + 1,
            taken_at: now,
        };
        self.disk.insert(&name.to_string(), self.content.clone());
        self.written.push(name);

        let destination = Destination {
            store: Arc::new(self.disk.clone()),
        };
        let all = destination.list().await.unwrap();
        node.retention.find_newest_intact(&destination, &all).await;
        drop(
            node.retention
                .delete_expired(&destination, &all, KEEP)
                .await,
        );
        for name in self.written.iter().rev().take(KEEP) {
            assert!(
                self.disk.contains(&name.to_string()),
                "{name} was deleted early"
            );
        }
    }

    pub(super) fn assert_expired_are_deleted(&self) {
        for name in self.written.iter().rev().skip(KEEP) {
            assert!(
                !self.disk.contains(&name.to_string()),
                "{name} was not deleted"
            );
        }
    }
}

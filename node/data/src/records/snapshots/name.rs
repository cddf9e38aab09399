//! The names of scheduled snapshots: `glimpse-snapshot-<cluster ID>-<sequence number>-<time>`.
//!
//! A name never parses as an image ID, so the reaper does not take the object for an orphan.

use std::fmt;

use glimpse_base::{Timestamp, timestamp};

/// The start of the name of every scheduled snapshot, and of its segments in Swift.
pub const PREFIX: &str = "glimpse-snapshot-";

/// The parsed name of a scheduled snapshot. The names of one cluster sort in the order in which they were written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// The ID of the cluster that wrote the snapshot.
    pub cluster_id: String,
    /// One more than the highest number of that cluster in the destination. Unlike the time, it cannot go backwards.
    pub sequence: u64,
    /// When the snapshot was taken, in whole seconds.
    pub taken_at: Timestamp,
}

impl SnapshotName {
    /// Parses a file name or key. Returns `None` unless it is spelled exactly as a node would write it.
    pub fn parse(key: &str) -> Option<Self> {
        let (rest, time) = key.strip_prefix(PREFIX)?.rsplit_once('-')?;
        let (cluster_id, sequence) = rest.rsplit_once('-')?;
        let name = Self {
            cluster_id: cluster_id.to_owned(),
            sequence: sequence.parse().ok()?,
            taken_at: Timestamp(timestamp::parse(time)?.try_into().ok()?),
        };
        (name.to_string() == key).then_some(name)
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = timestamp::text(self.taken_at).replace(['-', ':'], "");
        write!(f, "{PREFIX}{}-{:06}-{time}", self.cluster_id, self.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_name_requires_exact_format() {
        let name = SnapshotName::parse("glimpse-snapshot-a-b-000012-19700101T000100Z").unwrap();
        assert_eq!(
            (&*name.cluster_id, name.sequence, name.taken_at),
            ("a-b", 12, Timestamp(60_000_000))
        );
        for other in [
            "glimpse-snapshot-a-b-12-19700101T000100Z",
            "glimpse-snapshot-a-b-000012-19700101",
            "glimpse-snapshot-a-b-000012-19700101T000100Z-keep",
            "glimpse-snapshot-a-b-000012-19700101T000100Z-00001",
            "old-glimpse-snapshot-a-b-000012-19700101T000100Z",
            "glimpse-snapshot-",
        ] {
            assert_eq!(SnapshotName::parse(other), None, "{other}");
        }
    }
}

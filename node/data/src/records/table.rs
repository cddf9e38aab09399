//! The kinds of internal record that the data path and the API keep in the registry. Each comment says what follows the
//! prefix in a key. Prefixes and values are stored data, so they never change.

use std::collections::BTreeMap;

use glimpse_base::Timestamp;
use glimpse_protocol::reports::cache::Deletion;
use glimpse_registry::{lost_changes, note::Flag};

use super::{
    holds::Hold,
    key_deletion::PendingKeyDeletion,
    kind::Lifetime::{AfterItsTime, Forever, UntilItsTime, WhileImageExists, WhileImageHasData},
    stored_boots::StoredBoots,
};
use crate::{copies::roster::Heartbeat, manifests::shared::Header};

crate::record_kinds! {
    /// `IMAGE/TOKEN`: a promise to serve an image's data.
    pub HOLDS: Hold = lost_changes::HOLDS,
        UntilItsTime(|config| config.api.hold_ttl), dated(|hold| &mut hold.until);
    /// When the registry last resumed its service after it may have lost holds.
    pub LAST_LOSS: Timestamp = lost_changes::LAST_LOSS, Forever, dated(|time| time);
    /// `STORE/IMAGE`: until when a delete that got no response may still take effect.
    pub(crate) UNANSWERED_DELETES: Timestamp = "unanswered-delete/",
        UntilItsTime(|config| config.workers.reaper.late_delete_window), dated(|time| time);
    /// `IMAGE/STORE`: when a client removed a location whose data is retained.
    pub(crate) REMOVED_LOCATIONS: Timestamp = "removed-locations/",
        AfterItsTime(|config| config.workers.reaper.keep_deleted), dated(|time| time);
    /// `IMAGE`: an encryption key that the purger has yet to delete.
    pub(crate) KEY_DELETIONS: PendingKeyDeletion = "secret/", Forever;
    /// `NUMBER`: who deleted the last few images whose IDs select this number, newest first.
    pub(crate) DELETIONS: Vec<Deletion> = "deletions/", Forever;

    /// `IMAGE`: a location has returned wrong data.
    pub(crate) WRONG_DATA: Flag = "wrong-data/", WhileImageExists;
    /// `DIGEST`: a manifest for unconnected nodes. The reaper removes it together with the manifest's file.
    pub(crate) MANIFESTS: Header = "manifest/", Forever;
    /// `DIGEST/NUMBER`: a part of such a manifest, in Base64.
    pub(crate) MANIFEST_PARTS: String = "manifest-part/", Forever, plain_text();

    /// `IMAGE`: the boots that edges have reported.
    pub(crate) BOOTS: StoredBoots = "boots/", WhileImageHasData;
    /// `IMAGE`: when a service last downloaded the whole image from the ordinary endpoint.
    pub SERVICE_DOWNLOADS: Timestamp = "service-download/", WhileImageHasData, dated(|time| time);
    /// `IMAGE`: when the whole image was last downloaded under `/raw`.
    pub RAW_DOWNLOADS: Timestamp = "raw-download/", WhileImageHasData, dated(|time| time);

    /// `NODE`: what a node that stores copies last said about itself.
    pub(crate) HEARTBEATS: Heartbeat = "presence/", Forever;
    /// `NODE`: an operator has asked to move the copies off the node.
    pub(crate) DRAINING: Flag = "draining/", Forever;

    /// The cluster's secret key for tickets, in hex.
    pub TICKET_KEY: String = "tickets/key", Forever, plain_text();
    /// The keys that sign continuation tokens, by the number of their period since 1970.
    pub CONTINUATION_KEYS: BTreeMap<u64, [u8; 32]> = "continuation/keys", Forever;
}

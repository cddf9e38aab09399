//! The kinds of internal record of this crate. Each comment says what follows the prefix in a key. Prefixes and values
//! are stored data, so they never change.

use glimpse_base::Timestamp;
use glimpse_data::records::kind::Lifetime::{Forever, WhileImageHasData};

use crate::{
    inherited_boots::StoredInheritance,
    raw_view::{copies::RawCopy, eligibility::StoredExamination, summary::StoredSummary},
};

glimpse_data::record_kinds! {
    /// `IMAGE`: the boot set that was derived from a related image.
    pub(crate) INHERITED_BOOTS: StoredInheritance = "inherited-boots/", WhileImageHasData;
    /// `IMAGE`: whether the raw view shows the image as raw.
    pub(crate) EXAMINATIONS: StoredExamination = "raw-view/", WhileImageHasData;
    /// `IMAGE`: what all tables of a qcow2 image say about its disk.
    pub(crate) DISK_SUMMARIES: StoredSummary = "qcow2-summary/", WhileImageHasData;
    /// `IMAGE/ID`: a raw copy in RBD. The record is removed with the copy.
    pub(crate) RAW_COPIES: RawCopy = "raw-copy/", Forever;
    /// When a service last asked the raw view for a location.
    pub(crate) RAW_VIEW_USE: Timestamp = "raw-view-used", Forever, dated(|time| time);
    /// `IMAGE`: when an image with an outdated examination was last used.
    pub(crate) RAW_VIEW_USES: Timestamp = "raw-view-used/", WhileImageHasData, dated(|time| time);
    /// When a node last started in a cluster that has only the present rules of the raw view. It counts as a use of
    /// every image, because the version that ran before may have recorded none.
    pub(crate) RAW_VIEW_UPGRADE: Timestamp = "raw-view-upgraded", Forever, dated(|time| time);
}

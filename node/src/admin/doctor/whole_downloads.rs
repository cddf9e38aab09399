//! Tells `glimpse doctor clones` which images consumers download whole under `/raw`, although nothing in their records
//! prevents a clone.

use std::{cmp::Reverse, collections::BTreeSet};

use glimpse_base::{Timestamp, timestamp};
use glimpse_data::records::table::RAW_DOWNLOADS;
use glimpse_derived::raw_view::eligibility::{self, Examination};
use glimpse_registry::{Result, View};
use glimpse_workers::Finding;
use indicatif::HumanBytes;

use super::clones::is_worth_cloning;

const REMEDY: &str = "Cinder downloads the whole disk to rebuild a volume, for an encrypted volume and for a backend that \
                      is not Ceph, and needs that much space in image_conversion_dir (twice for a rebuild); for any \
                      other cause, check the consumer's settings against docs/ceph.md";

/// Adds the images that were downloaded after `since`, the latest first. Leaves out those that have a finding already,
/// because that explains their downloads.
pub(super) fn add_findings(view: &View, since: Timestamp, found: &mut Vec<Finding>) -> Result<()> {
    let explained = BTreeSet::from_iter(found.iter().map(|finding| finding.subject.clone()));
    let mut downloads = RAW_DOWNLOADS.by_image(view)?;
    downloads.retain(|(_, time)| *time >= since);
    downloads.sort_by_key(|(_, time)| Reverse(*time));

    for (id, time) in downloads {
        let Some(image) = view.image(id)?.filter(|image| is_worth_cloning(image)) else {
            continue;
        };
        let size = match eligibility::known_examination(view, &image)? {
            Some(Examination::Eligible(facts)) => facts.size,
            Some(Examination::Refused(_)) | None => image.size.unwrap_or(0),
        };
        let problem = format!(
            "is downloaded instead of cloned: all {} were last requested under /raw at {}",
            HumanBytes(size),
            timestamp::text(time)
        );
        let finding = Finding::for_image(id, problem, REMEDY);
        if !explained.contains(&finding.subject) {
            found.push(finding);
        }
    }
    Ok(())
}

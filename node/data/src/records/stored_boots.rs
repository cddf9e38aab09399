//! Stores the boots that edges have reported for an image. A boot is the list of chunks that a machine read while it
//! started. They are kept in an internal key-value record of the registry, so every node sees them.

use std::cmp::Reverse;

use glimpse_base::ImageId;
use glimpse_protocol::boot_set::BootSet;
use glimpse_registry::{Registry, Result, View, note::Note};
use serde::{Deserialize, Serialize};

/// The chunks that machines read in recent boots from one image, oldest boot first. The number of boots has the same
/// limit as in a [`BootSet`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBoots(Vec<Boot>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    /// The project that reported the boot.
    project: Option<String>,
    chunks: Vec<u32>,
}

pub(super) fn boots_note(image: ImageId) -> Note<StoredBoots> {
    Note::new(format!("boots/{image}"))
}

impl StoredBoots {
    /// Loads the boot traces that edges reported for an image. They are only hints, so a bad record counts as empty.
    pub fn load(view: &View, image: ImageId) -> Result<Self> {
        Ok(boots_note(image).get(view)?.unwrap_or_default())
    }

    /// Returns the boot traces of an image with `count` chunks for API callers, without the reporting projects.
    pub fn boot_set(&self, count: u32) -> BootSet {
        let mut set = BootSet::default();
        for boot in &self.0 {
            set.add(boot.chunks.clone(), count);
        }
        set
    }

    /// Adds the chunk indexes that one boot read, and returns whether they were valid. If the list is full, the oldest
    /// boot of the project with the most boots is dropped, so that one project cannot displace all the others.
    pub fn add(&mut self, project: Option<&str>, chunks: Vec<u32>, count: u32) -> bool {
        let mut alone = BootSet::default();
        alone.add(chunks, count);
        let Some(chunks) = alone.boots.pop() else {
            return false;
        };
        self.0.push(Boot {
            project: project.map(str::to_owned),
            chunks,
        });
        if self.boot_set(count).boots.len() < self.0.len() {
            let first_to_go = self.0.iter().enumerate().max_by_key(|(place, boot)| {
                let same = self.0.iter().filter(|other| other.project == boot.project);
                let share = same.count();
                let is_own = boot.project.as_deref() == project;
                (share, is_own && share > 1, Reverse(*place))
            });
            self.0.remove(first_to_go.map_or(0, |(place, _)| place));
        }
        true
    }

    /// Saves an image's boot traces in the registry, replacing the previous ones.
    pub async fn save(&self, registry: &Registry, image: ImageId) -> Result<()> {
        boots_note(image).put(registry, self).await?;
        // If the image was deleted and reaped before this write, nothing else would remove the new record.
        super::forget_image_without_data(registry, image).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds one boot per letter of `projects` to an empty `StoredBoots`, as reported by the project that the letter
    /// names. Only four boots fit, so each further one evicts another. Returns the indexes in `projects` of the boots
    /// that are still stored at the end.
    fn remaining_reports(projects: &str) -> Vec<u32> {
        let mut kept = StoredBoots::default();
        for (place, project) in (0..).zip(projects.chars()) {
            assert!(kept.add(Some(&project.to_string()), vec![place], 100));
        }
        kept.boot_set(100).boots.concat()
    }

    #[test]
    fn full_boot_trace_list_evicts_from_busiest_project() {
        assert_eq!(remaining_reports("aaaaaa"), [2, 3, 4, 5]);
        assert_eq!(remaining_reports("aaaabbbbb"), [2, 3, 7, 8]);
        assert_eq!(remaining_reports("abcdddd"), [0, 1, 2, 6]);
        assert_eq!(remaining_reports("abcde"), [1, 2, 3, 4]);
    }
}

//! The boots that edges have reported of an image, as a note in the registry: all nodes have them.

use std::cmp::Reverse;

use glimpse_registry::{Registry, Result, View, image::ImageId};
use serde::{Deserialize, Serialize};

use super::boot_set::BootSet;

/// Oldest first, and as many as a [`BootSet`] has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptBoots(Vec<Boot>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    /// Who reported it.
    project: Option<String>,
    chunks: Vec<u32>,
}

fn key(image: ImageId) -> String {
    format!("boots/{image}")
}

impl KeptBoots {
    /// Those of an image; none if the note cannot be read, since they are only hints.
    pub(crate) fn of(view: &View, image: ImageId) -> Result<Self> {
        let note = view.note(&key(image))?;
        let kept = note.and_then(|note| serde_json::from_str(&note).ok());
        Ok(kept.unwrap_or_default())
    }

    /// What callers are shown of an image of `count` chunks: not who reported.
    pub(crate) fn set(&self, count: u32) -> BootSet {
        let mut set = BootSet::default();
        for boot in &self.0 {
            set.add(boot.chunks.clone(), count);
        }
        set
    }

    /// Adds a boot, and says whether it is one. Where there is no room, the oldest of the project with the most goes: so
    /// none pushes out what all others have seen.
    pub(crate) fn add(&mut self, project: Option<&str>, chunks: Vec<u32>, count: u32) -> bool {
        let mut alone = BootSet::default();
        alone.add(chunks, count);
        let Some(chunks) = alone.boots.pop() else {
            return false;
        };
        self.0.push(Boot {
            project: project.map(str::to_owned),
            chunks,
        });
        if self.set(count).boots.len() < self.0.len() {
            let first_to_go = self.0.iter().enumerate().max_by_key(|(place, boot)| {
                let same = self.0.iter().filter(|other| other.project == boot.project);
                let (share, is_own) = (same.count(), boot.project.as_deref() == project);
                (share, is_own && share > 1, Reverse(*place))
            });
            self.0.remove(first_to_go.map_or(0, |(place, _)| place));
        }
        true
    }

    /// Replaces the note.
    pub(crate) async fn keep(&self, registry: &Registry, image: ImageId) -> Result<()> {
        let note = serde_json::to_string(self).ok();
        registry.put_note(&key(image), note).await?;
        // The reaper may have been here in between.
        forget_if_gone(registry, image).await
    }
}

/// Removes the note of an image that has no data any more.
pub(crate) async fn forget_if_gone(registry: &Registry, image: ImageId) -> Result<()> {
    if !registry.has_note(&key(image))? {
        return Ok(());
    }
    match registry.image_local(image)? {
        Some(image) if !image.locations.is_empty() => Ok(()),
        Some(_) | None => registry.put_note(&key(image), None).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The places of the reports that are left, when projects of one letter report in this order.
    fn left(projects: &str) -> Vec<u32> {
        let mut kept = KeptBoots::default();
        for (place, project) in (0..).zip(projects.chars()) {
            assert!(kept.add(Some(&project.to_string()), vec![place], 100));
        }
        kept.set(100).boots.concat()
    }

    #[test]
    fn the_project_with_the_most_boots_makes_room() {
        assert_eq!(left("aaaaaa"), [2, 3, 4, 5]);
        assert_eq!(left("aaaabbbbb"), [2, 3, 7, 8]);
        assert_eq!(left("abcdddd"), [0, 1, 2, 6]);
        assert_eq!(left("abcde"), [1, 2, 3, 4]);
    }
}

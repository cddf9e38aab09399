//! Stores the boots that edges have reported for an image. A boot is what a machine read while it started. They are kept
//! in an internal key-value record of the registry, so every node sees them.

use std::{
    cmp::Reverse,
    time::{Duration, UNIX_EPOCH},
};

use glimpse_base::ImageId;
use glimpse_protocol::boot_set::{Boot, BootSet, MAX_BOOTS, MAX_LISTED_CHUNKS, Report};
use glimpse_registry::{Registry, Result, View};
use serde::{Deserialize, Serialize};

use super::table::BOOTS;

/// A report adds little if it makes the set larger by at most one in this many bytes.
const MIN_GROWTH_DIVISOR: u64 = 8;

/// A full list takes at most one boot that adds little in this time.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// A running boot without a report for this long is forgotten, because its edge has probably stopped.
const RUNNING_TTL: Duration = Duration::from_secs(30 * 60);

/// How many boots of an image are stored for all projects together.
const MAX_STORED_BOOTS: usize = 2 * (MAX_BOOTS + 1);

/// The recent boots of one image, oldest first. Each project has at most as many finished ones as a [`BootSet`], and one
/// that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBoots(Vec<StoredBoot>);

/// Every release reads `project` and `chunks`, and skips a boot without chunks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct StoredBoot {
    /// The project that reported the boot.
    project: Option<String>,
    /// The first chunks of a finished boot.
    chunks: Vec<u32>,
    /// Empty if only the chunks are known.
    ranges: Boot,
    /// The ID of the report, while the boot runs.
    running_id: Option<u64>,
    /// In Unix seconds.
    reported_at: u64,
}

impl StoredBoot {
    fn is_running(&self) -> bool {
        self.running_id.is_some()
    }

    fn age(&self) -> Duration {
        Duration::from_secs(unix_seconds().abs_diff(self.reported_at))
    }
}

fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Returns true if a boot of any image is stored.
pub fn has_any_boots(view: &View) -> Result<bool> {
    Ok(!view.notes_under(BOOTS.prefix(), 1)?.is_empty())
}

impl StoredBoots {
    /// Loads the boots that edges reported for an image. They are only hints, so a bad record counts as empty.
    pub fn load(view: &View, image: ImageId) -> Result<Self> {
        let stored = BOOTS.note(image).get(view)?;
        Ok(stored.unwrap_or_default().without_abandoned())
    }

    fn without_abandoned(mut self) -> Self {
        self.0.retain(|boot| {
            if boot.is_running() {
                boot.age() < RUNNING_TTL
            } else {
                !boot.chunks.is_empty()
            }
        });
        self
    }

    /// Returns only the boots that `project` has reported.
    pub fn of_project(&self, project: Option<&str>) -> Self {
        let boots = self.0.iter();
        let own = boots.filter(|boot| boot.project.as_deref() == project);
        let mut boots = Vec::from_iter(own.cloned());
        // The order then equals that of `of_all_projects`.
        boots.sort_by_key(StoredBoot::is_running);
        Self(boots)
    }

    /// Returns a selection from all projects that is no larger than the boots of one.
    pub fn of_all_projects(&self) -> Self {
        let mut selection = Self(self.finished().cloned().collect());
        selection.shorten_to(MAX_BOOTS);
        let running = self.0.iter().filter(|boot| boot.is_running());
        let furthest = running.max_by_key(|boot| boot.ranges.bytes());
        selection.0.extend(furthest.cloned());
        selection
    }

    /// Drops the oldest boots of the projects with the most boots, so that one project cannot displace all the others.
    fn shorten_to(&mut self, limit: usize) {
        while self.0.len() > limit {
            let first_to_go = self.0.iter().enumerate().max_by_key(|(place, boot)| {
                let same = self.0.iter().filter(|other| other.project == boot.project);
                (same.count(), Reverse(*place))
            });
            let place = first_to_go.map_or(0, |(place, _)| place);
            self.0.remove(place);
        }
    }

    /// Returns true if there is neither a finished nor a running boot.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the finished boots of an image with `count` chunks for API callers, without the reporting projects.
    pub fn boot_set(&self, count: u32) -> BootSet {
        let mut set = BootSet::default();
        for boot in self.finished() {
            if !set.add(boot.ranges.clone(), count) {
                set.add_chunks(&boot.chunks, count);
            }
        }
        set
    }

    /// Returns the first chunks of each finished boot.
    pub fn chunk_lists(&self) -> Vec<&[u32]> {
        self.finished().map(|boot| &boot.chunks[..]).collect()
    }

    /// Returns what the running boot has read so far, which is nothing if none runs.
    pub fn running(&self) -> Boot {
        let running = self.0.iter().find(|boot| boot.is_running());
        running.map(|boot| boot.ranges.clone()).unwrap_or_default()
    }

    fn finished(&self) -> impl Iterator<Item = &StoredBoot> {
        self.0.iter().filter(|boot| !boot.is_running())
    }

    /// Takes a report for an image with `count` chunks, unless it adds little. Returns false if it is invalid.
    pub fn record(&mut self, project: Option<&str>, report: &Report, count: u32) -> bool {
        // Compare it only with the project's own boots, or the outcome would show what the others have read.
        let before = self.of_project(project);
        let mut own = before.clone();
        if !own.record_own(project, report, count) {
            return false;
        }

        if own != before {
            self.0.retain(|boot| boot.project.as_deref() != project);
            self.0.append(&mut own.0);
            self.shorten_to(MAX_STORED_BOOTS);
        }
        true
    }

    /// Like [`Self::record`], for a list that has only the boots of `project`.
    fn record_own(&mut self, project: Option<&str>, report: &Report, count: u32) -> bool {
        if !report.ranges.is_within(count) {
            return false;
        }
        let mut boot = StoredBoot {
            project: project.map(str::to_owned),
            chunks: Vec::new(),
            ranges: report.ranges.clone(),
            running_id: report.is_running.then_some(report.id),
            reported_at: unix_seconds(),
        };
        if !report.is_running {
            if !report.ranges.is_empty() {
                boot.chunks = report.ranges.chunks();
                boot.chunks.truncate(MAX_LISTED_CHUNKS);
            } else if BootSet::default().add_chunks(&report.chunks, count) {
                boot.chunks = Boot::from_chunks(&report.chunks).chunks();
            } else {
                return false;
            }
        }

        let is_earlier_report = |other: &StoredBoot| other.running_id == Some(report.id);
        let is_continued = self.0.iter().any(is_earlier_report);
        self.0.retain(|other| !is_earlier_report(other));
        if !report.is_running {
            self.add_finished(boot, count);
        } else if !boot.ranges.is_empty() && (is_continued || self.is_ahead(&boot.ranges, count)) {
            self.0.retain(|other| !other.is_running());
            self.0.push(boot);
        }
        true
    }

    /// Returns true if a running boot is clearly longer than the stored one, and adds much to the finished ones. Of many
    /// simultaneous boots, only a few therefore cause a write.
    fn is_ahead(&self, ranges: &Boot, count: u32) -> bool {
        let mut set = self.boot_set(count);
        set.boots.clear();
        is_much_larger(ranges, &self.running()) && adds_much(ranges, &set)
    }

    /// If the list is full, drops its oldest finished boot.
    fn add_finished(&mut self, boot: StoredBoot, count: u32) {
        let is_recent = |other: &StoredBoot| other.age() < MIN_REFRESH_INTERVAL;
        if self.finished().count() >= MAX_BOOTS && self.finished().any(is_recent) {
            let set = self.boot_set(count);
            let is_needed = if boot.ranges.is_empty() {
                adds_much(&Boot::from_chunks(&boot.chunks), &set)
            } else {
                set.exact.len() < MAX_BOOTS || adds_much(&boot.ranges, &set)
            };
            if !is_needed {
                return;
            }
        }

        self.0.push(boot);
        if self.finished().count() > MAX_BOOTS
            && let Some(oldest) = self.0.iter().position(|boot| !boot.is_running())
        {
            self.0.remove(oldest);
        }
    }

    /// Lets `change` edit an image's stored boots, and does so again if another node has changed them meanwhile. Returns
    /// the boots afterwards, and whether `change` has changed them.
    pub async fn update(
        registry: &Registry,
        image: ImageId,
        mut change: impl FnMut(&mut Self),
    ) -> Result<(Self, bool)> {
        let mut is_changed = false;
        let edit = |stored: Option<&Self>| {
            let before = stored.cloned().unwrap_or_default().without_abandoned();
            let mut after = before.clone();
            change(&mut after);
            is_changed = after != before;
            is_changed.then_some(after)
        };
        let stored = BOOTS.note(image).update(registry, edit).await?;
        Ok((stored.unwrap_or_default().without_abandoned(), is_changed))
    }
}

fn adds_much(ranges: &Boot, set: &BootSet) -> bool {
    let merged = set.merged();
    is_much_larger(&merged.followed_by(ranges), &merged)
}

fn is_much_larger(boot: &Boot, other: &Boot) -> bool {
    boot.bytes() > other.bytes() + other.bytes() / MIN_GROWTH_DIVISOR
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
            let report = Report {
                chunks: vec![place],
                ..Report::default()
            };
            assert!(kept.record(Some(&project.to_string()), &report, 100));
        }
        kept.of_all_projects().chunk_lists().concat()
    }

    #[test]
    fn full_boot_trace_list_evicts_from_busiest_project() {
        assert_eq!(remaining_reports("aaaaaa"), [2, 3, 4, 5]);
        assert_eq!(remaining_reports("aaaabbbbb"), [2, 3, 7, 8]);
        assert_eq!(remaining_reports("abcdddd"), [0, 1, 2, 6]);
        assert_eq!(remaining_reports("abcde"), [1, 2, 3, 4]);
    }

    #[test]
    fn many_projects_do_not_grow_the_record() {
        let mut kept = StoredBoots::default();
        for project in 0..50 {
            let report = Report {
                chunks: vec![project],
                ..Report::default()
            };
            assert!(kept.record(Some(&project.to_string()), &report, 100));
        }
        assert_eq!(kept.chunk_lists().concat(), Vec::from_iter(40..50));
    }

    #[test]
    fn simultaneous_boots_cause_few_writes() {
        let mut kept = StoredBoots::default();
        let mut writes = 0;
        for (length, is_running) in [(10, true), (20, true), (30, true), (30, false), (5, true)] {
            for id in 0..200 {
                let report = Report {
                    id,
                    is_running,
                    ranges: Boot::from_chunks(&Vec::from_iter(0..length)),
                    chunks: Vec::new(),
                };
                let before = kept.clone();
                assert!(kept.record(None, &report, 100));
                writes += usize::from(kept != before);
            }
        }
        assert_eq!(writes, 3 + MAX_BOOTS);
        assert_eq!(kept.boot_set(100).chunks(), Vec::from_iter(0..30));
        assert!(kept.running().is_empty());
    }

    #[test]
    fn record_with_only_chunks_is_read() {
        let json = r#"[{"project": "a", "chunks": [0, 7, 3]}]"#;
        let kept: StoredBoots = serde_json::from_str(json).unwrap();
        assert_eq!(kept.boot_set(8).merged(), Boot::from_chunks(&[0, 7, 3]));
    }
}

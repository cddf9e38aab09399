//! The last result of each stage on this machine, kept in a file in the target directory. CI chooses its stages
//! from it, `--all` resumes from it, and a release is checked against it.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::stage::Budget;

/// The recorded history of one stage. The default value describes a stage that has never run on this machine.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Record {
    /// Whether the last run failed or was interrupted.
    pub(crate) failed: bool,
    /// When the stage last passed, in seconds since 1970.
    pub(crate) passed_at: Option<u64>,
    /// The commit that was checked out when the stage last passed.
    pub(crate) commit: Option<String>,
    /// The stage's last run time. The first run is not counted, because it includes the installation of tools.
    pub(crate) seconds: Option<u64>,
    /// The time of the first run that passed.
    pub(crate) first_seconds: Option<u64>,
    /// The last run, if it tested exactly the files of a commit and no test failed.
    pub(crate) clean_run: Option<CleanRun>,
}

/// A run in which no test failed, in a checkout without uncommitted changes.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct CleanRun {
    pub(crate) commit: String,
    pub(crate) budget: Budget,
    pub(crate) time: Duration,
    /// The parts that could not run, each with its name for `--allow-gap` and the reason.
    pub(crate) gaps: Vec<(String, String)>,
}

impl Record {
    /// Returns the last run if it makes a run at `commit` with `budget` unnecessary.
    pub(crate) fn reusable_pass(self, commit: &str, budget: Budget) -> Option<CleanRun> {
        self.clean_run
            .filter(|run| run.commit == commit && run.budget >= budget && run.gaps.is_empty())
    }

    /// Notes that the stage has passed. `took` is `None` if the run time should not be used as an estimate.
    pub(crate) fn add_pass(&mut self, commit: Option<String>, took: Option<Duration>) {
        let seconds = took.map(|took| took.as_secs());
        if self.passed_at.is_some() {
            self.seconds = seconds.or(self.seconds);
        } else {
            self.first_seconds = seconds;
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        self.passed_at = Some(now.unwrap_or_default().as_secs());
        self.commit = commit;
        self.failed = false;
    }
}

/// The file of records. Every call reads it again, because another `cargo xtask` may have changed it.
pub(crate) struct History {
    path: PathBuf,
}

impl History {
    pub(crate) fn new(target: &Path) -> Self {
        Self {
            path: target.join("stages.json"),
        }
    }

    /// A missing or unreadable file gives no records, as on a new machine.
    fn load(&self) -> BTreeMap<String, Record> {
        let text = fs::read(&self.path).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(crate) fn get(&self, stage: &str) -> Record {
        self.load().remove(stage).unwrap_or_default()
    }

    pub(crate) fn save(&self, stage: &str, record: Record) -> Result<()> {
        // Another `cargo xtask` may save the result of its stage at the same moment.
        let lock_path = self.path.with_extension("lock");
        let _lock = fs::File::create(&lock_path)
            .and_then(|file| file.lock().map(|()| file))
            .with_context(|| lock_path.display().to_string())?;

        let mut records = self.load();
        records.insert(stage.to_owned(), record);
        let temporary = self.path.with_extension("new");
        let text = serde_json::to_vec_pretty(&records).map_err(std::io::Error::from);
        text.and_then(|text| fs::write(&temporary, text))
            .and_then(|()| fs::rename(&temporary, &self.path))
            .with_context(|| self.path.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_saves_keep_every_record() {
        let folder = tempfile::tempdir().unwrap();
        let history = History::new(folder.path());
        std::thread::scope(|scope| {
            for command in ["first", "second"] {
                let history = &history;
                scope.spawn(move || {
                    for number in 0..50 {
                        let stage = format!("{command}-{number}");
                        history.save(&stage, Record::default()).unwrap();
                    }
                });
            }
        });
        assert_eq!(history.load().len(), 100);
    }

    #[test]
    fn ci_history_reloads_unless_corrupt() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("stages.json");
        fs::write(&path, "{\"crash\": {\"fail").unwrap();
        let load = || History::new(folder.path());
        let pass = |commit: &str, seconds| {
            let mut record = load().get("crash");
            record.add_pass(Some(commit.to_owned()), Some(Duration::from_secs(seconds)));
            load().save("crash", record).unwrap();
            load().get("crash")
        };
        assert_eq!(load().get("crash").passed_at, None);
        assert_eq!(pass("a", 900).seconds, None, "it included the setup");
        assert_eq!(pass("b", 60).seconds, Some(60));

        let mut record = load().get("crash");
        assert_eq!(record.first_seconds, Some(900));
        record.failed = true;
        load().save("crash", record).unwrap();
        let record = load().get("crash");
        assert!(record.failed);
        assert_eq!(record.commit.as_deref(), Some("b"));
        assert!(!pass("c", 70).failed);
    }
}

//! The last result of each stage on this machine, kept in a file in the target directory. CI chooses its stages
//! from it, and `--all` resumes from it.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::stage::Budget;

/// The recorded history of one stage. The default value describes a stage that has never run on this machine.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Record {
    /// Whether the last run failed.
    pub(crate) failed: bool,
    /// When the stage last passed, in seconds since 1970.
    pub(crate) passed_at: Option<u64>,
    /// The commit that was checked out when the stage last passed.
    pub(crate) commit: Option<String>,
    /// The stage's last run time. The first run is not counted, because it includes the installation of tools.
    pub(crate) seconds: Option<u64>,
    /// The last run, if all of it ran and passed on exactly the files of a commit.
    pub(crate) clean_pass: Option<CleanPass>,
}

/// A complete and successful run of a stage in a checkout without uncommitted changes.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct CleanPass {
    pub(crate) commit: String,
    pub(crate) budget: Budget,
    pub(crate) time: Duration,
}

impl Record {
    /// Returns the last run if it makes a run at `commit` with `budget` unnecessary.
    pub(crate) fn reusable_pass(self, commit: &str, budget: Budget) -> Option<CleanPass> {
        self.clean_pass
            .filter(|pass| pass.commit == commit && pass.budget >= budget)
    }
}

/// The file of records. Every call reads it again, because another `cargo xtask` may have changed it.
pub(crate) struct History {
    path: PathBuf,
}

impl History {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// A missing or unreadable file gives no records, as on a new machine.
    fn load(&self) -> BTreeMap<String, Record> {
        let text = fs::read(&self.path).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(crate) fn get(&self, stage: &str) -> Record {
        self.load().remove(stage).unwrap_or_default()
    }

    /// Records that `stage` passed. `took` is `None` if the run time should not be used as an estimate.
    pub(crate) fn record_pass(
        &self,
        stage: &str,
        commit: Option<String>,
        took: Option<Duration>,
        clean_pass: Option<CleanPass>,
    ) -> Result<()> {
        let before = self.get(stage);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let took = took.filter(|_| before.passed_at.is_some());
        let record = Record {
            failed: false,
            passed_at: Some(now.unwrap_or_default().as_secs()),
            commit,
            seconds: took.map(|took| took.as_secs()).or(before.seconds),
            clean_pass,
        };
        self.save(stage, record)
    }

    pub(crate) fn record_failure(&self, stage: &str) -> Result<()> {
        let record = Record {
            failed: true,
            clean_pass: None,
            ..self.get(stage)
        };
        self.save(stage, record)
    }

    fn save(&self, stage: &str, record: Record) -> Result<()> {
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
    fn ci_history_reloads_unless_corrupt() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("stages.json");
        fs::write(&path, "{\"crash\": {\"fail").unwrap();
        let load = || History::new(path.clone());
        let pass = |commit: &str, seconds| {
            let took = Some(Duration::from_secs(seconds));
            (load().record_pass("crash", Some(commit.to_owned()), took, None)).unwrap();
            load().get("crash")
        };
        assert_eq!(load().get("crash").passed_at, None);
        assert_eq!(pass("a", 900).seconds, None, "it included the setup");
        assert_eq!(pass("b", 60).seconds, Some(60));

        load().record_failure("crash").unwrap();
        let record = load().get("crash");
        assert!(record.failed);
        assert_eq!(record.commit.as_deref(), Some("b"));
        assert!(!pass("c", 70).failed);
    }
}

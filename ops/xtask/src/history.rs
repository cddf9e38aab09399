//! The last result of each stage on this machine, kept in a file in the target directory. CI chooses its stages from it.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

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
}

pub(crate) struct History {
    path: PathBuf,
    records: BTreeMap<String, Record>,
}

impl History {
    /// Loads the history from `path`. A missing or unreadable file gives an empty history, as on a new machine.
    pub(crate) fn load(path: PathBuf) -> Self {
        let text = fs::read(&path).unwrap_or_default();
        let records = serde_json::from_slice(&text).unwrap_or_default();
        Self { path, records }
    }

    pub(crate) fn get(&self, stage: &str) -> Record {
        self.records.get(stage).cloned().unwrap_or_default()
    }

    /// Records that `stage` passed. `took` is `None` if the run time should not be used as an estimate.
    pub(crate) fn record_pass(
        &mut self,
        stage: &str,
        commit: Option<String>,
        took: Option<Duration>,
    ) -> Result<(), String> {
        let before = self.get(stage);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let took = took.filter(|_| before.passed_at.is_some());
        let record = Record {
            failed: false,
            passed_at: Some(now.unwrap_or_default().as_secs()),
            commit,
            seconds: took.map(|took| took.as_secs()).or(before.seconds),
        };
        self.save(stage, record)
    }

    pub(crate) fn record_failure(&mut self, stage: &str) -> Result<(), String> {
        let record = Record {
            failed: true,
            ..self.get(stage)
        };
        self.save(stage, record)
    }

    fn save(&mut self, stage: &str, record: Record) -> Result<(), String> {
        self.records.insert(stage.to_owned(), record);
        let temporary = self.path.with_extension("new");
        let text = serde_json::to_vec_pretty(&self.records).map_err(std::io::Error::from);
        text.and_then(|text| fs::write(&temporary, text))
            .and_then(|()| fs::rename(&temporary, &self.path))
            .map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_survive_a_reload_and_a_damaged_file_counts_as_no_history() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("stages.json");
        fs::write(&path, "{\"crash\": {\"fail").unwrap();
        let load = || History::load(path.clone());
        let pass = |commit: &str, seconds| {
            let took = Some(Duration::from_secs(seconds));
            (load().record_pass("crash", Some(commit.to_owned()), took)).unwrap();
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

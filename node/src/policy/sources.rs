//! Where rules come from: `auth.policy_file`, then the files of `auth.policy_dirs` by name, each
//! over those before it.

use std::{
    collections::HashMap,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use super::{PolicyError, file, protection::RuleFormat};
use crate::config::AuthConfig;

/// Files of one directory at most.
const MAX_FILES: usize = 256;

/// What is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    /// `auth.policy_file`
    pub file: Option<PathBuf>,
    /// `auth.policy_dirs`; one that is not there has no files.
    pub dirs: Vec<PathBuf>,
    /// `auth.enforce_new_defaults`
    pub enforce_new_defaults: bool,
    /// `auth.property_protection_file`, and in what form it is.
    pub protection: Option<(PathBuf, RuleFormat)>,
}

/// A rule of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) rule: file::RuleText,
    /// File and line.
    pub(super) place: String,
}

/// What tells whether a file is still the same: inode, length, time of its last change (of data or
/// mode), seconds and nanoseconds. `None`: it is not there.
pub(super) type Stamp = (PathBuf, Option<(u64, u64, i64, i64)>);

impl Sources {
    /// As configured.
    pub fn of(config: &AuthConfig) -> Self {
        Self {
            file: config.policy_file.clone(),
            dirs: config.policy_dirs.clone(),
            enforce_new_defaults: config.enforce_new_defaults,
            protection: config
                .property_protection_file
                .clone()
                .map(|path| (path, config.property_protection_rule_format)),
        }
    }

    /// No files at all.
    pub fn none() -> Self {
        Self::of(&AuthConfig::default())
    }

    /// The files in the order in which they are read.
    fn files(&self) -> Result<Vec<PathBuf>, PolicyError> {
        let mut files: Vec<PathBuf> = self.file.iter().cloned().collect();
        for dir in &self.dirs {
            files.extend(files_of(dir)?);
        }
        Ok(files)
    }

    /// Returns the rules of all files; a later file overrides an earlier one. Adds likely mistakes to `warnings`.
    pub(super) fn entries(&self, warnings: &mut Vec<String>) -> Result<Vec<Entry>, PolicyError> {
        let mut all: Vec<Entry> = Vec::new();
        for path in self.files()? {
            if self.file.as_ref() != Some(&path) && path.to_string_lossy().ends_with('~') {
                let path = path.display();
                warnings.push(format!(
                    "{path}: this backup file is not read, although Glance would read it"
                ));
                continue;
            }
            let found = parse(&read(&path)?, &path, warnings)?;
            all.retain(|old| !found.iter().any(|new| new.name == old.name));
            all.extend(found);
        }
        Ok(all)
    }

    /// What the files look like now, without reading them.
    pub(super) fn stamps(&self) -> Vec<Stamp> {
        // A directory that cannot be read shows by its own stamp, and by the error of reading it.
        let files = self.files().unwrap_or_default();
        let protection = self.protection.iter().map(|(path, _)| path);
        let named = self
            .file
            .iter()
            .chain(protection)
            .chain(&self.dirs)
            .cloned();
        named.chain(files).map(stamp).collect()
    }
}

fn stamp(path: PathBuf) -> Stamp {
    let data = path.metadata().ok();
    let stamp = data.map(|data| (data.ino(), data.len(), data.ctime(), data.ctime_nsec()));
    (path, stamp)
}

/// Returns the files of a directory that are not hidden, sorted by name.
fn files_of(dir: &Path) -> Result<Vec<PathBuf>, PolicyError> {
    let unreadable = |source| PolicyError::Unreadable {
        file: dir.to_owned(),
        source,
    };
    let entries = match dir.read_dir() {
        Ok(entries) => entries,
        Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(cause) => return Err(unreadable(cause)),
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(unreadable)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || !path.is_file() {
            continue;
        }
        files.push(path);
        if files.len() > MAX_FILES {
            return Err(PolicyError::TooMany {
                dir: dir.to_owned(),
                max: MAX_FILES,
            });
        }
    }
    files.sort();
    Ok(files)
}

/// Reads a file of at most [`file::MAX_BYTES`].
pub(super) fn read(path: &Path) -> Result<String, PolicyError> {
    let max = file::MAX_BYTES;
    glimpse_text::read_at_most(path, max).map_err(|source| {
        let file = path.to_owned();
        match source.kind() == ErrorKind::FileTooLarge {
            true => PolicyError::TooLarge { file, max },
            false => PolicyError::Unreadable { file, source },
        }
    })
}

/// Returns the rules in the text of the file `path`. The last rule of a name counts, and `warnings` gets the others.
pub(super) fn parse(
    text: &str,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<Vec<Entry>, PolicyError> {
    let found = file::read(text).map_err(|wrong| PolicyError::Malformed {
        file: path.to_owned(),
        line: wrong.line,
        message: wrong.message,
    })?;
    let (mut entries, mut lines) = (Vec::new(), HashMap::new());
    for file::Entry { line, name, rule } in found.into_iter().rev() {
        let place = format!("{}:{line}", path.display());
        if let Some(last) = lines.get(&name) {
            warnings.push(format!(
                "{place}: rule `{name}` has no effect: line {last} defines it again"
            ));
            continue;
        }
        lines.insert(name.clone(), line);
        entries.push(Entry { name, rule, place });
    }
    entries.reverse();
    Ok(entries)
}

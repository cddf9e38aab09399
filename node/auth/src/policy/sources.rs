//! Finds and reads the policy files: `auth.policy_file`, followed by the files of each of `auth.policy_dirs` in name
//! order. A later file overrides earlier ones.

use std::{
    collections::HashMap,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use glimpse_config::{AuthConfig, RuleFormat};

use super::{PolicyError, file};

/// The maximum number of files in one policy directory.
const MAX_FILES: usize = 256;

/// The files and settings that a policy is loaded from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    /// The configured `auth.policy_file`.
    pub file: Option<PathBuf>,
    /// The configured `auth.policy_dirs`. A missing directory counts as empty.
    pub dirs: Vec<PathBuf>,
    /// The configured `auth.enforce_new_defaults`.
    pub enforce_new_defaults: bool,
    /// The configured `auth.property_protection_file` and its rule format.
    pub protection: Option<(PathBuf, RuleFormat)>,
}

/// A rule from a policy file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SourcedRule {
    pub(super) name: String,
    pub(super) rule: file::RuleText,
    /// The file and line where the rule is defined.
    pub(super) origin: String,
}

/// A path and the metadata that reveals a change to the file: inode, size, and ctime in seconds and nanoseconds. The
/// ctime changes with both content and permissions. The metadata is `None` if the file is missing.
pub(super) type FileStamp = (PathBuf, Option<(u64, u64, i64, i64)>);

impl Sources {
    /// Takes the sources from the `[auth]` configuration.
    pub fn from_config(config: &AuthConfig) -> Self {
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

    /// Returns sources with no files, which yield only the default rules.
    pub fn none() -> Self {
        Self::from_config(&AuthConfig::default())
    }

    /// Returns the policy files in reading order.
    fn list_policy_files(&self) -> Result<Vec<PathBuf>, PolicyError> {
        let mut files: Vec<PathBuf> = self.file.iter().cloned().collect();
        for dir in &self.dirs {
            files.extend(list_visible_files_sorted(dir)?);
        }
        Ok(files)
    }

    /// Returns the rules of all files; a later file overrides an earlier one. Adds likely mistakes to `warnings`.
    pub(super) fn read_rules(
        &self,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<SourcedRule>, PolicyError> {
        let mut all: Vec<SourcedRule> = Vec::new();
        for path in self.list_policy_files()? {
            if self.file.as_ref() != Some(&path) && path.to_string_lossy().ends_with('~') {
                let path = path.display();
                warnings.push(format!(
                    "{path}: this backup file is not read, although Glance would read it"
                ));
                continue;
            }
            let found = parse_policy_rules(&read_policy_file(&path)?, &path, warnings)?;
            all.retain(|old| !found.iter().any(|new| new.name == old.name));
            all.extend(found);
        }
        Ok(all)
    }

    /// Returns the current metadata of all source files and directories, without reading the files.
    pub(super) fn file_change_fingerprints(&self) -> Vec<FileStamp> {
        // Ignore a listing error: the directory's own metadata is still recorded below, and loading reports the error.
        let files = self.list_policy_files().unwrap_or_default();
        let protection = self.protection.iter().map(|(path, _)| path);
        let named = self.file.iter().chain(protection).chain(&self.dirs);
        named
            .cloned()
            .chain(files)
            .map(file_change_fingerprint)
            .collect()
    }
}

fn file_change_fingerprint(path: PathBuf) -> FileStamp {
    let data = path.metadata().ok();
    let stamp = data.map(|data| (data.ino(), data.len(), data.ctime(), data.ctime_nsec()));
    (path, stamp)
}

/// Returns the files of a directory that are not hidden, sorted by name.
fn list_visible_files_sorted(dir: &Path) -> Result<Vec<PathBuf>, PolicyError> {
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
pub(super) fn read_policy_file(path: &Path) -> Result<String, PolicyError> {
    let max = file::MAX_BYTES;
    glimpse_base::text::read_at_most(path, max).map_err(|source| {
        let file = path.to_owned();
        if source.kind() == ErrorKind::FileTooLarge {
            PolicyError::TooLarge { file, max }
        } else {
            PolicyError::Unreadable { file, source }
        }
    })
}

/// Parses the rules in `text`, the content of the file at `path`. If a name is defined more than once, the last
/// definition applies and the others produce warnings.
pub(super) fn parse_policy_rules(
    text: &str,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<Vec<SourcedRule>, PolicyError> {
    let found = file::parse_policy_entries(text).map_err(|error| PolicyError::Malformed {
        file: path.to_owned(),
        line: error.line,
        message: error.message,
    })?;
    let mut entries = Vec::new();
    let mut lines = HashMap::new();
    for file::FileEntry { line, name, rule } in found.into_iter().rev() {
        let origin = format!("{}:{line}", path.display());
        if let Some(last) = lines.get(&name) {
            warnings.push(format!(
                "{origin}: rule `{name}` has no effect: line {last} defines it again"
            ));
            continue;
        }
        lines.insert(name.clone(), line);
        entries.push(SourcedRule { name, rule, origin });
    }
    entries.reverse();
    Ok(entries)
}

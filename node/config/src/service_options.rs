//! Reads the configuration files of another OpenStack service as oslo.config does. The files hold secrets, so errors quote
//! no value.

use std::{
    collections::HashMap,
    io,
    path::{Path, PathBuf},
};

use glimpse_base::text::ini::{self, DEFAULT};

/// The maximum number of references that are expanded for one value. This also ends cycles.
const MAX_REFERENCES: usize = 100;

/// An option's deprecated name in `[DEFAULT]`, and its current group and name.
type MovedOption<'a> = (&'a str, &'a str, &'a str);

/// Why a service's configuration cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", path.display())]
pub struct ServiceFileError {
    path: PathBuf,
    cause: io::Error,
}

impl ServiceFileError {
    fn new(path: &Path, cause: io::Error) -> Self {
        let path = path.to_owned();
        Self { path, cause }
    }
}

/// Lists the files that `program` reads by default, in order: `file`, `PROGRAM.conf` beside it, and then the `*.conf` files
/// in the `.d` directory of each. At least one must exist. Blocks on disk I/O.
pub fn default_files(file: &Path, program: &str) -> Result<Vec<PathBuf>, ServiceFileError> {
    let main_files = [
        file.to_owned(),
        file.with_file_name(format!("{program}.conf")),
    ];
    let mut files = main_files.to_vec();
    files.retain(|path| !matches!(path.try_exists(), Ok(false)));
    for main_file in main_files {
        let mut directory = main_file.into_os_string();
        directory.push(".d");
        let directory = Path::new(&directory);
        if directory.is_dir() {
            files.extend(files_in_directory(directory)?);
        }
    }
    if files.is_empty() {
        let cause = io::Error::other("the file does not exist");
        return Err(ServiceFileError::new(file, cause));
    }
    Ok(files)
}

/// Lists the files that `--config-dir` reads, in order. Blocks on disk I/O.
pub fn files_in_directory(directory: &Path) -> Result<Vec<PathBuf>, ServiceFileError> {
    ini::list_conf_files(directory, usize::MAX)
        .map_err(|cause| ServiceFileError::new(directory, cause))
}

/// The last value of each option, by `group.name`.
#[derive(Default)]
pub struct ServiceOptions(HashMap<String, String>);

impl ServiceOptions {
    /// Sets an option, such as a default before the files are read.
    pub fn set(&mut self, group: &str, name: &str, value: &str) {
        self.0.insert(option_key(group, name), value.to_owned());
    }

    /// Reads the files. Later ones override earlier ones. Blocks on disk I/O.
    pub fn read(
        &mut self,
        files: &[PathBuf],
        moved: &[MovedOption<'_>],
    ) -> Result<(), ServiceFileError> {
        for path in files {
            self.read_ini_file(path, moved)
                .map_err(|cause| ServiceFileError::new(path, cause))?;
        }
        Ok(())
    }

    fn read_ini_file(&mut self, path: &Path, moved: &[MovedOption<'_>]) -> io::Result<()> {
        let text = glimpse_base::text::read(path)?;
        let assignments = ini::parse(&text).map_err(io::Error::other)?;
        // An option's deprecated name overrides earlier files, but not its current name in the same file.
        for found in assignments.iter().filter(|found| found.group == DEFAULT) {
            if let Some((_, group, name)) = moved.iter().find(|(old, ..)| *old == found.name) {
                self.set(group, name, &found.value);
            }
        }
        for found in &assignments {
            self.set(found.group, found.name, &found.value);
        }
        Ok(())
    }

    /// Returns an option's value. A reference to an option that no file sets, such as `$my_ip`, stays in it.
    pub fn get(&self, group: &str, name: &str) -> Option<String> {
        Some(self.expand_option_references(group, self.raw(group, name)?, &mut 0))
    }

    /// Returns an option's value, which is empty if the option is not set.
    pub fn text(&self, group: &str, name: &str) -> String {
        self.get(group, name).unwrap_or_default()
    }

    /// Returns the value of a `BoolOpt`, if it has a valid one.
    pub fn boolean(&self, group: &str, name: &str) -> Option<bool> {
        ini::boolean(&self.text(group, name))
    }

    /// Returns the items of a `ListOpt`, without empty ones.
    pub fn list(&self, group: &str, name: &str) -> Vec<String> {
        let text = self.text(group, name);
        let items = text.split(',').map(ini::strip);
        items
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn raw(&self, group: &str, name: &str) -> Option<&String> {
        self.0.get(&option_key(group, name))
    }

    /// Expands `$name`, `${name}` and `${group.name}` in a value of `group`, and counts them in `references`.
    fn expand_option_references(&self, group: &str, value: &str, references: &mut usize) -> String {
        let resolve = |key: &str| {
            *references += 1;
            let (group, name) = match key.split_once('.') {
                Some(qualified) => qualified,
                None if self.raw(group, key).is_some() => (group, key),
                None => (DEFAULT, key),
            };
            let value = if *references <= MAX_REFERENCES {
                self.raw(group, name)
            } else {
                None
            };
            let value = value.map(|value| self.expand_option_references(group, value, references));
            Ok::<_, !>(value)
        };
        let Ok(text) = ini::expand_references(value, resolve);
        text
    }
}

fn option_key(group: &str, name: &str) -> String {
    format!("{}.{name}", ini::normalize_group(group))
}

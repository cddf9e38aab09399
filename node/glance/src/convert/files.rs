//! Finds Glance's configuration files and reads them in Glance's order.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    ffi::OsStr,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};

use super::{draft::Draft, ini, options::Options, paste};

const MAIN: &str = "glance-api.conf";
const IMPORT: &str = "glance-image-import.conf";

/// The directories next to `glance-api.conf` that Glance reads after it, in this order.
const DROP_INS: [&str; 2] = ["glance.conf.d", "glance-api.conf.d"];

/// Files that never override `glance-api.conf`, whatever their position on the command line.
const READ_FIRST: [&str; 6] = [
    IMPORT,
    "glance.conf",
    "glance-cache.conf",
    "glance-manage.conf",
    "glance-registry.conf",
    "glance-scrubber.conf",
];

const MAX_FILES: usize = 256;

/// The maximum size of each file. Glance's fully commented sample file is about a fifth of this.
pub(super) const MAX_FILE_BYTES: u64 = 1 << 20;

/// Locates the files that options refer to, such as the policy file, the Swift references and the paste file.
#[derive(Debug, Default)]
pub(super) struct FileLocator {
    /// The directories that contain Glance's configuration files, in the order in which they are searched.
    folders: Vec<PathBuf>,
    /// The files on the command line that are not in oslo.config's format, such as a policy file.
    others: Vec<PathBuf>,
    used: RefCell<BTreeSet<PathBuf>>,
}

impl FileLocator {
    /// Finds the file that an option names. `name` can be an absolute path, a path relative to the directory of a
    /// configuration file, or the name of a file on the command line.
    pub(super) fn find_referenced_file(&self, name: &str) -> Option<PathBuf> {
        let path = Path::new(name);
        let absolute = path.is_absolute().then(|| path.to_owned());
        let beside = self.folders.iter().map(|folder| folder.join(path));
        let others = self.others.iter();
        let copies = others.filter(|other| other.file_name() == path.file_name());
        let mut candidates = absolute.into_iter().chain(beside).chain(copies.cloned());
        let found = candidates.find(|candidate| candidate.exists())?;
        self.used.borrow_mut().insert(found.clone());
        Some(found)
    }

    /// Returns the directories that contain Glance's configuration files.
    pub(super) fn folders(&self) -> &[PathBuf] {
        &self.folders
    }

    /// Reports files on the command line that no option refers to.
    pub(super) fn report_unused(&self, draft: &mut Draft) {
        let used = self.used.borrow();
        for path in self.others.iter().filter(|path| !used.contains(*path)) {
            let why = "no option refers to this file, so it is not used";
            draft.report_note(path.display().to_string(), why);
        }
    }
}

/// Reads the files and directories given on the command line, plus those that Glance reads implicitly next to
/// `glance-api.conf`.
pub(super) fn read_config_files(
    arguments: &[PathBuf],
    draft: &mut Draft,
) -> anyhow::Result<(Options, FileLocator)> {
    let paths = ordered_config_files(arguments, draft)?;
    if paths.len() > MAX_FILES {
        bail!("there are more than {MAX_FILES} files to read");
    }
    report_unread_config_files(&paths, draft);

    let mut texts = Vec::new();
    let mut referred: Vec<PathBuf> = Vec::new();
    for path in paths {
        let text = glimpse_base::text::read_at_most(&path, MAX_FILE_BYTES);
        let text = text.with_context(|| path.display().to_string())?;
        referred.extend(files_named_in_config(&text));
        texts.push((path, text));
    }

    let mut options = Options::default();
    let mut files = FileLocator::default();
    for (path, text) in texts {
        let name = file_name(&path);
        let endings = [".json", ".yaml", ".yml", "paste.ini", "uwsgi.ini"];
        if endings.iter().any(|ending| name.ends_with(ending))
            || referred.iter().any(|other| file_name(other) == name)
        {
            files.others.push(path);
        } else {
            let result = options.merge_ini_text(&text);
            result.with_context(|| path.display().to_string())?;
            files.folders.extend(path.parent().map(Path::to_owned));
        }
    }

    // Search the last file's directory first, but drop-in directories last, so that they do not shadow files next to
    // `glance-api.conf`.
    files.folders.dedup();
    files.folders.reverse();
    let parents = files
        .folders
        .iter()
        .filter_map(|folder| parent_of_drop_in_dir(folder));
    let parents = Vec::from_iter(parents.map(Path::to_owned));
    files.folders.extend(parents);
    let is_drop_in = |folder: &PathBuf| DROP_INS.contains(&file_name(folder));
    files.folders.sort_by_key(is_drop_in);
    Ok((options, files))
}

/// Returns the absolute paths of all files in reading order. A later file overrides an earlier one.
fn ordered_config_files(arguments: &[PathBuf], draft: &mut Draft) -> anyhow::Result<Vec<PathBuf>> {
    let mut arguments = arguments.to_vec();
    arguments.sort_by_key(|path| !READ_FIRST.contains(&file_name(path)));

    let mut paths: Vec<PathBuf> = Vec::new();
    for argument in &arguments {
        let path = std::path::absolute(argument).with_context(|| argument.display().to_string())?;
        if !path.is_dir() {
            paths.push(path);
            continue;
        }
        let found = sorted_conf_files(&path)?;
        if found.is_empty() {
            let why = "the directory has no *.conf file";
            draft.report_note(path.display().to_string(), why);
        }
        paths.extend(found);
    }

    let Some(main) = paths.iter().find(|path| file_name(path) == MAIN).cloned() else {
        return Ok(paths);
    };
    let mut drop_ins: Vec<PathBuf> = Vec::new();
    for folder in DROP_INS.map(|name| main.with_file_name(name)) {
        if folder.is_dir() {
            drop_ins.extend(sorted_conf_files(&folder)?);
        }
    }
    let has_import = paths.iter().any(|path| file_name(path) == IMPORT);
    let import = Some(main.with_file_name(IMPORT)).filter(|path| !has_import && path.exists());

    for path in import.iter().chain(&drop_ins) {
        if !paths.contains(path) {
            let why = "is read too, because Glance reads it";
            draft.report_note(path.display().to_string(), why);
        }
    }

    // A drop-in file that follows `glance-api.conf` on the command line keeps that position, as with `--config-dir`.
    let later = Vec::from_iter(paths.iter().skip_while(|path| **path != main).cloned());
    drop_ins.retain(|path| !later.contains(path));
    paths.retain(|path| !drop_ins.contains(path));

    let mut ordered = Vec::from_iter(import);
    for path in paths {
        let is_main = path == main;
        ordered.push(path);
        if is_main {
            ordered.append(&mut drop_ins);
        }
    }
    Ok(ordered)
}

/// Returns Glance's configuration directory if `folder` is a drop-in directory inside it.
fn parent_of_drop_in_dir(folder: &Path) -> Option<&Path> {
    let parent = folder.parent();
    if file_name(folder).ends_with(".conf.d") {
        parent
    } else {
        None
    }
}

/// Reports files in Glance's configuration directory that Glance may read and that are not among `paths`.
fn report_unread_config_files(paths: &[PathBuf], draft: &mut Draft) {
    let folders = paths.iter().filter_map(|path| match file_name(path) {
        MAIN => path.parent(),
        _ => parent_of_drop_in_dir(path.parent()?),
    });
    for folder in BTreeSet::from_iter(folders) {
        for name in ["glance.conf", MAIN, IMPORT] {
            let path = folder.join(name);
            if !path.exists() || paths.contains(&path) {
                continue;
            }
            if draft.is_for_start {
                let why =
                    "is not read, but may restrict access: move its options into glance-api.conf";
                draft.report_lost_option(name, why);
            } else {
                let why = "is not read; add it to the arguments if your Glance reads it";
                draft.report_note(path.display().to_string(), why);
            }
        }
    }
}

/// Lists the `*.conf` files in a directory, sorted by name. Stops early once the file limit is exceeded.
pub(super) fn sorted_conf_files(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    ini::list_conf_files(folder, MAX_FILES + 1).with_context(|| folder.display().to_string())
}

/// Returns the files in other formats that a configuration file refers to, or nothing if `text` cannot be parsed.
fn files_named_in_config(text: &str) -> Vec<PathBuf> {
    let mut options = Options::default();
    if options.merge_ini_text(text).is_err() {
        return Vec::new();
    }
    let names_a_file = |(group, name): &(&str, &str)| {
        (*group, *name) == (paste::GROUP, "config_file")
            || matches!(
                *name,
                "swift_store_config_file"
                    | "property_protection_file"
                    | "policy_file"
                    | "uwsgi_file"
            )
    };
    let found = options.iter_names().filter(names_a_file);
    let values = found.filter_map(|(group, name)| options.get_non_empty(group, name));
    values.map(PathBuf::from).collect()
}

/// Returns the last component of a path, or an empty string if it is missing or not UTF-8.
pub(super) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

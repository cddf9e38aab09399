//! Prepares the files to which a command will write its results.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

/// Removes the results of an earlier command, so that nobody takes them for those of this one. It comes before anything
/// that can fail, because a command that is killed cannot do it later. Files that are also among the `inputs` stay.
pub(crate) fn remove_old<'a>(
    files: impl IntoIterator<Item = &'a PathBuf>,
    inputs: &[PathBuf],
) -> Result<()> {
    let inputs: Vec<PathBuf> = inputs.iter().flat_map(fs::canonicalize).collect();
    let mut result = Ok(());
    for file in files {
        let is_input = fs::canonicalize(file).is_ok_and(|path| inputs.contains(&path));
        // A device or a pipe, such as /dev/stdout, has no earlier results.
        if file.is_file() && !is_input {
            result = result.and(remove(file));
        }
    }
    result
}

fn remove(file: &Path) -> Result<()> {
    // Emptying comes first, so that a write-protected file stays. It is also all that can be done for the target of a
    // symbolic link, for a mounted file, or in a read-only directory.
    File::create(file).with_context(|| format!("writing {}", file.display()))?;
    if !file.is_symlink() {
        drop(fs::remove_file(file));
    }
    Ok(())
}

/// Checks before a run that its result can be written to `file`. Leaves the file system unchanged.
pub(crate) fn check_writable(file: &Path) -> Result<()> {
    let new = file.symlink_metadata().is_err();
    let opened = File::options().append(true).create(true).open(file);
    opened.with_context(|| format!("writing {}", file.display()))?;
    if new {
        fs::remove_file(file)?;
    }
    Ok(())
}

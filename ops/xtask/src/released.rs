//! Stage `released`: checks that this build is compatible with the stored data and the interfaces of each release
//! (`tests/released`), and that its Rust API matches the checked-in lists.

use std::process::Command;

use anyhow::Result;

use crate::{
    command, public_api,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    // The library interfaces are checked by compiling the crate `glimpse-released`.
    let mut libraries = workspace.cargo();
    command::run(libraries.args(["test", "--workspace", "--lib", "--no-run"]))?;
    workspace.build()?;
    tools::ensure_program("gpgv", "gpgv")?;
    for script in ["check_data.py", "check_surface.py", "check_behavior.py"] {
        let mut check = Command::new("python3");
        check.arg(workspace.path("tests/released").join(script));
        command::run(check.arg("--binary").arg(workspace.binary()))?;
    }
    public_api::check(workspace)?;
    Ok(Outcome::Passed)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, path::Path};

    /// The number of library checks that each release was recorded with.
    const CHECKS: [(&str, usize); 4] = [
        ("8c8fe7e", 4215),
        ("a56125f0", 7024),
        ("8cb8618e", 7571),
        ("ea5db749", 7574),
    ];

    /// Counts the checks in the modules that the root file of a release declares.
    fn count_checks(root_file: &Path) -> usize {
        let root = fs::read_to_string(root_file).unwrap();
        let modules = root.lines().filter_map(|line| line.strip_prefix("mod "));
        let count = |module: &str| {
            let file = root_file.with_file_name(module.replace(';', ".rs"));
            let source = fs::read_to_string(file).unwrap();
            let is_check = |line: &&str| !line.starts_with("//") && line.contains("fn ");
            source.lines().filter(is_check).count()
        };
        modules.map(count).sum()
    }

    #[test]
    fn every_release_keeps_its_library_checks() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released");
        let source = fs::read_to_string(folder.join("lib.rs")).unwrap();
        let compiled: BTreeMap<&str, usize> = source
            .lines()
            .filter_map(|line| line.strip_prefix("#[path = \"")?.strip_suffix("\"]"))
            .map(|path| {
                (
                    path.split('/').next().unwrap(),
                    count_checks(&folder.join(path)),
                )
            })
            .collect();
        assert_eq!(compiled, CHECKS.into());
        let entries = folder.read_dir().unwrap().flatten();
        let recorded = entries.filter(|entry| entry.path().join("fixtures").is_dir());
        assert_eq!(recorded.count(), CHECKS.len());
    }
}

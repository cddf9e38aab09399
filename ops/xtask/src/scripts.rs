//! Linters for Python and shell: ruff and shellcheck on every file, and mypy on Python that is not a test.
//!
//! The files in `ops/xtask/unlinted.txt` are older than these checks and are exempt.

use std::{fs::File, io::Read as _, path::Path, process::Command};

use anyhow::Result;

use crate::{command, git, tools, workspace::Workspace};

const UNLINTED: &str = include_str!("../unlinted.txt");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Language {
    Python,
    Shell,
}

pub(crate) fn lint(workspace: &Workspace) -> Result<()> {
    let mut files = git::files(&workspace.root)?;
    files.retain(|file| UNLINTED.lines().all(|exempt| exempt != file));
    let written_in = |wanted: Language| -> Vec<&str> {
        let matches = |file: &&str| {
            first_line(&workspace.path(file)).and_then(|line| detect_language(file, &line))
                == Some(wanted)
        };
        files.iter().map(String::as_str).filter(matches).collect()
    };
    let check = |program: &Path, options: &[&str], files: &[&str]| match files {
        [] => Ok(()),
        _ => command::run(
            Command::new(program)
                .current_dir(&workspace.root)
                .args(options)
                .args(files),
        ),
    };

    let python = written_in(Language::Python);
    let linters = tools::ensure_linters(workspace)?;
    let ruff = linters.join("ruff");
    check(&ruff, &["check", "--no-cache"], &python)?;
    check(&ruff, &["format", "--no-cache", "--check"], &python)?;
    let source: Vec<&str> = python.into_iter().filter(|file| !is_test(file)).collect();
    let options = ["--strict", "--cache-dir=/dev/null"];
    check(&linters.join("mypy"), &options, &source)?;

    tools::ensure_program("shellcheck", "shellcheck")?;
    let shell = written_in(Language::Shell);
    check(Path::new("shellcheck"), &["--external-sources"], &shell)
}

/// Returns the file's first line, up to 128 bytes, or `None` if the file has been deleted from the work tree.
fn first_line(path: &Path) -> Option<String> {
    let mut start = Vec::new();
    File::open(path)
        .ok()?
        .take(128)
        .read_to_end(&mut start)
        .ok()?;
    let start = String::from_utf8_lossy(&start);
    Some(start.lines().next().unwrap_or_default().to_owned())
}

/// Detects the language from the file's extension or its `#!` line.
fn detect_language(file: &str, first_line: &str) -> Option<Language> {
    let interpreter = first_line.strip_prefix("#!").unwrap_or_default();
    let mut words = interpreter.split(['/', ' ']);
    if file.ends_with(".py") || interpreter.contains("python") {
        Some(Language::Python)
    } else if file.ends_with(".sh") || words.any(|word| matches!(word, "sh" | "bash" | "dash")) {
        Some(Language::Shell)
    } else {
        None
    }
}

fn is_test(file: &str) -> bool {
    (file.split('/')).any(|part| part == "tests" || part.starts_with("test_"))
}

#[cfg(test)]
mod tests {
    use super::{Language::*, *};

    #[test]
    fn scripts_are_found_by_extension_or_interpreter() {
        assert_eq!(detect_language("ops/tool.py", ""), Some(Python));
        assert_eq!(
            detect_language("ops/tool", "#!/usr/bin/env python3"),
            Some(Python)
        );
        assert_eq!(detect_language("ops/lib.sh", "# a library"), Some(Shell));
        assert_eq!(detect_language("ops/postinst", "#!/bin/sh -e"), Some(Shell));
        assert_eq!(
            detect_language("ops/run", "#!/usr/bin/env bash"),
            Some(Shell)
        );
        assert_eq!(detect_language("src/lib.rs", "#![allow(unused)]"), None);
        assert!(is_test("tests/released/record.py") && is_test("ops/test_tool.py"));
        assert!(!is_test("ops/latest.py"));
    }

    /// A stale entry would exempt a new file of that name.
    #[test]
    fn every_lint_exempt_file_exists() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for file in UNLINTED.lines().filter(|line| !line.starts_with('#')) {
            assert!(root.join(file).is_file(), "remove {file} from unlinted.txt");
        }
    }
}

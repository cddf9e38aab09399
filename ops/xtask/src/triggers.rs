//! Which changed files concern which stage, according to `ops/xtask/triggers.txt`.

use crate::stage::Stage;

/// Whether `file` is part of the stage itself, such as one of its tests.
pub(crate) fn owns(stage: &Stage, file: &str) -> bool {
    is_listed(stage, "owns", file)
}

/// Whether `file` is code that the stage checks.
pub(crate) fn covers(stage: &Stage, file: &str) -> bool {
    is_listed(stage, "covers", file)
}

fn is_listed(stage: &Stage, wanted: &str, file: &str) -> bool {
    lines()
        .filter_map(parse_line)
        .filter(|(name, relation, _)| stage.is_named(name) && *relation == wanted)
        .flat_map(|(_, _, paths)| paths.split_whitespace())
        .any(|path| file == path || (file.starts_with(path) && !file.ends_with(".md")))
}

fn lines() -> impl Iterator<Item = &'static str> {
    include_str!("../triggers.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Returns the stage or group, the relation and the paths.
fn parse_line(line: &str) -> Option<(&str, &str, &str)> {
    let mut fields = line.splitn(3, ' ');
    Some((fields.next()?, fields.next()?, fields.next()?))
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;
    use crate::{stages::STAGES, workspace::Workspace};

    /// A stage or a path that was renamed would silently stop matching.
    #[test]
    fn every_trigger_names_an_existing_stage_and_path() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for line in lines() {
            let (name, relation, paths) = parse_line(line).expect(line);
            assert!(STAGES.iter().any(|stage| stage.is_named(name)), "{line}");
            assert!(matches!(relation, "owns" | "covers"), "{line}");
            for path in paths.split_whitespace() {
                let (folder, prefix) = path.rsplit_once('/').unwrap_or(("", path));
                let mut entries = root.join(folder).read_dir().into_iter().flatten().flatten();
                let found = entries.any(|it| it.file_name().to_string_lossy().starts_with(prefix));
                assert!(found, "stage {name} names {path}, which does not exist");
            }
        }
    }

    #[test]
    fn every_deferrable_stage_owns_files() {
        for stage in STAGES.iter().filter(|it| it.kind.is_deferrable()) {
            let found = lines()
                .filter_map(parse_line)
                .any(|(name, relation, _)| stage.is_named(name) && relation == "owns");
            assert!(found, "add stage {} to triggers.txt", stage.name);
        }
    }

    #[test]
    fn every_product_crate_triggers_a_stage_that_runs_it() {
        let workspace = Workspace::find().unwrap();
        let manifest = fs::read_to_string(workspace.path("Cargo.toml")).unwrap();
        assert!(!workspace.product_crates.is_empty());
        for package in &workspace.product_crates {
            let (_, rest) = manifest.split_once(&format!("\n{package} = ")).unwrap();
            let file = format!("{}/src/any_file.rs", rest.split('"').nth(1).unwrap());
            let found = STAGES
                .iter()
                .any(|it| !it.is_named("lint") && covers(it, &file));
            assert!(found, "no stage in triggers.txt covers all of {package}");
        }
    }

    #[test]
    fn access_decisions_trigger_authorization() {
        let stage = STAGES.iter().find(|it| it.name == "authorization").unwrap();
        assert!(covers(stage, "node/api/src/routes.rs"));
        assert!(covers(stage, "node/auth/src/context.rs"));
        assert!(!covers(stage, "cache/src/lib.rs"));
    }
}

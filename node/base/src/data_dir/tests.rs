//! Tests of locking and format checks, and that rejected directories stay untouched.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use super::{DataDir, DataDirError};

const NOW: Duration = Duration::from_secs(1_700_000_000);

/// Returns the content and modification time of every file under `root`.
fn snapshot_files(root: &Path) -> BTreeMap<String, (Vec<u8>, std::time::SystemTime)> {
    let mut found = BTreeMap::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let data = if path.is_dir() {
                folders.push(path.clone());
                Vec::new()
            } else {
                fs::read(&path).unwrap()
            };
            let changed = path.metadata().unwrap().modified().unwrap();
            found.insert(path.display().to_string(), (data, changed));
        }
    }
    found
}

#[test]
fn data_directory_identity_survives_reopening() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path().join("data");
    let first = DataDir::open(&root, NOW).unwrap();
    let identity = first.identity().clone();
    assert_eq!(identity.created_at, NOW.as_secs());
    assert_ne!(identity.raft_id, 0);
    for folder in [
        first.registry(),
        first.cache(),
        first.manifests(),
        root.join("images"),
    ] {
        assert!(folder.is_dir(), "{}", folder.display());
    }
    drop(first);
    let again = DataDir::open(&root, NOW * 2).unwrap();
    assert_eq!(*again.identity(), identity);
}

#[test]
fn new_data_directories_get_distinct_ids() {
    let temp = tempfile::tempdir().unwrap();
    let a = DataDir::open(&temp.path().join("a"), NOW).unwrap();
    let b = DataDir::open(&temp.path().join("b"), NOW).unwrap();
    assert_ne!(a.identity().cluster_id, b.identity().cluster_id);
    assert_ne!(a.identity().raft_id, b.identity().raft_id);
}

#[test]
fn lock_error_names_holder_pid() {
    let temp = tempfile::tempdir().unwrap();
    let held = DataDir::open(temp.path(), NOW).unwrap();
    let error = DataDir::open(temp.path(), NOW).unwrap_err();
    let own = std::process::id();
    assert!(matches!(error, DataDirError::Locked { pid: Some(pid), .. } if pid == own));
    assert!(
        error
            .to_string()
            .ends_with(&format!("is in use by pid {own}"))
    );
    drop(held);
    DataDir::open(temp.path(), NOW).unwrap();
}

#[test]
fn unknown_format_version_is_rejected() {
    let known = super::supported_format_versions().into_keys();
    for name in known.chain(["version".to_owned(), "edges".to_owned()]) {
        let temp = tempfile::tempdir().unwrap();
        drop(DataDir::open(temp.path(), NOW).unwrap());
        let path = temp.path().join("FORMAT");
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().map(|line| match line.split_once(" = ") {
            Some((key, _)) if key == name => format!("{name} = 99\n"),
            _ => format!("{line}\n"),
        });
        let mut changed: String = lines.collect();
        if name == "edges" {
            changed.push_str("edges = 99\n");
        }
        assert_ne!(changed, text, "{name} is not in FORMAT");
        fs::write(&path, changed).unwrap();
        let what = if name == "version" { "layout" } else { &name };
        let supported = if name == "edges" {
            "does not know that format"
        } else {
            "supports "
        };
        let expected_text = format!("format version 99 of {what} (this build {supported}");
        let before = snapshot_files(temp.path());
        let error = DataDir::open(temp.path(), NOW).unwrap_err();
        assert!(matches!(error, DataDirError::Format { .. }), "{error}");
        assert!(error.to_string().contains(&expected_text), "{error}");
        assert_eq!(snapshot_files(temp.path()), before);
    }
}

#[test]
#[ignore = "needs root: cargo xtask test --stage root"]
fn opening_as_root_rejects_another_users_directory() {
    let temp = tempfile::tempdir().unwrap();
    drop(DataDir::open(temp.path(), NOW).unwrap());
    let path = temp.path().join("FORMAT");
    let ours = rustix::process::geteuid().as_raw();
    std::os::unix::fs::chown(&path, Some(ours + 4711), None).unwrap();
    // When the directory belongs to another user, opening it checks who would own a newly created file.
    assert!(super::new_files_have_owner(temp.path(), ours));
    assert!(!super::new_files_have_owner(temp.path(), ours + 4711));
    let before = snapshot_files(temp.path());
    let error = DataDir::inspect(temp.path()).unwrap_err();
    assert!(matches!(error, DataDirError::Owner { .. }), "{error}");
    let error = DataDir::open(temp.path(), NOW).unwrap_err();
    let expected_text = format!(
        "belongs to uid {}, but this process runs as uid {ours}",
        ours + 4711
    );
    assert!(error.to_string().contains(&expected_text), "{error}");
    assert_eq!(snapshot_files(temp.path()), before);
}

#[test]
fn lock_must_be_regular_file() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path().join("data");
    drop(DataDir::open(&root, NOW).unwrap());
    let lock = root.join("LOCK");
    let victim = temp.path().join("victim");
    fs::write(&victim, "precious").unwrap();
    fs::remove_file(&lock).unwrap();
    std::os::unix::fs::symlink(&victim, &lock).unwrap();
    let error = DataDir::open(&root, NOW).unwrap_err();
    assert!(
        matches!(error, DataDirError::Io { ref path, .. } if *path == lock),
        "{error}"
    );
    assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
    fs::remove_file(&lock).unwrap();
    rustix::fs::mkfifoat(
        rustix::fs::CWD,
        &lock,
        rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR,
    )
    .unwrap();
    let error = DataDir::open(&root, NOW).unwrap_err();
    assert!(error.to_string().ends_with("not a regular file"), "{error}");
}

#[test]
fn existing_registry_is_detected() {
    let temp = tempfile::tempdir().unwrap();
    let opened = || DataDir::open(temp.path(), NOW).unwrap();
    assert!(!opened().has_registry());
    begin_registry(temp.path());
    let shelf = temp.path().join("manifests/00");
    fs::create_dir(&shelf).unwrap();
    assert!(opened().has_registry());
    fs::remove_dir(&shelf).unwrap();
    assert!(!opened().has_registry());
    opened().save_store_roots(&BTreeMap::new()).unwrap();
    assert!(opened().has_registry());
    fs::remove_file(temp.path().join("STORES")).unwrap();
    opened().mark_registry_created().unwrap();
    assert!(opened().has_registry());
}

/// Creates the paths of a registry, without content.
fn begin_registry(root: &Path) {
    fs::create_dir_all(root.join("registry/log")).unwrap();
    fs::write(root.join("registry/tables.redb"), "").unwrap();
}

#[test]
fn data_directory_missing_registry_files_is_rejected() {
    for part in super::REGISTRY_PARTS {
        let temp = tempfile::tempdir().unwrap();
        DataDir::open(temp.path(), NOW)
            .unwrap()
            .mark_registry_created()
            .unwrap();
        begin_registry(temp.path());
        drop(DataDir::open(temp.path(), NOW).unwrap());
        let gone = temp.path().join(part);
        fs::rename(&gone, temp.path().join("aside")).unwrap();
        let before = snapshot_files(temp.path());
        for error in [
            DataDir::open(temp.path(), NOW).unwrap_err(),
            DataDir::inspect(temp.path()).unwrap_err(),
        ] {
            assert!(
                matches!(error, DataDirError::RegistryGone { ref path } if *path == gone),
                "{error}"
            );
        }
        let mut after = snapshot_files(temp.path());
        // Ignore `LOCK`, which holds the PID of the process that tried to open the directory.
        let lock = temp.path().join("LOCK").display().to_string();
        after.insert(lock.clone(), before[&lock].clone());
        assert_eq!(after, before);
    }
}

#[test]
fn missing_subdirectory_is_recreated_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let temp = tempfile::tempdir().unwrap();
    let data = DataDir::open(temp.path(), NOW).unwrap();
    let folders = [data.cache(), data.manifests()];
    drop(data);
    for folder in &folders {
        fs::remove_dir(folder).unwrap();
    }
    drop(DataDir::open(temp.path(), NOW).unwrap());
    for folder in folders {
        let mode = folder.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{}", folder.display());
    }
}

#[test]
fn damaged_format_file_is_rejected() {
    for text in [
        "",
        "version = \"x\"",
        "version = 1\n",
        "\u{0}\u{0}",
        "version = 1\ncluster_id = \"c\"\nraft_id = 0\ncreated_at = 1\n[formats]\n",
        "version = 1\ncluster_id = \"c\"\nraft_id = 1\ncreated_at = 1\n",
        "version = 1\ncluster_id = \"c\"\nraft_id = 1\ncreated_at = 1\n[formats]\nlog = 1\n",
    ] {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("FORMAT"), text).unwrap();
        let before = snapshot_files(temp.path());
        let error = DataDir::open(temp.path(), NOW).unwrap_err();
        assert!(
            matches!(error, DataDirError::Damaged { .. }),
            "{text:?}: {error}"
        );
        assert_eq!(snapshot_files(temp.path()), before);
    }
}

#[test]
fn directory_with_foreign_files_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("thesis.tex"), "x").unwrap();
    let before = snapshot_files(temp.path());
    let error = DataDir::open(temp.path(), NOW).unwrap_err();
    assert!(matches!(error, DataDirError::Foreign { ref found, .. } if found == "thesis.tex"));
    assert_eq!(snapshot_files(temp.path()), before);
}

#[test]
fn missing_format_file_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let data = DataDir::open(temp.path(), NOW).unwrap();
    fs::write(data.registry().join("log"), "acknowledged").unwrap();
    drop(data);
    fs::remove_file(temp.path().join("FORMAT")).unwrap();
    let error = DataDir::open(temp.path(), NOW).unwrap_err();
    assert!(matches!(error, DataDirError::Foreign { ref found, .. } if found == "registry"));
}

#[test]
fn partly_initialized_data_directory_opens_successfully() {
    for left in [
        &["LOCK"][..],
        &["LOCK", "registry/"],
        &[
            "LOCK",
            "registry/",
            "cache/",
            "manifests/",
            "images/",
            "FORMAT.new",
        ],
        &["lost+found/"],
    ] {
        let temp = tempfile::tempdir().unwrap();
        for name in left {
            match name.strip_suffix('/') {
                Some(folder) => fs::create_dir(temp.path().join(folder)).unwrap(),
                None => fs::write(temp.path().join(name), "vers").unwrap(),
            }
        }
        let data = DataDir::open(temp.path(), NOW).unwrap();
        assert_eq!(data.identity().version, super::FORMAT_VERSION);
    }
}

#[test]
fn store_roots_load_unless_damaged() {
    let temp = tempfile::tempdir().unwrap();
    let data = DataDir::open(temp.path(), NOW).unwrap();
    assert_eq!(data.store_roots().unwrap(), BTreeMap::new());
    let roots = BTreeMap::from([("a.b".to_owned(), vec!["/x y/\"z".into(), "/q".into()])]);
    data.save_store_roots(&roots).unwrap();
    begin_registry(temp.path());
    drop(data);
    let data = DataDir::open(temp.path(), NOW).unwrap();
    assert_eq!(data.store_roots().unwrap(), roots);
    fs::write(temp.path().join("STORES"), "a = 1").unwrap();
    let error = data.store_roots().unwrap_err();
    assert!(matches!(error, DataDirError::Damaged { .. }), "{error}");
}

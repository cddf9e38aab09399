//! Tests commands that root runs for a node which has its own user.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, lchown, symlink},
    path::Path,
};

use glimpse_tests::{Node, Output, Setup, assert_contains, free_address, free_port, glimpse};
use serde_json::{Value, json};
use tempfile::TempDir;

const NOBODY: u32 = 65534;

/// Creates a configuration, and the directory `state` as the package creates /var/lib/glimpse.
fn install(keys: &str) -> TempDir {
    let folder = tempfile::tempdir_in("/tmp").unwrap();
    let state = folder.path().join("state");
    fs::create_dir(&state).unwrap();
    chown(&state, Some(NOBODY), Some(NOBODY)).unwrap();
    let config = folder.path().join("node.toml");
    let text = format!(
        "node.name = 'new'\nnode.data_dir = {:?}\n{keys}",
        state.join("data")
    );
    fs::write(&config, text).unwrap();
    set_mode(folder.path(), 0o755);
    set_mode(&config, 0o644);
    folder
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

async fn run(folder: &TempDir, args: &[&str], code: i32) -> Output {
    let args = [args, &["-c", "node.toml"]].concat();
    let output = glimpse(folder.path(), &args, &[]).await;
    assert_eq!(output.code, Some(code), "{output:?}");
    output
}

fn assert_owned_by_service(path: &Path) {
    let found = path.metadata().unwrap();
    assert_eq!((found.uid(), found.gid()), (NOBODY, NOBODY), "{path:?}");
    for entry in path.read_dir().into_iter().flatten() {
        assert_owned_by_service(&entry.unwrap().path());
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn init_and_join_as_root_create_files_of_the_service() {
    let keys = format!("cluster.listen = '127.0.0.1:{}'", free_port());
    let first = install(&keys);
    run(&first, &["cluster", "init"], 0).await;
    assert_owned_by_service(&first.path().join("state/data"));

    let mut member = Setup::new().set("cluster.listen", free_address()).prepare();
    member.command_ok(&["cluster", "init"]).await;
    member.restart().await;
    let joining = install(&keys);
    let token = joining.path().join("token");
    fs::write(&token, member.command_ok(&["cluster", "token"]).await).unwrap();
    set_mode(&token, 0o600);
    run(&joining, &["cluster", "join", "--token-file", "token"], 0).await;
    assert_owned_by_service(&joining.path().join("state/data"));
    assert!(
        !run(&joining, &["check"], 0)
            .await
            .stdout
            .contains("node.data_dir")
    );
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn restore_and_salvage_as_root_create_files_of_the_service() {
    let mut node = Node::start().await;
    let backup = node.folder().join("backup");
    let backup = backup.to_str().unwrap();
    node.command_ok(&["backup", backup]).await;
    node.stop().await;

    for args in [
        &["restore", backup][..],
        &["cluster", "snapshot", "restore", backup],
    ] {
        let folder = install("");
        run(&folder, args, 0).await;
        run(
            &folder,
            &["cluster", "snapshot", "save", "--salvage", "state/saved"],
            0,
        )
        .await;
        assert_owned_by_service(&folder.path().join("state/data"));
    }
}

/// Installs a stopped node whose data belongs to the service.
async fn install_with_data() -> TempDir {
    let mut node = Node::start().await;
    node.client().create_queued(json!({"name": "a"})).await;
    let backup = node.folder().join("backup");
    let backup = backup.to_str().unwrap();
    node.command_ok(&["backup", backup]).await;
    node.stop().await;

    let folder = install("");
    run(&folder, &["restore", backup], 0).await;
    folder
}

const SALVAGE: [&str; 4] = ["cluster", "snapshot", "save", "--salvage"];

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn salvage_as_root_writes_where_only_root_can() {
    let folder = install_with_data().await;
    let private = folder.path().join("private");
    fs::create_dir(&private).unwrap();
    set_mode(&private, 0o700);
    symlink("private", folder.path().join("link")).unwrap();
    set_mode(&folder.path().join("node.toml"), 0o600);

    for (args, owner) in [
        (&["saved"][..], 0),
        (&["private/saved"][..], 0),
        (&["link/linked"][..], 0),
        (&["private/intact", "--skip-damaged"][..], 0),
        (&["state/saved"][..], NOBODY),
    ] {
        run(&folder, &[&SALVAGE[..], args].concat(), 0).await;
        let saved = folder.path().join(args[0]).metadata().unwrap();
        assert_eq!((saved.uid(), saved.mode() & 0o777), (owner, 0o600));

        let inspect = ["cluster", "snapshot", "inspect", args[0], "-o", "json"];
        let summary = glimpse(folder.path(), &inspect, &[]).await.stdout;
        let summary: Value = serde_json::from_str(&summary).unwrap();
        assert_eq!(summary["images"], 1);
    }
    assert_eq!(private.read_dir().unwrap().count(), 3);
    assert_owned_by_service(&folder.path().join("state"));

    fs::write(private.join("saved"), "kept").unwrap();
    run(&folder, &[&SALVAGE[..], &["private/saved"]].concat(), 1).await;
    assert_eq!(fs::read(private.join("saved")).unwrap(), b"kept");
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn salvage_as_root_goes_nowhere_that_the_service_chooses() {
    let folder = install_with_data().await;
    let private = folder.path().join("private");
    fs::create_dir(&private).unwrap();
    set_mode(&private, 0o700);
    let link = folder.path().join("state/backups");
    symlink(&private, &link).unwrap();
    lchown(&link, Some(NOBODY), Some(NOBODY)).unwrap();

    let args = [&SALVAGE[..], &["state/backups/saved"]].concat();
    let refused = run(&folder, &args, 1).await;
    assert_contains(&refused.stderr, "symbolic link");
    assert_eq!(private.read_dir().unwrap().count(), 0);

    set_mode(&folder.path().join("state"), 0o500);
    run(&folder, &[&SALVAGE[..], &["state/saved"]].concat(), 1).await;
    assert!(!folder.path().join("state/saved").exists());
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn registry_import_as_root_reads_secrets_that_only_root_can() {
    let folder = install("");
    let secret = folder.path().join("secret");
    fs::write(&secret, "0123456789abcdef").unwrap();
    set_mode(&secret, 0o600);
    let url = format!(
        "sqlite:///{}",
        folder.path().join("state/glance.sqlite").display()
    );
    let database = [
        ("GLIMPSE_REGISTRY__TYPE", "sqlite"),
        ("GLIMPSE_REGISTRY__URL", url.as_str()),
        ("GLIMPSE_REGISTRY__ENCRYPTION_KEY_FILE", "secret"),
    ];
    let migrate = ["registry", "migrate", "-c", "node.toml"];
    let migrated = glimpse(folder.path(), &migrate, &database).await;
    assert_eq!(migrated.code, Some(0), "{migrated:?}");
    for entry in folder.path().join("state").read_dir().unwrap() {
        chown(entry.unwrap().path(), Some(NOBODY), Some(NOBODY)).unwrap();
    }

    let args = [
        "registry",
        "import",
        "--from",
        url.as_str(),
        "--password-file",
        "secret",
        "--encryption-key-file",
        "secret",
    ];
    run(&folder, &args, 0).await;
    assert_owned_by_service(&folder.path().join("state/data"));
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn checks_as_root_have_only_the_access_of_the_service() {
    let folder = install(
        "auth.keystone.password_file = 'password'\nstores = [{name = 'a', type = 'file', path = 'images'}]",
    );
    let password = folder.path().join("password");
    fs::write(&password, "secret").unwrap();
    set_mode(&password, 0o600);
    assert!(
        run(&folder, &["check"], 2)
            .await
            .stdout
            .contains("password_file")
    );

    let refused = run(&folder, &["cluster", "join", "--token", "unused"], 2).await;
    assert_contains(&refused.stderr, "password_file");

    set_mode(&password, 0o644);
    let images = folder.path().join("images");
    fs::create_dir(&images).unwrap();
    assert!(
        run(&folder, &["check"], 2)
            .await
            .stdout
            .contains("cannot be written")
    );
    run(&folder, &["store", "check"], 1).await;
    chown(&images, Some(NOBODY), None).unwrap();
    run(&folder, &["store", "check"], 0).await;

    // A draft that only root can read is still valid.
    set_mode(&folder.path().join("node.toml"), 0o600);
    assert!(
        run(&folder, &["check"], 0)
            .await
            .stdout
            .contains("warning  --config")
    );
}

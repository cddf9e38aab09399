//! Tests commands that root runs for a node which has its own user.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
};

use glimpse_tests::{Node, Output, Setup, free_port, glimpse};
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

    let mut member = Setup::new()
        .set("cluster.listen", format!("127.0.0.1:{}", free_port()))
        .prepare();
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
    assert!(refused.stderr.contains("password_file"), "{refused:?}");

    set_mode(&password, 0o644);
    let images = folder.path().join("images");
    fs::create_dir(&images).unwrap();
    assert!(
        run(&folder, &["check"], 0)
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

//! Tests for the database URLs that deployment tools write for Glance.

use std::{fs, path::Path};

use glimpse_tests::{MariaDb, Output, TestAuthority, glimpse};

async fn sync(folder: &Path, url: &str) -> Output {
    let text = format!("[database]\nconnection = {url}\n");
    fs::write(folder.join("glance-api.conf"), text).unwrap();
    let args = [
        "glance-manage",
        "--config-file",
        "glance-api.conf",
        "db_sync",
    ];
    glimpse(folder, &args, &[]).await
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn glance_urls_connect_with_tls_as_under_pymysql() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    fs::create_dir(root.join("other")).unwrap();
    TestAuthority::generate().write(&root.join("other"), "127.0.0.1");
    let files = TestAuthority::generate().write(root, "127.0.0.1");
    let server = MariaDb::start(&format!(
        "ssl-cert = {}\nssl-key = {}",
        files["cert"], files["key"]
    ));
    let database = server.create_database();
    database.sql("ALTER USER 'image'@'127.0.0.1' REQUIRE SSL");

    let options = "[client]\nssl=1\nssl-ca=cluster-ca.pem\npassword = \"imagepass\"\n\
                   [other]\nssl-ca=other/cluster-ca.pem\npassword=imagepass\n";
    fs::write(root.join("my.cnf"), options).unwrap();
    let url = database.url();
    let without_password = url.replace(":imagepass", "");

    for url in [
        format!("{url}?charset=utf8&ssl_ca=cluster-ca.pem&ssl_verify_cert"),
        format!("{url}?ssl_capath=."),
        format!("{url}?ssl_ca=other/cluster-ca.pem&ssl_verify_cert=false"),
        format!("{url}?read_default_file=absent.cnf"),
        format!("{without_password}?read_default_file=my.cnf"),
    ] {
        let output = sync(root, &url).await;
        assert_eq!(output.code, Some(0), "{url}: {output:?}");
    }

    for (query, cause) in [
        (
            "read_default_file=my.cnf&read_default_group=other",
            "certificate",
        ),
        ("ssl_ca=other/cluster-ca.pem&ssl_verify_cert", "certificate"),
        ("ssl_disabled=true", "Access denied"),
        ("ssl_ca=absent.pem", "absent.pem"),
        ("ssl_cert=cluster-cert.pem&ssl_key=my.cnf", "my.cnf"),
    ] {
        let output = sync(root, &format!("{url}?{query}")).await;
        assert_ne!(output.code, Some(0), "{query}");
        assert!(output.stderr.contains(cause), "{query}: {output:?}");
    }
}

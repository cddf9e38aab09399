//! Tests a switch from Glance for which the operator has prepared nothing.

use std::fs;

use glimpse_tests::{
    Client, Database, command, eventually, free_port, glimpse, md5_hex, mock_s3_with_filter,
};
use tempfile::TempDir;
use tokio::process::Child;

use crate::{id, new_image, on_both};

on_both!(
    check_refuses_while_glance_imports,
    check_refuses_if_a_store_with_images_is_out_of_reach,
    scrub_time_that_no_scrubber_enforced_removes_nothing,
);

const CONFIG: [(&str, &str); 1] = [("GLIMPSE_CONFIG", "glance-api.conf")];
const LONG_AGO: &str = "2020-01-01 00:00:00";

/// A host with Glance's files and a file store.
struct Host {
    folder: TempDir,
    client: Client,
}

impl Host {
    async fn new(database: &Database) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (port, admin) = (free_port(), free_port());
        let text = format!(
            "[DEFAULT]\nbind_host = 127.0.0.1\nbind_port = {port}\nenabled_backends = file:file\n\
             [glance_store]\ndefault_backend = file\n[file]\nfilesystem_store_datadir = {}/images\n\
             [database]\nconnection = {}\n\
             [glimpse]\nnode.data_dir = data\nadmin.listen = 127.0.0.1:{admin}\ncache.size = 32MiB\n\
             workers.singleton_lease = 5s\nworkers.reaper.sweep_interval = 100ms\n",
            folder.path().display(),
            database.url()
        );
        fs::write(folder.path().join("glance-api.conf"), text).unwrap();
        for name in ["images", "glance.conf.d"] {
            fs::create_dir(folder.path().join(name)).unwrap();
        }

        let client = Client::new(&format!("http://127.0.0.1:{port}"));
        let host = Self { folder, client };
        host.run(&["glance-manage", "db_sync"], 0).await;
        host
    }

    fn set_overrides(&self, text: &str) {
        let path = self.folder.path().join("glance.conf.d/overrides.conf");
        fs::write(path, text).unwrap();
    }

    async fn run(&self, args: &[&str], code: i32) -> String {
        let output = glimpse(self.folder.path(), args, &CONFIG).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        output.stdout
    }

    async fn start(&self) -> Child {
        let mut serve = command(self.folder.path(), &["serve"], &CONFIG);
        let node = serve.spawn().unwrap();
        eventually("the node serves", async || {
            let response = self
                .client
                .call("GET", "/v2/images")
                .try_send()
                .await
                .ok()?;
            (response.status == 200).then_some(())
        })
        .await;
        node
    }
}

/// Inserts an active image whose data is the text `data`, at `url`.
fn add_image(database: &Database, id: &str, url: &str, store: &str) {
    database.sql(&new_image(id, "active", LONG_AGO));
    database.sql(&format!(
        "UPDATE images SET size = 4, checksum = '{}', disk_format = 'raw', container_format = 'bare' WHERE id = '{id}'; \
         INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted) \
         VALUES ('{id}', '{url}', '{{\"store\": \"{store}\"}}', 'active', '{LONG_AGO}', 0)",
        md5_hex(b"data")
    ));
}

async fn check_refuses_while_glance_imports(database: Database) {
    let host = Host::new(&database).await;
    let (image, task) = (id(1), id(2));
    let now = jiff::Timestamp::now().strftime("%F %T").to_string();
    database.sql(&new_image(&image, "importing", LONG_AGO));
    database.sql(&format!(
        "INSERT INTO tasks (id, type, status, owner, image_id, created_at, updated_at, deleted) \
         VALUES ('{task}', 'api_image_import', 'processing', 'p', '{image}', '{LONG_AGO}', '{now}', 0); \
         INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         VALUES ('{image}', 'os_glance_import_task', '{task}', '{LONG_AGO}', 0)"
    ));

    let report = host.run(&["check"], 2).await;
    let refusal = format!("error    imports: Glance is importing {image}");
    assert!(report.contains(&refusal), "{report}");

    // Once Glance has been stopped, a refusal would only keep the API down.
    host.start().await.kill().await.unwrap();

    database.sql(&format!("UPDATE tasks SET updated_at = '{LONG_AGO}'"));
    host.run(&["check"], 0).await;
}

async fn check_refuses_if_a_store_with_images_is_out_of_reach(database: Database) {
    let (url, _) = mock_s3_with_filter(|_, _| false).await;
    let host = Host::new(&database).await;
    host.set_overrides(&format!(
        "[DEFAULT]\nenabled_backends = file:file, s3:s3\n[s3]\ns3_store_host = {url}\ns3_store_bucket = b\n\
         s3_store_bucket_url_format = path\ns3_store_access_key = access\ns3_store_secret_key = secret\n"
    ));
    host.run(&["check"], 0).await;

    let location = format!("{}/b/{}", url.replace("http://", "s3://"), id(1));
    add_image(&database, &id(1), &location, "s3");

    let report = host.run(&["check"], 2).await;
    assert!(
        report.contains("error    [s3]: cannot be reached"),
        "{report}"
    );
}

async fn scrub_time_that_no_scrubber_enforced_removes_nothing(database: Database) {
    const DELAYED: &str = "[DEFAULT]\ndelayed_delete = true\nscrub_time = 1\n";
    let host = Host::new(&database).await;
    host.set_overrides(DELAYED);
    let file = |number| host.folder.path().join("images").join(id(number));
    for number in [1, 2] {
        fs::write(file(number), "data").unwrap();
        let url = format!("file://{}", file(number).display());
        add_image(&database, &id(number), &url, "file");
    }
    let set = format!(
        "status = 'pending_delete', deleted = 1, deleted_at = '{LONG_AGO}', updated_at = '{LONG_AGO}'"
    );
    database.sql(&format!(
        "UPDATE image_locations SET {set}; UPDATE images SET {set}"
    ));

    let mut node = host.start().await;
    eventually("the reaper has run for a while", async || {
        let show = ["worker", "show", "reaper", "-o", "json"];
        let status: serde_json::Value = host.run(&show, 0).await.parse().unwrap();
        (status[0]["report"]["passes"].as_u64() >= Some(4)).then_some(())
    })
    .await;
    let report = host.run(&["doctor", "configuration"], 0).await;
    assert!(report.contains("has not been enforced"), "{report}");
    let client = &host.client;
    client.post_action(&id(1), "restore").await.expect(204);
    assert_eq!(client.download(&id(1)).await.expect(200).text(), "data");

    // The same period applies once the operator asks for it.
    node.kill().await.unwrap();
    host.set_overrides(&format!(
        "{DELAYED}[glimpse]\nworkers.reaper.keep_deleted = 1s\n"
    ));
    let _node = host.start().await;
    eventually("the data is removed", async || {
        (!file(2).exists()).then_some(())
    })
    .await;
    assert!(file(1).exists());
}

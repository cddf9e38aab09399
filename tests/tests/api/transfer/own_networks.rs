//! Tests who may reach a mirror on the node's own network.

mod with_tools {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    };

    use glimpse_tests::{Client, Database, Persona, Setup, md5_hex};
    use serde_json::{Value, json};
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
        process::Command,
    };

    /// The node has an address in the mirror's network. It reaches the external server's network only by a route.
    const NETWORKS: &str = "PATH=$PATH:/usr/sbin
        ip link set lo up
        ip address add 192.0.2.11/24 dev lo
        ip route add local 198.51.100.0/24 dev lo
        exec \"$@\"";
    const MIRROR: &str = "http://192.0.2.50/disk";
    /// Nobody may reach this file. The node reads the other one by itself, to verify Glance's image.
    const SECRET: &str = "http://192.0.2.50/secret";
    const EXTERNAL: &str = "http://198.51.100.1/disk";
    const IMAGE_FROM_GLANCE: &str = "aaaaaaaa-0000-4000-8000-000000000001";
    const EXTERNAL_IMAGE_FROM_GLANCE: &str = "aaaaaaaa-0000-4000-8000-000000000002";

    #[derive(Default)]
    struct Server {
        requests_for_secret: AtomicUsize,
        redirects_to_mirror: AtomicBool,
    }

    /// Serves the text `data` at every path.
    async fn start_server(address: &str) -> Arc<Server> {
        let listener = TcpListener::bind((address, 80)).await.unwrap();
        let server = Arc::new(Server::default());
        let shared = Arc::clone(&server);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let mut head = String::new();
                while stream.read_line(&mut head).await.unwrap_or(0) > "\r\n".len() {}
                if head.contains("/secret") {
                    shared.requests_for_secret.fetch_add(1, Ordering::SeqCst);
                }

                let status = if shared.redirects_to_mirror.load(Ordering::SeqCst) {
                    format!("302 Found\r\nlocation: {SECRET}")
                } else {
                    "200 OK".to_owned()
                };
                let body = if head.starts_with("HEAD") { "" } else { "data" };
                let response = format!(
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 4\r\n\r\n{body}"
                );
                stream.write_all(response.as_bytes()).await.ok();
            }
        });
        server
    }

    fn database_with_images_from_glance() -> Database {
        let database = Database::sqlite().migrated();
        let checksum = md5_hex(b"data");
        let images = [
            (IMAGE_FROM_GLANCE, format!("'{checksum}'"), MIRROR),
            (EXTERNAL_IMAGE_FROM_GLANCE, "NULL".to_owned(), EXTERNAL),
        ];
        for (id, checksum, url) in images {
            database.sql(&format!(
            "INSERT INTO images (id, size, status, visibility, created_at, updated_at, deleted, disk_format, \
                 container_format, checksum, owner, min_disk, min_ram) \
             VALUES ('{id}', 4, 'active', 'public', datetime(), datetime(), 0, 'raw', 'bare', \
                 {checksum}, 'operator', 0, 0); \
             INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted) \
             VALUES ('{id}', '{url}', '{{\"store\": \"web\"}}', 'active', datetime(), 0)"
        ));
        }
        database
    }

    fn web_download(uri: &str) -> Value {
        json!({"method": {"name": "web-download", "uri": uri}})
    }

    /// Imports a new image from `uri`, and returns the final status of the task.
    async fn import_from(client: &Client, uri: &str) -> Value {
        let id = client.create_queued(json!({})).await;
        client.import(&id, web_download(uri)).await.expect(202);
        client.wait_for_task(&id).await["status"].clone()
    }

    /// Runs the current test again in a network namespace of its own, unless it is in one already. Returns true if it
    /// did.
    async fn has_run_in_namespace() -> bool {
        const VARIABLE: &str = "GLIMPSE_TEST_IN_NAMESPACE";
        if std::env::var_os(VARIABLE).is_some() {
            return false;
        }
        let thread = std::thread::current();
        let output = Command::new("unshare")
            .args(["-rn", "sh", "-ec", NETWORKS, "sh"])
            .arg(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", thread.name().unwrap()])
            .env(VARIABLE, "1")
            .output()
            .await
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(report.contains("ok. 1 passed"), "{report}{errors}");
        true
    }

    #[tokio::test]
    #[ignore = "needs unshare, ip and sqlite3: cargo xtask test --stage tools"]
    async fn mirror_is_open_to_glances_images_and_admins_but_not_to_tenants() {
        if has_run_in_namespace().await {
            return;
        }
        let mirror = start_server("192.0.2.50").await;
        let external = start_server("198.51.100.1").await;
        let database = database_with_images_from_glance();
        let node = Setup::trusted()
            .with_database(&database)
            .with_store("name = 'web'\ntype = 'http'".parse().unwrap())
            .set("api.show_multiple_locations", true)
            .start()
            .await;
        let admin = node.client_of(&Persona::admin());
        let tenant = node.client_of(&Persona::member("tenant"));

        let id = tenant.create_queued(json!({})).await;
        let mut request = web_download(SECRET);
        request["internal_source"] = json!(true);
        tenant.import(&id, request).await.expect(400);
        let locations = format!("/v2/images/{id}/locations");
        let location = json!({"url": SECRET});
        tenant.post(&locations, location).await.expect(400);

        // An external server cannot lead a node to the mirror, whoever has named that server.
        assert_eq!(import_from(&tenant, EXTERNAL).await, "success");
        let located = tenant.create_with_location(EXTERNAL).await;
        external.redirects_to_mirror.store(true, Ordering::SeqCst);
        for id in [located.as_str(), EXTERNAL_IMAGE_FROM_GLANCE] {
            tenant.download(id).await.expect(503);
        }
        for client in [&tenant, &admin] {
            assert_eq!(import_from(client, EXTERNAL).await, "failure");
        }
        assert_eq!(mirror.requests_for_secret.load(Ordering::SeqCst), 0);
        tenant.remove(&located).await.expect(204);
        admin.remove(EXTERNAL_IMAGE_FROM_GLANCE).await.expect(204);

        let download = tenant.download(IMAGE_FROM_GLANCE).await.expect(200);
        assert_eq!(download.text(), "data");
        node.command_ok(&["doctor", "objects"]).await;
        assert_eq!(import_from(&admin, MIRROR).await, "success");

        // The node's own machine stays closed to admins too.
        let id = admin.create_queued(json!({})).await;
        let request = web_download("http://127.0.0.1/disk");
        admin.import(&id, request).await.expect(400);
    }
}

//! Tests for the routes of the web console. Stage `console` tests its pages in a browser.

use std::{fs, path::Path};

use glimpse_tests::{Client, Node, Persona, Setup, eventually, random_bytes, wait_until};
use serde_json::{Value, json};

use crate::{
    cluster::{start_each, with_long_election_timeout},
    edge::holds::acquire_hold,
};

const MIB: usize = 1 << 20;

async fn read(client: &Client, route: &str) -> Value {
    let response = client.get(&format!("/console/api/{route}")).await;
    response.expect(200).json()
}

async fn start_edge(upstream: &Node) -> Node {
    let url = upstream.url();
    Setup::new().set("edge.upstream", url).start().await
}

/// Follows the pages of a search, and returns the IDs of the images.
async fn search(node: &Node, query: &str) -> Vec<String> {
    let admin = node.admin();
    let mut ids = Vec::new();
    let mut marker = String::new();
    loop {
        let page = read(&admin, &format!("images?{query}{marker}")).await;
        let images = page["images"].as_array().unwrap();
        assert!(images.len() <= 50);
        ids.extend(
            images
                .iter()
                .map(|image| image["id"].as_str().unwrap().to_owned()),
        );
        match page["next"].as_str() {
            Some(next) => marker = format!("&marker={next}"),
            None => {
                assert!(
                    page["total"].is_null() || page["total"] == ids.len(),
                    "{query}"
                );
                return ids;
            }
        }
    }
}

#[tokio::test]
async fn console_files_have_strict_security_policy() {
    let node = Node::start().await;
    let edge = start_edge(&node).await;
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/http/console");
    let mut files = vec![(String::new(), source.join("index.html"))];
    for folder in ["", "pages/"] {
        for entry in source.join(folder).read_dir().unwrap().flatten() {
            let name = format!("{folder}{}", entry.file_name().display());
            if [".js", ".css", ".svg"]
                .iter()
                .any(|end| name.ends_with(end))
            {
                files.push((name, entry.path()));
            }
        }
    }
    for client in [node.anonymous_admin(), edge.anonymous_admin()] {
        for (name, path) in &files {
            let response = client.get(&format!("/console/{name}")).await.expect(200);
            assert_eq!(response.text(), fs::read_to_string(path).unwrap());
            assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
            let policy = response.header("content-security-policy").unwrap();
            assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"));
            assert!(policy.contains("frame-ancestors 'none'; require-trusted-types-for 'script'"));
        }
        let redirect = client.get("/console").await.expect(308);
        assert_eq!(redirect.header("location"), Some("console/"));
        let root = client.get("/").await.expect(307);
        assert_eq!(root.header("location"), Some("console/"));
        client.get("/console/tsconfig.json").await.expect(404);
    }
    let write = node.admin().call("POST", "/console/api/images");
    write.send().await.expect(405);
}

#[tokio::test]
async fn console_tenant_data_always_requires_token() {
    for auth in ["token", "none"] {
        let node = Setup::new().set("admin.auth", auth).start().await;
        let edge = start_edge(&node).await;
        let id = node.client().create_active(json!({}), "data").await;
        edge.client().download(&id).await.expect(200);
        let image = format!("image?id={id}");
        for (server, route) in [
            (&node, "images"),
            (&node, image.as_str()),
            (&node, "cache"),
            (&node, "tasks"),
            (&node, "doctor"),
            (&node, "doctor/workers"),
            (&edge, "doctor"),
            (&edge, "doctor/upstream"),
            (&edge, "cache"),
            (&edge, "boots"),
        ] {
            let path = format!("/console/api/{route}");
            let wrong = format!("Bearer {}", "0".repeat(64));
            server.anonymous_admin().get(&path).await.expect(401);
            let impostor = server
                .anonymous_admin()
                .with_header("authorization", &wrong);
            impostor.get(&path).await.expect(401);
            let response = server.admin().get(&path).await.expect(200);
            assert_eq!(response.header("cache-control"), Some("no-store"));
        }
        let usage = "/console/api/usage";
        node.anonymous_admin().get(usage).await.expect(401);
        wait_until("the image is counted", async || {
            let report = node.admin().get(usage).await.json();
            report["stores"][0]["used_bytes"] == 4
        })
        .await;
        assert_eq!(read(&edge.admin(), "cache").await["images"][0]["id"], id);
        for server in [&node, &edge] {
            let summary = read(&server.anonymous_admin(), "summary").await;
            assert_eq!(summary["authorized"], false);
            assert!(!summary.to_string().contains(&id));
            assert_eq!(read(&server.admin(), "summary").await["authorized"], true);
        }
    }
}

#[tokio::test]
async fn console_requires_token_even_with_old_data_directory() {
    let mut node = Node::start().await;
    node.stop().await;
    crate::auth::admin_token::make_data_dir_old(&node);
    node.restart().await;
    let client = node.anonymous_admin();
    client.call("POST", "/reload").send().await.expect(401);
    client.get("/console/api/images").await.expect(401);
    read(&node.admin(), "images").await;
}

#[tokio::test]
async fn missing_token_file_locks_console_tenant_data() {
    let mut node = Setup::new().set("admin.auth", "none").start().await;
    node.stop().await;
    crate::auth::admin_token::make_data_dir_old(&node);
    fs::create_dir(node.data_dir().join("ADMIN_TOKEN")).unwrap();
    node.restart().await;
    node.wait_for_log("there is no admin token").await;
    let client = node.anonymous_admin();
    client.call("POST", "/reload").send().await.expect(200);
    assert_eq!(read(&client, "summary").await["authorized"], false);
    client.get("/console/api/images").await.expect(401);
}

#[tokio::test]
async fn console_hides_finding_details_without_token() {
    let node = Node::start().await;
    let id = node.client().create_active(json!({}), "data").await;
    fs::write(&node.stored_files()[0], "damaged").unwrap();
    let run = node.admin().call("POST", "/workers/store-auditor/run");
    run.send().await.expect(200);
    eventually("a finding that is counted but not shown", async || {
        let full = read(&node.admin(), "workers").await;
        let public = read(&node.anonymous_admin(), "workers").await;
        assert!(!public.to_string().contains(&id), "{public}");
        let is_counted =
            |worker: &Value| worker["name"] == "store-auditor" && worker["finding_count"] != 0;
        let is_counted = public.as_array()?.iter().any(is_counted);
        (is_counted && full.to_string().contains(&id)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn console_access_by_host_name_requires_token() {
    let node = Node::start().await;
    for (host, status) in [
        ("localhost:9295", 200),
        ("[::1]:9295", 200),
        ("127.0.0.1", 200),
        ("rebound.example:9295", 401),
        ("127.0.0.1.example", 401),
        ("localhost.example", 401),
    ] {
        let client = node.anonymous_admin().with_header("host", host);
        client.get("/console/").await.expect(200);
        for route in ["summary", "workers", "history?seconds=60"] {
            let path = format!("/console/api/{route}");
            client.get(&path).await.expect(status);
            read(&node.admin().with_header("host", host), route).await;
        }
    }
}

#[tokio::test]
async fn search_returns_each_image_once() {
    let node = Node::start().await;
    let client = node.client();
    let mut created = Vec::new();
    for number in 0..130_usize {
        // The first name fills more than a page, and the others together do too.
        let name = match number {
            0..60 => "Debian".to_owned(),
            60..120 => format!("débian {number:03}"),
            _ => format!("dea{number}"),
        };
        let owner = format!("p{}", number % 2);
        let hidden = number.is_multiple_of(3);
        let tags = [format!("t{number}")];
        let image = json!({"name": name, "owner": owner, "os_hidden": hidden, "tags": tags});
        created.push(client.create_queued(image).await);
    }
    let newest_first = Vec::from_iter(created.iter().rev().cloned());
    assert_eq!(search(&node, "").await, newest_first);
    assert_eq!(search(&node, "by=status&q=queued").await, newest_first);
    assert_eq!(search(&node, "q=EBIA").await, &newest_first[10..]);
    assert_eq!(search(&node, "q=ian+07&sort=name").await, &created[70..80]);
    let mut by_name = [&created[120..], &created[..60], &created[60..120]].concat();
    assert_eq!(search(&node, "sort=name").await, by_name);
    by_name.reverse();
    assert_eq!(search(&node, "sort=-name").await, by_name);
    for key in ["created", "size", "use"] {
        assert_eq!(
            search(&node, &format!("sort={key}")).await,
            created,
            "{key}"
        );
        assert_eq!(
            search(&node, &format!("sort=-{key}")).await,
            newest_first,
            "{key}"
        );
    }
    let hidden = Vec::from_iter(created.iter().step_by(3).cloned());
    assert_eq!(search(&node, "hidden=true&sort=created").await, hidden);
    let odd = Vec::from_iter(newest_first.iter().step_by(2).cloned());
    assert_eq!(search(&node, "by=owner&q=p1").await, odd);
    assert_eq!(search(&node, "by=tag&q=t3").await, &created[3..4]);
    let by_id = format!("q={}", created[9]);
    assert_eq!(search(&node, &by_id).await, &created[9..10]);
    let by_start = format!("q={}", created[9][..11].to_uppercase());
    assert_eq!(search(&node, &by_start).await, &created[9..10]);
    assert_eq!(read(&node.admin(), "images?q=EBIA").await["total"], 120);
    for query in [
        "status=active",
        "unused_for=7d",
        "copies=short",
        "q=Debians",
        "q=%00%ff",
        "by=status&q=none",
    ] {
        assert!(search(&node, query).await.is_empty(), "{query}");
    }

    client.remove(&created[1]).await.expect(204);
    let after_deleted = format!("images?marker={}", created[1]);
    let page = read(&node.admin(), &after_deleted).await;
    assert_eq!(page["images"][0]["id"], created[0]);
    for (route, status) in [
        ("images?by=size&q=1".to_owned(), 400),
        (format!("images?q={}", "x".repeat(256)), 400),
        ("images?sort=owner".to_owned(), 400),
        ("images?status=none".to_owned(), 400),
        ("images?unused_for=long".to_owned(), 400),
        (format!("image?id={}", created[1]), 404),
        ("doctor/nothing".to_owned(), 404),
        ("images?marker=x".to_owned(), 400),
        ("tasks?status=none".to_owned(), 400),
        ("image?id=x".to_owned(), 400),
        ("history?seconds=-1".to_owned(), 400),
    ] {
        let path = format!("/console/api/{route}");
        node.admin().get(&path).await.expect(status);
    }
}

#[tokio::test]
async fn console_search_combines_filters_with_sorting() {
    let node = Node::start().await;
    let client = node.client();
    let public = json!({"visibility": "public"});
    let ids = [
        client
            .create_active(json!({"os_hidden": true}), "longer")
            .await,
        client.create_active(public.clone(), "data").await,
        client.create_queued(public).await,
    ];
    assert_eq!(search(&node, "sort=-size").await, ids);
    assert_eq!(search(&node, "sort=-size&status=active").await, &ids[..2]);
    assert_eq!(search(&node, "sort=-size&hidden=false").await, &ids[1..]);
    assert_eq!(
        search(&node, "visibility=public&status=active").await,
        &ids[1..2]
    );
}

#[tokio::test]
async fn image_view_shows_properties_members_holds_and_last_use() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let attributes =
        json!({"long": "é".repeat(2001), "source": "http://me:secret@localhost/a?sig=1"});
    let id = owner.create_active(attributes, "data").await;
    let route = format!("image?id={id}");
    assert!(read(&node.admin(), &route).await["last_used"].is_null());
    owner.share(&id, "guest").await.expect(200);
    let service = node.client_of(&Persona::new("owner", &["reader", "member", "service"]));
    let token = acquire_hold(&service, &id).await;
    owner.download(&id).await.expect(200);
    let image = eventually("the use is recorded", async || {
        let image = read(&node.admin(), &route).await;
        image["last_used"].is_u64().then_some(image)
    })
    .await;
    let properties = image["properties"].as_array().unwrap();
    assert!(properties.contains(&json!({"name": "long", "value": "é".repeat(2000) + "…"})));
    assert!(properties.contains(&json!({"name": "source", "value": "http://localhost/a?…"})));
    assert_eq!(
        image["members"],
        json!([{"project": "guest", "status": "pending"}])
    );
    assert_eq!(image["holds"][0]["project"], "owner");
    assert!(!image.to_string().contains(&token));
}

#[tokio::test]
async fn summary_and_doctor_show_paused_backups() {
    let node = Setup::new()
        .set("workers.snapshotter.schedule", "0 0 29 2 *")
        .set("workers.snapshotter.store", "local")
        .start()
        .await;
    let admin = node.admin();
    wait_until("the first backup is shown", async || {
        let summary = read(&admin, "summary").await;
        let backup = &summary["backup"];
        backup["taken_at"].is_u64() && backup["problem"].is_null()
    })
    .await;
    admin
        .post("/workers/snapshotter/pause", json!({}))
        .await
        .expect(200);
    assert_eq!(read(&admin, "summary").await["backup"]["problem"], "paused");
    let report = read(&admin, "doctor/workers").await;
    assert_eq!(report["well"], false);
    assert!(report.to_string().contains("worker resume snapshotter"));
}

#[tokio::test(flavor = "multi_thread")]
async fn console_reports_unreadable_copies_on_dead_nodes() {
    let mut nodes = start_each(3, || with_long_election_timeout(Setup::new())).await;
    let id = nodes[2].client().create_active(json!({}), "data").await;
    nodes[0].client().download(&id).await.expect(200);
    let admin = nodes[0].admin();
    nodes[1].kill();
    nodes[2].kill();
    eventually("the list counts only reachable copies", async || {
        let list = read(&admin, "images?copies=short").await;
        let count = &list["images"][0]["copy_count"];
        (count["readable"].as_u64()? < 2 && count["recorded"].as_u64()? >= 2).then_some(())
    })
    .await;
    wait_until("the use of images is unknown", async || {
        let unused = admin.get("/console/api/images?unused_for=1s").await;
        unused.status == 409
    })
    .await;
    wait_until("the node cannot say that an image is absent", async || {
        let path = "/console/api/image?id=00000000-0000-4000-8000-000000000000";
        admin.get(path).await.status == 503
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn image_view_shows_chunk_cache_state_per_node() {
    let mut nodes = start_each(3, || with_long_election_timeout(Setup::new())).await;
    let data = [&random_bytes(2 * MIB, 1)[..], &vec![0; 2 * MIB][..]].concat();
    let id = nodes[0].client().create_active(json!({}), data).await;
    nodes[1].client().download(&id).await.expect(200);
    let admin = nodes[0].admin();
    let route = format!("image?id={id}");
    let image = eventually("the download is recorded", async || {
        let image = read(&admin, &route).await;
        let is_recorded = image["nodes"][1]["map"]["last_download"].is_u64();
        is_recorded.then_some(image)
    })
    .await;
    assert_eq!(image["chunks"], 4);
    assert!(image["copies"].as_array().unwrap().len() >= 2, "{image}");
    assert_eq!(image["nodes"][1]["node"], "node-1");
    let runs = image["nodes"][1]["map"]["runs"].as_array().unwrap();
    let zeros = json!({"first": 2, "count": 2, "state": "zero"});
    assert_eq!(runs.last(), Some(&zeros));
    assert!(
        runs[0]["state"] == "memory" || runs[0]["state"] == "disk",
        "{image}"
    );

    let reads = async || {
        let status = nodes[1].admin().get_json("/status").await;
        [
            status["cache"]["hits"].clone(),
            status["cache"]["misses"].clone(),
        ]
    };
    let before = reads().await;
    read(&admin, &route).await;
    assert_eq!(reads().await, before);

    nodes[2].kill();
    let image = read(&admin, &route).await;
    assert_eq!(image["nodes"][2]["error"], "the node does not respond");
    let summary = read(&admin, "summary").await;
    assert_eq!(summary["members"][2]["name"], "node-2");
    assert_eq!(summary["stores"][0]["type"], "file");
}

#[tokio::test]
async fn traffic_history_is_recorded_in_background() {
    let node = Node::start().await;
    let edge = start_edge(&node).await;
    let data = random_bytes(MIB, 2);
    let id = node.client().create_active(json!({}), data).await;
    for server in [&node, &node, &edge, &edge] {
        server.client().download(&id).await.expect(200);
    }
    for server in [&node, &edge] {
        eventually("a sample with the downloads", async || {
            let history = read(&server.anonymous_admin(), "history?seconds=300").await;
            assert_eq!(history[0]["sent"], 0);
            let last = history.as_array()?.last()?;
            (last["sent"].as_u64()? >= 2 * MIB as u64 && last["hits"] != 0).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn console_lists_open_and_finished_tasks() {
    let node = Node::start().await;
    let (client, admin) = (node.client(), node.admin());
    let id = client.create_queued(json!({"name": "staged"})).await;
    client.stage(&id, "data").await.expect(204);
    admin
        .post("/workers/importer/pause", json!({}))
        .await
        .expect(200);
    node.wait_for_worker("importer", |worker| worker["activity"] == "paused")
        .await;
    client.import_staged(&id).await.expect(202);
    let tasks = read(&admin, "tasks").await;
    assert_eq!(tasks["open"][0]["image_name"], "staged");
    assert_eq!(tasks["open"][0]["method"], "glance-direct");
    admin
        .post("/workers/importer/resume", json!({}))
        .await
        .expect(200);
    client.wait_for_task(&id).await;
    let tasks = read(&admin, "tasks").await;
    assert_eq!(tasks["total_open"], 0);
    assert_eq!(tasks["ended"][0]["status"], "success");
}

//! Tests for listing, showing, cancelling and expiring tasks.

use glimpse_tests::{Persona, Setup, WebPage, WebServer, random_bytes, wait_until};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

fn glance_direct_request() -> Value {
    json!({"method": {"name": "glance-direct"}})
}

#[tokio::test]
async fn import_task_appears_in_every_task_view() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    let mut ids = Vec::new();
    for _ in 0..3 {
        let id = owner.create_staged("data").await;
        let asked = owner.with_header("x-openstack-request-id", "req-mine");
        asked.import_staged(&id).await.expect(202);
        owner.wait_for_task(&id).await;
        ids.push(id);
    }
    let row = owner.tasks_of(&ids[0]).await.remove(0);
    assert_eq!(row["type"], "api_image_import");
    assert_eq!(
        (&row["owner"], &row["deleted"]),
        (&json!("alpha"), &json!(false))
    );
    assert_eq!(row["request_id"], "req-mine");
    assert_eq!(row["input"]["import_req"], glance_direct_request());
    assert_eq!(row["input"]["backend"], json!(["local"]));
    assert_eq!(row["result"], json!({"image_id": ids[0]}));
    let created = row["created_at"].as_str().unwrap();
    assert_eq!(
        created.len(),
        "2026-01-31T23:59:59.123456".len(),
        "{created}"
    );

    let path = format!("/v2/tasks/{}", row["id"].as_str().unwrap());
    let task = admin.get_json(&path).await;
    assert_eq!(
        (&task["status"], &task["image_id"]),
        (&json!("success"), &json!(ids[0]))
    );
    assert_eq!(
        (&task["self"], &task["schema"]),
        (&json!(path), &json!("/v2/schemas/task"))
    );
    assert!(task["expires_at"].as_str().unwrap().ends_with('Z'));
    owner.get(&path).await.expect(403);

    let list = admin.get_json("/v2/tasks").await;
    let of = |list: &Value| -> Vec<String> {
        let tasks = list["tasks"].as_array().unwrap();
        tasks
            .iter()
            .map(|task| task["id"].as_str().unwrap().to_owned())
            .collect()
    };
    let all = of(&list);
    assert_eq!(all.len(), 3);
    assert_eq!(Some(&all[2].as_str()), row["id"].as_str().as_ref());
    for hidden in ["input", "result", "message"] {
        assert!(list["tasks"][0].get(hidden).is_none(), "{hidden}");
    }
    let page = admin.get_json("/v2/tasks?limit=2&status=success").await;
    assert_eq!(of(&page), all[..2]);
    let next = page["next"].as_str().unwrap();
    let first = "/v2/tasks?sort_key=created_at&status=success";
    let sorted = admin.get_json(first).await;
    assert_eq!(sorted["first"], first);
    assert_eq!(of(&admin.get_json(next).await), all[2..]);
    for (query, count) in [
        ("status=failure", 0),
        ("type=import", 0),
        ("owner=alpha", 3),
        ("owner=beta", 0),
        ("sort_dir=asc", 3),
        ("limit=0", 0),
    ] {
        let list = admin.get_json(&format!("/v2/tasks?{query}")).await;
        assert_eq!(of(&list).len(), count, "{query}");
    }
    for query in [
        "marker=x",
        "marker=11111111-2222-3333-4444-555555555555",
        "sort_key=x",
    ] {
        admin.get(&format!("/v2/tasks?{query}")).await.expect(400);
    }
}

#[tokio::test]
async fn cancelled_import_task_is_rolled_back() {
    // Run one import at a time, so that the last task stays queued.
    let node = Setup::trusted()
        .add_file_store("b")
        .set("import.concurrent_jobs", 1)
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let mut tasks = Vec::new();
    for seed in 0..4 {
        let id = owner.create_staged(random_bytes(24 * MIB, seed)).await;
        let mut body = glance_direct_request();
        body["all_stores"] = json!(true);
        owner.import(&id, body).await.expect(202);
        let task = owner.tasks_of(&id).await.remove(0);
        tasks.push((
            id,
            format!("/v2/tasks/{}/actions/cancel", task["id"].as_str().unwrap()),
        ));
    }
    let (last, cancel) = tasks.pop().unwrap();
    let stranger = node.client_of(&Persona::member("beta"));
    stranger.call("POST", &cancel).send().await.expect(404);
    let reader = node.client_of(&Persona::reader("alpha"));
    reader.call("POST", &cancel).send().await.expect(403);
    owner.call("POST", &cancel).send().await.expect(204);
    for (_, cancel) in &tasks {
        // Cancelling a task that has already finished returns 409.
        let response = owner.call("POST", cancel).send().await;
        assert!(matches!(response.status, 204 | 409), "{}", response.status);
    }
    let ended = owner.wait_for_task(&last).await;
    assert_eq!(ended["status"], "failure");
    assert_eq!(ended["message"], "The task was cancelled.");
    owner.call("POST", &cancel).send().await.expect(409);
    for (id, _) in tasks.iter().chain([&(last, cancel)]) {
        let task = owner.wait_for_task(id).await;
        let image = owner.record(id).await;
        let status = if task["status"] == "success" {
            "active"
        } else {
            "queued"
        };
        assert_eq!(image["status"], status);
        if status == "queued" {
            owner.remove(id).await.expect(204);
        }
    }
    wait_until("only data of active images", async || {
        let active = owner.list("status=active").await.expect(200).ids("images");
        let local = node.stored_files().len() == active.len();
        local && node.files_in_store("b").len() == active.len() && node.staged_files().is_empty()
    })
    .await;
}

#[tokio::test]
async fn task_with_hung_source_can_be_cancelled() {
    let setup = Setup::new()
        .allowing_loopback()
        .set("outbound.idle_timeout", "1h");
    let node = setup.start().await;
    let client = node.client();
    let ended = async |outcome: &str| {
        let text = node.admin().get("/metrics").await.expect(200).text();
        let series = format!("task_ended_total{{outcome=\"{outcome}\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&series));
        value.unwrap().parse::<u32>().unwrap()
    };
    assert_eq!((ended("success").await, ended("cancelled").await), (0, 0));
    // The kernel accepts connections into the listen backlog, but nothing ever responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let uri = format!("http://{}/", silent.local_addr().unwrap());
    let id = client.create_queued(json!({})).await;
    client.import_url(&id, &uri).await.expect(202);
    wait_until("a task that runs and grows old", async || {
        let running = node.metric("task_running").await == 1.0;
        running && node.metric("task_oldest_seconds").await >= 1.0
    })
    .await;
    let task = client.tasks_of(&id).await.remove(0);
    let cancel = format!("/v2/tasks/{}/actions/cancel", task["id"].as_str().unwrap());
    client.call("POST", &cancel).send().await.expect(204);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["message"], "The task was cancelled.");
    node.wait_for_metric("task_running", |value| value == 0.0)
        .await;
    assert_eq!(node.metric("task_oldest_seconds").await, 0.0);
    client.stage(&id, random_bytes(MIB, 1)).await.expect(204);
    client.import_staged(&id).await.expect(202);
    client.wait_for_status(&id, "active").await;
    wait_until("an end that is counted", async || {
        ended("success").await == 1
    })
    .await;
    assert_eq!((ended("failure").await, ended("cancelled").await), (0, 1));
    assert_eq!(node.metric("task_bytes_total").await, MIB as f64);
}

#[tokio::test]
async fn ended_tasks_expire() {
    let node = Setup::new()
        .set("import.task_time_to_live", "1s")
        .start()
        .await;
    let client = node.client();
    let id = client.create_staged("data").await;
    client.import_staged(&id).await.expect(202);
    client.wait_for_status(&id, "active").await;
    wait_until("an expired task", async || {
        client.tasks_of(&id).await.is_empty()
    })
    .await;
    assert_eq!(client.show(&id).await.field("status"), "active");
}

#[tokio::test]
async fn import_task_creates_image_from_allowed_source() {
    let node = Setup::trusted().allowing_loopback().start().await;
    let admin = node.client_of(&Persona::admin());
    let data = random_bytes(MIB, 1);
    let web = WebServer::serve(WebPage::new(data.clone())).await;
    let body = |uri: &str, properties: Value| {
        json!({"type": "import", "input": {
            "import_from": uri, "import_from_format": "raw", "image_properties": properties,
        }})
    };
    let created = admin
        .post("/v2/tasks", body(&web.url(), json!({"name": "fetched"})))
        .await
        .expect(201);
    let task = created.json();
    let path = format!("/v2/tasks/{}", task["id"].as_str().unwrap());
    assert_eq!(
        created.header("location"),
        Some(format!("http://{}{path}", node.address()).as_str())
    );
    assert_eq!(
        (&task["type"], &task["input"]["import_from"]),
        (&json!("import"), &json!(web.url()))
    );
    let id = task["image_id"].as_str().unwrap();
    admin.wait_for_status(id, "active").await;
    let image = admin.record(id).await;
    assert_eq!(
        (&image["name"], &image["disk_format"]),
        (&json!("fetched"), &json!("raw"))
    );
    assert_eq!(admin.download(id).await.expect(200).body, data);
    wait_until("success", async || {
        let task = admin.get_json(&path).await;
        task["result"] == json!({"image_id": id})
    })
    .await;
    let list = admin.get("/v2/tasks?type=import").await.expect(200);
    assert_eq!(list.ids("tasks").len(), 1);
    let forbidden = WebServer::forbidden().await;
    let asked = web.connection_count();
    for bad in [
        body(&forbidden.url(), json!({})),
        body(&web.url().replace("http:", "ftp:"), json!({})),
        body(&web.url(), json!({"size": 7})),
        body(&web.url(), json!({"disk_format": "floppy"})),
        body(&web.url(), json!([])),
        json!({"type": "import", "input": {"import_from": web.url()}}),
        json!({"type": "import", "input": 7}),
        json!({"type": "location_import", "input": {}}),
        json!({"type": 7, "input": {}}),
    ] {
        let response = admin.post("/v2/tasks", bad.clone()).await;
        assert!(
            matches!(response.status, 400 | 403),
            "{bad}: {}",
            response.text()
        );
    }
    assert_eq!(web.connection_count(), asked);
    assert_eq!(forbidden.connection_count(), 0);
    assert_eq!(admin.list_all("limit=100").await.len(), 1);
    let owner = node.client_of(&Persona::member("alpha"));
    owner
        .post("/v2/tasks", body(&web.url(), json!({})))
        .await
        .expect(403);
}

#[tokio::test]
async fn task_input_is_hidden_from_other_projects() {
    let node = Setup::trusted().allowing_loopback().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner
        .create_queued(json!({"visibility": "community"}))
        .await;
    let web = WebServer::serve(WebPage::new("data")).await;
    let secret = web.url().replace("//", "//user:secret@") + "?signature=secret";
    owner.import_url(&id, &secret).await.expect(202);
    let seen = async |persona: &Persona| node.client_of(persona).tasks_of(&id).await.len();
    assert_eq!(seen(&Persona::reader("alpha")).await, 1);
    assert_eq!(seen(&Persona::admin()).await, 1);
    assert_eq!(seen(&Persona::member("beta")).await, 0);
}

#[tokio::test]
async fn import_rejects_overlong_store_list() {
    let node = Setup::new().start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let names: Vec<String> = (0..100_000).map(|number| number.to_string()).collect();
    let with = |stores: Value| {
        let mut body = glance_direct_request();
        body["stores"] = stores;
        body
    };
    client.import(&id, with(json!(names))).await.expect(400);
    client.stage(&id, "data").await.expect(204);
    let twice = with(json!(["local", "local"]));
    client.import(&id, twice).await.expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["input"]["import_req"]["stores"], json!(["local"]));
}

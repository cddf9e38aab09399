//! A node, and one mock server that is the mirror, Keystone, the Nova of two regions and a proxy in front of the node.

use std::{collections::HashMap, fs, sync::Arc};

use glimpse_tests::{
    Client, MockReply, MockRequest, Node, Output, Setup, command, eventually, glimpse, samples,
    serve_mock, sha256_hex,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::Notify};

pub const NAME: &str = "Debian 13";

#[derive(Default)]
pub struct MockState {
    /// The body for each path, without its query. Other paths give 404.
    pub files: HashMap<String, Vec<u8>>,
    /// The checksum file that replaces the current one once that has been read.
    pub next_checksums: Option<String>,
    /// The image that a server in the region `west` uses.
    pub used_image: String,
    /// Whether that server is soft-deleted.
    pub is_soft_deleted: bool,
    /// The number of lists that omit that server, as when the query fails in its cell.
    pub failing_queries: usize,
    /// The date of the mirror's files, in days after 2023-11-14.
    pub day: u64,
    /// Whether the mirror sends no `Last-Modified`.
    pub omits_date: bool,
    /// The `Date` header of the Image API.
    pub server_date: Option<&'static str>,
    /// Whether the policy denies all access to metadata definitions.
    pub forbids_metadefs: bool,
    /// Whether imports lose their expected checksum, as with Glance or an older node.
    pub ignores_checksum: bool,
    /// The JSON value that replaces `false` in the field `os_glance_has_clones`, as if the images were in Ceph.
    pub has_clones: Option<&'static str>,
    /// The number of steps until the command is killed. Each write has a step before and after it.
    steps_left: Option<usize>,
}

pub struct Mock {
    pub state: Mutex<MockState>,
    pub url: String,
    node: Client,
    kill: Notify,
}

impl Mock {
    async fn answer(self: Arc<Self>, request: MockRequest) -> MockReply {
        if request.path.starts_with("/v2/") {
            self.forward(request).await
        } else {
            self.respond(&request.path)
        }
    }

    async fn forward(&self, request: MockRequest) -> MockReply {
        let (method, path) = (request.method.as_str(), request.path.as_str());
        let (headers, mut body) = (request.headers, request.body);
        if path.ends_with("/import") && self.state.lock().ignores_checksum {
            body = String::from_utf8(body)
                .unwrap()
                .replace("\"checksum\"", "\"ignored\"")
                .into_bytes();
        }
        if path.starts_with("/v2/metadefs/") && self.state.lock().forbids_metadefs {
            return (403, String::new(), Vec::new());
        }

        let mut request = self.node.call(method, path);
        for name in ["content-type", "if-match"] {
            if let Some(value) = headers.get(name) {
                request = request.header(name, value);
            }
        }
        if !body.is_empty() {
            request = request.body(body);
        }
        self.step(method).await;
        let response = request.send().await;
        // This saves the command's polling interval, and lets a seed replay exactly.
        if response.status == 202
            && let Some(image) = path.split('/').nth(3)
        {
            eventually("the import has ended", || self.find_ended_task(image)).await;
        }
        self.step(method).await;

        let mut reply = response.body.to_vec();
        if let Some(value) = self.state.lock().has_clones {
            let text = String::from_utf8(reply).unwrap();
            let field = format!("_has_clones\":{value}");
            reply = text.replace("_has_clones\":false", &field).into_bytes();
        }

        let date = self.state.lock().server_date;
        let date = date.map(|date| format!("date: {date}\r\n"));
        let etag = response
            .header("etag")
            .map(|tag| format!("etag: {tag}\r\n"));
        (
            response.status,
            etag.into_iter().chain(date).collect(),
            reply,
        )
    }

    async fn find_ended_task(&self, image: &str) -> Option<Value> {
        let task = self.node.tasks_of(image).await.pop()?;
        (task["status"] == "success" || task["status"] == "failure").then_some(task)
    }

    /// Never returns at the step at which the command is to be killed.
    async fn step(&self, method: &str) {
        if method != "GET" && self.count_step() {
            self.kill.notify_one();
            std::future::pending::<()>().await;
        }
    }

    fn count_step(&self) -> bool {
        let mut state = self.state.lock();
        let left = state.steps_left;
        state.steps_left = left.and_then(|left| left.checked_sub(1));
        left == Some(0)
    }

    fn respond(&self, target: &str) -> (u16, String, Vec<u8>) {
        let mut state = self.state.lock();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let Some(mut body) = state.files.get(path).cloned() else {
            return (404, String::new(), Vec::new());
        };
        let has = |wanted: &str| query.split('&').any(|pair| pair == wanted);
        if path == "/west/servers"
            && has("all_tenants=1")
            && has(&format!("image={}", state.used_image))
            && state.is_soft_deleted == (has("deleted=true") && has("status=SOFT_DELETED"))
        {
            if state.failing_queries == 0 {
                body = br#"{"servers": [{"id": "1"}]}"#.to_vec();
            }
            state.failing_queries = state.failing_queries.saturating_sub(1);
        }
        if path == "/SUMS"
            && let Some(next) = state.next_checksums.take()
        {
            state.files.insert(path.to_owned(), next.into_bytes());
        }
        let status = if path == "/v3/auth/tokens" { 201 } else { 200 };
        let mut headers =
            "x-subject-token: token\r\nopenstack-api-version: compute 2.69\r\n".to_owned();
        if !state.omits_date {
            let time =
                jiff::Timestamp::from_second(1_700_000_000 + 86_400 * state.day.cast_signed())
                    .unwrap();
            headers += &format!(
                "last-modified: {}\r\n",
                time.strftime("%a, %d %b %Y %H:%M:%S GMT")
            );
        }
        (status, headers, body)
    }
}

/// Returns a qcow2 image of 3 GiB and a few sectors that differs for each version.
pub fn disk(version: u64) -> Vec<u8> {
    let mut image = samples::qcow2((3 << 30) + 512 * version);
    // The L1 table needs seven entries for this size.
    image[39] = 7;
    image
}

pub fn checksums(version: u64) -> String {
    format!("{} *disk.img\n", sha256_hex(&disk(version)))
}

/// Returns the record of a version that has no history, with the digest of `disk(version)`.
pub fn version_record(version: u64) -> Value {
    json!({
        "name": NAME, "visibility": "public", "disk_format": "qcow2", "tags": ["managed_by_glimpse"],
        "glimpse_catalog": NAME, "glimpse_catalog_serial": version.to_string(),
        "upstream_checksum": sha256_hex(&disk(version)),
    })
}

pub fn id(image: &Value) -> &str {
    image["id"].as_str().unwrap()
}

pub struct CatalogFixture {
    pub node: Node,
    pub mock: Arc<Mock>,
}

impl CatalogFixture {
    /// Starts the servers, and writes a catalog file whose one entry has the additional `settings`.
    pub async fn start(settings: &str) -> Self {
        let setup = Setup::new().set("import.plugins", vec!["image_decompression"]);
        Self::start_with(setup, settings).await
    }

    pub async fn start_with(setup: Setup, settings: &str) -> Self {
        let node = setup.allowing_loopback().start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mock = Arc::new(Mock {
            state: Mutex::default(),
            url: url.clone(),
            node: node.client(),
            kill: Notify::new(),
        });
        let server = Arc::clone(&mock);
        serve_mock(listener, move |request| Arc::clone(&server).answer(request));
        let fixture = Self { node, mock };
        let auth = json!({
            "auth_url": format!("{url}/v3"), "username": "admin", "password": "secret",
            "user_domain_id": "default", "project_id": "default",
        });
        let clouds = json!({"clouds": {
            "mock": {"auth": auth, "region_name": "east"},
            "anonymous": {"auth_type": "none", "endpoint": url},
        }});
        fixture.write("clouds.yaml", &clouds.to_string());
        fixture.write("catalog.toml", &fixture.catalog(settings));
        fixture.reset_cloud();
        fixture
    }

    pub fn catalog(&self, settings: &str) -> String {
        format!(
            "[defaults.properties]\narchitecture = 'x86_64'\nhw_disk_bus = 'scsi'\nreplace_frequency = 'monthly'\n\
             [images.'{NAME}']\nurl = '{}/disk*.img'\nchecksums = 'SUMS'\nos = 'debian 13'\nlogin = 'debian'\n{settings}\n",
            self.mock.url
        )
    }

    /// Makes Keystone and both regions respond normally.
    pub fn reset_cloud(&self) {
        let url = &self.mock.url;
        let mut endpoints = Vec::new();
        for region in ["east", "west"] {
            self.serve(&format!("/{region}/servers"), r#"{"servers": []}"#);
            self.serve(
                &format!("/{region}/os-services"),
                r#"{"services": [{"status": "enabled"}]}"#,
            );
            endpoints.push(json!({"interface": "public", "region_id": region, "url": format!("{url}/{region}")}));
        }
        self.serve("/v3/auth/tokens", self.token(&json!(endpoints)));
    }

    /// Returns Keystone's response to a login, with these endpoints of Nova.
    pub fn token(&self, compute: &Value) -> String {
        let image = json!([{"interface": "public", "region_id": "east", "url": self.mock.url}]);
        let catalog = json!([{"type": "image", "endpoints": image}, {"type": "compute", "endpoints": compute}]);
        json!({"token": {"catalog": catalog}}).to_string()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.node.folder().join(name), text).unwrap();
    }

    pub fn serve(&self, path: &str, body: impl Into<Vec<u8>>) {
        self.mock
            .state
            .lock()
            .files
            .insert(path.to_owned(), body.into());
    }

    /// Puts a version and its checksum on the mirror.
    pub fn release(&self, version: u64) {
        self.serve("/disk.img", disk(version));
        self.serve("/SUMS", checksums(version));
    }

    /// Makes a file of that day the only one in the mirror's checksum file.
    pub fn offer(&self, file: &str, data: &[u8], day: u64) {
        self.serve(&format!("/{file}"), data);
        self.serve("/SUMS", format!("{}  {file}\n", sha256_hex(data)));
        self.mock.state.lock().day = day;
    }

    /// Replaces the additional settings of the catalog file.
    pub fn edit(&self, settings: &str) {
        self.write("catalog.toml", &self.catalog(settings));
    }

    /// Sets one field of an image, as an operator would.
    pub async fn set(&self, image: &Value, key: &str, value: Value) {
        let patch = json!([{"op": "add", "path": format!("/{key}"), "value": value}]);
        self.mock.node.patch(id(image), patch).await.expect(200);
    }

    /// Removes one property of an image.
    pub async fn unset(&self, image: &Value, key: &str) {
        let patch = json!([{"op": "remove", "path": format!("/{key}")}]);
        self.mock.node.patch(id(image), patch).await.expect(200);
    }

    /// Releases a version, runs `sync`, and returns the new record.
    pub async fn publish(&self, version: u64) -> Value {
        self.release(version);
        self.sync(&[], 0, "import").await;
        self.assert_current(version).await
    }

    pub fn environment(&self) -> [(&str, &str); 3] {
        [
            ("OS_CLOUD", "mock"),
            ("NO_PROXY", "127.0.0.1"),
            ("HOME", self.node.folder().to_str().unwrap()),
        ]
    }

    /// Runs `glimpse catalog`, which must exit with `code` and print `message`.
    pub async fn run(&self, args: &[&str], code: i32, message: &str) -> Output {
        let args = [["catalog"].as_slice(), args].concat();
        let output = glimpse(self.node.folder(), &args, &self.environment()).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        assert!(
            output.stdout.contains(message) || output.stderr.contains(message),
            "{message}: {output:?}"
        );
        output
    }

    pub async fn sync(&self, flags: &[&str], code: i32, message: &str) -> Output {
        self.run(
            &[["sync", "catalog.toml"].as_slice(), flags].concat(),
            code,
            message,
        )
        .await
    }

    /// Runs `glimpse catalog` and kills it after that many steps, unless it ends first.
    pub async fn run_and_kill(&self, args: &[&str], steps: usize) {
        self.mock.state.lock().steps_left = Some(steps);
        let args = [["catalog"].as_slice(), args].concat();
        let mut child = command(self.node.folder(), &args, &self.environment())
            .spawn()
            .unwrap();
        tokio::select! {
            _ = child.wait() => {}
            () = self.mock.kill.notified() => child.kill().await.unwrap(),
        }
        self.mock.state.lock().steps_left = None;
    }

    pub async fn list(&self, query: &str) -> Vec<Value> {
        let page = self.node.client().list(&format!("limit=100&{query}")).await;
        page.expect(200).json()["images"]
            .as_array()
            .unwrap()
            .clone()
    }

    pub async fn all_images(&self) -> Vec<Value> {
        [
            self.list("os_hidden=false").await,
            self.list("os_hidden=true").await,
        ]
        .concat()
    }

    /// Looks the name up as openstacksdk does: among the hidden images only if no visible one has it.
    pub async fn find_by_name(&self) -> Vec<Value> {
        let mut images = self.all_images().await;
        images.retain(|image| image["name"] == NAME);
        if images.iter().any(|image| image["os_hidden"] == false) {
            images.retain(|image| image["os_hidden"] == false);
        }
        images
    }

    /// Checks that users see exactly one image, which has the data of this version, and returns it.
    pub async fn assert_current(&self, version: u64) -> Value {
        let mut visible = self.list("visibility=public").await;
        assert_eq!(visible.len(), 1, "{visible:?}");
        let image = visible.remove(0);
        assert_eq!(image["name"], NAME);
        let data = self
            .node
            .client()
            .download(id(&image))
            .await
            .expect(200)
            .body;
        assert_eq!(sha256_hex(&data), sha256_hex(&disk(version)), "{image}");
        image
    }

    /// Makes every hidden version look as if it was hidden years ago.
    pub async fn age_hidden_versions(&self) {
        let client = self.node.client();
        for image in self.list("visibility=public&os_hidden=true").await {
            let time = json!("2020-01-01T00:00:00Z");
            client
                .replace(id(&image), "glimpse_catalog_hidden_at", time)
                .await
                .expect(200);
        }
    }
}

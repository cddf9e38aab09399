//! Helpers for cross-site replication tests. They create a varied set of images at one site, copy them to another with
//! `glimpse replicate` or the site replicator worker, and compare the results.

use std::path::Path;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::{
    Client, Fault, FaultProxy, Node, Setup, command, eventually, glimpse, random_bytes, samples,
};

const MIB: usize = 1 << 20;

/// The name of the worker that replicates images to other sites.
pub const WORKER: &str = "site-replicator";

/// Site-specific attributes, which may differ between an image and its copy.
const SITE_SPECIFIC_ATTRIBUTES: [&str; 5] = [
    "created_at",
    "updated_at",
    "stores",
    "locations",
    "direct_url",
];

/// A varied set of images, as pairs of ID and data.
pub struct MixedImages(pub Vec<(String, Option<Bytes>)>);

impl MixedImages {
    /// Creates `count` images through an admin client. Twenty images cover every variation. The certificate that the
    /// signed images refer to does not exist.
    pub async fn create(site: &Client, count: usize) -> Self {
        let mut images = Vec::new();
        for number in 0..count {
            let visibility = ["public", "shared", "private", "community"][number % 4];
            let mut attributes = json!({
                "name": format!("image {number} ünï"),
                "owner": format!("project-{}", number % 3),
                "visibility": visibility,
                "protected": number % 7 == 1,
                "os_hidden": number % 6 == 2,
                "min_disk": number % 5,
                "tags": (["z", "a b", "é"][..number % 4]),
                "os_distro": "debian",
            });
            if number % 3 == 0 {
                attributes["a/b~c d"] = "\"quoted\"\n\\ 日本".into();
                attributes["empty"] = "".into();
            }
            let own = random_bytes(1000 + number * 7919 % 60_000, number as u64);
            let data = match number % 10 {
                0 => Some(Bytes::from([random_bytes(MIB, 0), own].concat())),
                3 => None,
                4 => Some(Bytes::new()),
                6 => Some(Bytes::from(samples::qcow2(1 << 30))),
                _ => Some(own),
            };
            match number % 20 {
                6 | 16 => attributes["disk_format"] = "qcow2".into(),
                12 => attributes["name"] = Value::Null,
                13 => attributes["disk_format"] = Value::Null,
                _ => {}
            }
            let id = site.create_queued(attributes).await;
            if let Some(data) = &data {
                site.upload(&id, data.clone()).await.expect(204);
            }
            if visibility == "shared" {
                for status in ["pending", "accepted", "rejected"] {
                    site.share(&id, status).await.expect(200);
                    site.set_member_status(&id, status, status)
                        .await
                        .expect(200);
                }
            }
            match number % 20 {
                8 | 9 => drop(site.post_action(&id, "deactivate").await.expect(204)),
                7 => drop(site.patch(&id, signature_properties()).await.expect(200)),
                _ => {}
            }
            images.push((id, data));
        }
        Self(images)
    }

    /// Returns the total size of the images' data.
    pub fn bytes(&self) -> u64 {
        let data = self.0.iter().filter_map(|(_, data)| data.as_ref());
        data.map(|data| data.len() as u64).sum()
    }

    /// Asserts that both sites have all the images, with the same metadata, members and data.
    pub async fn assert_replicated(&self, source: &Client, target: &Client) {
        for (id, data) in &self.0 {
            assert_eq!(
                comparable_image(target, id).await,
                comparable_image(source, id).await
            );
            if let Some(data) = data {
                assert!(target.download(id).await.expect(200).body == data, "{id}");
            }
        }
    }

    /// Runs `livecopy` and kills it mid-transfer `times` times, each time at a different byte. Then lets one run finish
    /// and checks that a further run has nothing to do. `target` is `host:port`.
    pub async fn copy_interrupted(&self, source: &str, target: String, times: u64) {
        let proxy = FaultProxy::start(target, Fault::Cut, 0, 0).await;
        let url = proxy.url();
        let args = [
            "livecopy",
            source,
            &url,
            "--members",
            "--unchecked-signatures",
        ];
        // Between two Glimpse nodes, the chunks that the large images share are transferred only once.
        let at_least = self.bytes() - (self.0.len().div_ceil(10) * MIB) as u64;
        let step = at_least / (times + 1);
        for _ in 0..times {
            let until = proxy.bytes_forwarded() + step;
            proxy.fail_after(Fault::Cut, step);
            let all = [&["replicate"], &args[..]].concat();
            let mut running = command(Path::new("."), &all, &[])
                .spawn()
                .expect("it starts");
            eventually("data to cross", async || {
                (proxy.bytes_forwarded() >= until).then_some(())
            })
            .await;
            running.kill().await.expect("it is killed");
            assert_eq!(running.wait().await.expect("it has ended").code(), None);
            proxy.end_outage();
        }
        assert!(replicate(&args, 0).await["counts"]["copied"].as_u64() > Some(0));
        let nothing = json!({"counts": {"equal": self.0.len()}, "bytes_moved": 0, "images": []});
        assert_eq!(replicate(&args, 0).await, nothing);
    }
}

fn signature_properties() -> Value {
    let properties = [
        ("img_signature", "c2lnbmVk"),
        ("img_signature_hash_method", "SHA-256"),
        ("img_signature_key_type", "RSA-PSS"),
        (
            "img_signature_certificate_uuid",
            "71c675ab-d94f-49cd-a114-e12490b328d9",
        ),
    ];
    let add = |(name, value)| json!({"op": "add", "path": format!("/{name}"), "value": value});
    properties.map(add).into_iter().collect()
}

/// Starts a resumable upload with the given bytes, without declaring the total length.
pub async fn begin_resumable_upload(site: &Client, id: &str, first: &[u8]) {
    let begin = site.upload_request(id).header("upload-complete", "?0");
    begin.body(first.to_vec()).send().await.expect(201);
}

/// Returns an image and its members as JSON, without the site-specific attributes.
pub async fn comparable_image(site: &Client, id: &str) -> Value {
    let mut image = site.show(id).await.expect(200).json();
    let attributes = image.as_object_mut().expect("an image");
    attributes.retain(|name, _| !SITE_SPECIFIC_ATTRIBUTES.contains(&name.as_str()));
    let tags = image["tags"].as_array_mut().expect("tags");
    tags.sort_by_key(Value::to_string);
    if image["visibility"] == "shared" {
        let list = site.get(&format!("/v2/images/{id}/members")).await;
        let list = list.expect(200).json();
        let members = list["members"].as_array().expect("members").iter();
        let status = |one: &Value| (one["member_id"].to_string(), one["status"].clone());
        image["members"] = members.map(status).collect();
    }
    image
}

/// Runs `glimpse replicate`, asserts its exit code and returns its JSON report.
pub async fn replicate(args: &[&str], code: i32) -> Value {
    let args = [&["replicate"], args, &["-o", "json"]].concat();
    let output = glimpse(Path::new("."), &args, &[]).await;
    assert_eq!(
        output.code,
        Some(code),
        "{}{}",
        output.stdout,
        output.stderr
    );
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

/// Configures the node to replicate images with `os_distro = debian` to the site at `url`. `more` holds extra keys for
/// the site's table.
pub fn to_site(setup: Setup, url: &str, more: &str) -> Setup {
    let text = format!(
        "sites = [{{name = 'far', endpoint = '{url}', members = true{more}}}]
        placement = [{{properties = {{os_distro = 'debian'}}, sites = ['far']}}]"
    );
    let keys = text.parse::<toml::Table>().unwrap().into_iter();
    keys.fold(setup, |setup, (key, value)| setup.set(&key, value))
        .set("workers.site_replicator.interval", "100ms")
        .set("workers.first_backoff", "50ms")
        .set("workers.max_backoff", "200ms")
        .set("workers.quarantine", "1s")
}

/// Waits for a replicator pass that starts after this call and leaves a backlog of `owed` images. Returns the worker's
/// report.
pub async fn wait_for_backlog(node: &Node, owed: u64) -> Value {
    let passes = |status: &Value| status["report"]["passes"].as_u64().unwrap();
    let before = passes(&node.wait_for_worker(WORKER, |_| true).await);
    let is_done =
        |status: &Value| passes(status) > before + 1 && status["report"]["backlog"] == owed;
    node.wait_for_worker(WORKER, is_done).await["report"].take()
}

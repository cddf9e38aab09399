//! Images of all kinds at one site, and `glimpse replicate` or the worker to bring them to another.

use std::path::Path;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::{
    Client, Fault, Line, Node, Setup, command, eventually, glimpse, random_bytes, samples,
};

const MIB: usize = 1 << 20;

/// The worker that keeps images at other sites.
pub const WORKER: &str = "site-replicator";

/// What may differ between an image and its copy.
const OF_THE_SITE: [&str; 5] = [
    "created_at",
    "updated_at",
    "stores",
    "locations",
    "direct_url",
];

/// Images by their ids, with their data.
pub struct Mixed(pub Vec<(String, Option<Bytes>)>);

impl Mixed {
    /// Makes so many, as an admin; twenty have every trait among them. The signed ones have no certificate.
    pub async fn make(site: &Client, count: usize) -> Self {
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
            let id = site.created(attributes).await;
            if let Some(data) = &data {
                site.upload(&id, data.clone()).await.expect(204);
            }
            if visibility == "shared" {
                for status in ["pending", "accepted", "rejected"] {
                    site.share(&id, status).await.expect(200);
                    site.decide(&id, status, status).await.expect(200);
                }
            }
            match number % 20 {
                8 | 9 => drop(site.act(&id, "deactivate").await.expect(204)),
                7 => drop(site.patch(&id, signature()).await.expect(200)),
                _ => {}
            }
            images.push((id, data));
        }
        Self(images)
    }

    /// Of all their data.
    pub fn bytes(&self) -> u64 {
        let data = self.0.iter().filter_map(|(_, data)| data.as_ref());
        data.map(|data| data.len() as u64).sum()
    }

    /// Fails unless both sites have them, with the same metadata, members and data.
    pub async fn are_equal(&self, source: &Client, target: &Client) {
        for (id, data) in &self.0 {
            assert_eq!(seen(target, id).await, seen(source, id).await);
            if let Some(data) = data {
                assert!(target.download(id).await.expect(200).body == data, "{id}");
            }
        }
    }

    /// Kills a `livecopy` of them so many times, each time at another byte and before its end, then lets one end; and
    /// one more has nothing to do. `target` is `host:port`.
    pub async fn copy_interrupted(&self, source: &str, target: String, times: u64) {
        let line = Line::start(target, Fault::Cut, 0, 0).await;
        let url = line.url();
        let words = [
            "livecopy",
            source,
            &url,
            "--members",
            "--unchecked-signatures",
        ];
        // Between two nodes the chunks that the large ones share cross once.
        let at_least = self.bytes() - (self.0.len().div_ceil(10) * MIB) as u64;
        let step = at_least / (times + 1);
        for _ in 0..times {
            let until = line.moved() + step;
            line.fail_after(Fault::Cut, step);
            let all = [&["replicate"], &words[..]].concat();
            let mut running = command(Path::new("."), &all, &[])
                .spawn()
                .expect("it starts");
            eventually("data to cross", async || {
                (line.moved() >= until).then_some(())
            })
            .await;
            running.kill().await.expect("it is killed");
            assert_eq!(running.wait().await.expect("it has ended").code(), None);
            line.mend();
        }
        assert!(replicate(&words, 0).await["counts"]["copied"].as_u64() > Some(0));
        let nothing = json!({"counts": {"equal": self.0.len()}, "bytes_moved": 0, "images": []});
        assert_eq!(replicate(&words, 0).await, nothing);
    }
}

fn signature() -> Value {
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

/// Begins an upload in parts with these bytes, and does not say how long it is.
pub async fn begin_parts(site: &Client, id: &str, first: &[u8]) {
    let begin = site.file(id).header("upload-complete", "?0");
    begin.body(first.to_vec()).send().await.expect(201);
}

/// An image and its members, without what is of the site.
pub async fn seen(site: &Client, id: &str) -> Value {
    let mut image = site.show(id).await.expect(200).json();
    let attributes = image.as_object_mut().expect("an image");
    attributes.retain(|name, _| !OF_THE_SITE.contains(&name.as_str()));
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

/// The report of `glimpse replicate`, which must end with this code.
pub async fn replicate(words: &[&str], code: i32) -> Value {
    let words = [&["replicate"], words, &["-o", "json"]].concat();
    let output = glimpse(Path::new("."), &words, &[]).await;
    assert_eq!(
        output.code,
        Some(code),
        "{}{}",
        output.stdout,
        output.stderr
    );
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

/// Images with `os_distro = debian` go to the site at this URL, which has these keys besides.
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

/// Waits for a pass that has begun after now and left so many images owed.
pub async fn settles(node: &Node, owed: u64) -> Value {
    let passes = |status: &Value| status["report"]["passes"].as_u64().unwrap();
    let before = passes(&node.worker(WORKER, |_| true).await);
    let is_done =
        |status: &Value| passes(status) > before + 1 && status["report"]["backlog"] == owed;
    node.worker(WORKER, is_done).await["report"].take()
}

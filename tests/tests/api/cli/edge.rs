//! Tests for the `glimpse edge` commands `up`, `status`, `prefetch` and `bootset`.

use std::{os::unix::fs::PermissionsExt as _, path::Path, process::Stdio};

use glimpse_tests::{
    Client, Node, Output, Setup, command, eventually, free_address, glimpse, random_bytes,
    wait_until,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, DnValue, IsCa, KeyPair};
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};
use tokio::process::Child;

const MIB: usize = 1 << 20;

async fn start_edge(upstream: &Node) -> Node {
    Setup::new()
        .set("edge.upstream", upstream.url())
        .start()
        .await
}

#[track_caller]
fn assert_exit(output: Output, code: i32, reported: &str) -> Output {
    output.assert_printed(code, reported);
    output
}

#[track_caller]
fn expect_json(output: Output, code: i32) -> Value {
    assert_exit(output, code, "").json()
}

async fn status(edge: &Node) -> Value {
    expect_json(edge.command(&["edge", "status", "-o", "json"]).await, 0)["edge"].take()
}

/// A simulated machine on which `glimpse edge up` sets up an edge.
struct Host {
    folder: TempDir,
    listen: String,
    admin: String,
}

impl Host {
    fn new() -> Self {
        Self {
            folder: tempdir().unwrap(),
            listen: free_address(),
            admin: free_address(),
        }
    }

    fn up_arguments<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        let listen = ["--listen", &self.listen, "--admin-listen", &self.admin];
        [&["edge", "up", "--cache-size", "64MiB"][..], &listen, more].concat()
    }

    async fn write_config(&self, more: &[&str]) -> Output {
        let args = self.up_arguments(&[more, &["--no-start"]].concat());
        glimpse(self.folder.path(), &args, &[]).await
    }

    async fn start(&self, more: &[&str]) -> (Child, Client) {
        let mut up = command(self.folder.path(), &self.up_arguments(more), &[]);
        let child = up
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        eventually("the edge is ready", async || self.status().await).await;
        (child, Client::new(&format!("http://{}", self.listen)))
    }

    async fn status(&self) -> Option<Value> {
        let args = ["edge", "status", "-o", "json"];
        let output = glimpse(self.folder.path(), &args, &[]).await;
        (output.code == Some(0)).then(|| expect_json(output, 0)["edge"].take())
    }

    fn read_file(&self, name: &str) -> Option<String> {
        std::fs::read_to_string(self.folder.path().join(name)).ok()
    }
}

#[tokio::test]
async fn failed_edge_up_writes_no_configuration() {
    let plain = Setup::new().set("api.chunks", false);
    let (mut upstream, plain) = tokio::join!(Node::start(), plain.start());
    let host = Host::new();
    let ours = upstream.url();
    for (more, code, reported) in [
        (
            &["--upstream", "images.example.org"][..],
            2,
            "must be a URL",
        ),
        (
            &["--upstream", &format!("http://{}", free_address())],
            1,
            "refused",
        ),
        (
            &["--upstream", &format!("{ours}/wrong")],
            1,
            "like an Image API",
        ),
        (
            &["--upstream", &ours, "--data-dir", "no/such"],
            1,
            "node.data_dir",
        ),
    ] {
        assert_exit(host.write_config(more).await, code, reported);
    }
    let taken = std::net::TcpListener::bind(&host.listen).unwrap();
    assert_exit(
        host.write_config(&["--upstream", &ours]).await,
        1,
        "api.listen",
    );
    drop(taken);
    assert_eq!(host.folder.path().read_dir().unwrap().count(), 0);

    assert_exit(
        host.write_config(&["--upstream", &format!("{ours}/v2/")])
            .await,
        0,
        "is a Glimpse",
    );
    let written = host.read_file("glimpse-edge.toml").unwrap();
    assert_exit(
        host.write_config(&["--upstream", &plain.url()]).await,
        2,
        "has different settings",
    );
    let other = ["--upstream", &plain.url(), "--config", "other.toml"];
    assert_exit(host.write_config(&other).await, 0, "without chunks");
    upstream.kill();
    assert_exit(
        host.write_config(&["--upstream", &ours]).await,
        0,
        "warning: upstream",
    );
    assert_eq!(host.read_file("glimpse-edge.toml"), Some(written));
}

#[tokio::test]
async fn edge_up_reads_clouds_yaml_without_saving_credentials() {
    let upstream = Node::start().await;
    let host = Host::new();
    let auth = json!({"endpoint": upstream.url(), "token": "a secret"});
    let clouds = json!({"clouds": {"far": {"auth_type": "admin_token", "auth": auth}}});
    std::fs::write(host.folder.path().join("clouds.yaml"), clouds.to_string()).unwrap();
    assert_exit(
        host.write_config(&["--os-cloud", "far"]).await,
        0,
        "is a Glimpse",
    );
    let written = host.read_file("glimpse-edge.toml").unwrap();
    assert!(written.contains(&upstream.url()) && !written.contains("secret"));
}

#[tokio::test]
async fn edges_sharing_one_ca_form_site() {
    let upstream = Node::start().await;
    let shared = tempdir().unwrap();
    let (id, data) = upstream.client().create_random(8 * MIB, 1).await;
    let ours = upstream.url();
    let authority = shared.path().join("ca");
    let hosts = [Host::new(), Host::new()];
    let peers = [free_address(), free_address()];
    let args = |number: usize| {
        let site = [
            "--site-listen",
            &peers[number],
            "--site-ca",
            authority.to_str().unwrap(),
        ];
        [
            &[
                "--upstream",
                &ours,
                "--peer",
                &peers[0],
                "--peer",
                &peers[1],
            ][..],
            &site,
        ]
        .concat()
    };
    let (first, second) = (args(0), args(1));
    let edges = tokio::join!(hosts[0].start(&first), hosts[1].start(&second));
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&authority.join("ca.key")), 0o600);
    assert_eq!(
        mode(&hosts[0].folder.path().join("glimpse-edge.key.pem")),
        0o600
    );
    for host in &hosts {
        eventually("its peers are up", async || {
            let peers = host.status().await?["site"]["peers"].take();
            let peers = peers.as_array()?;
            (!peers.is_empty() && peers.iter().all(|peer| peer["up"] == true)).then_some(())
        })
        .await;
    }
    for (_, client) in [&edges.0, &edges.1] {
        assert!(client.download(&id).await.expect(200).body == data);
    }
    assert_ne!(
        hosts[1].status().await.unwrap()["site"]["received_bytes"],
        0
    );

    // The CA may be removed afterwards, and the command does not create a replacement.
    let cert = hosts[0].read_file("glimpse-edge.cert.pem");
    std::fs::remove_dir_all(&authority).unwrap();
    assert_exit(hosts[0].write_config(&first).await, 0, "");
    assert!(!authority.exists() && hosts[0].read_file("glimpse-edge.cert.pem") == cert);
}

#[tokio::test]
async fn edge_setup_rejects_ca_with_mismatched_key() {
    let upstream = Node::start().await;
    let host = Host::new();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let country = DnValue::PrintableString("NO".try_into().unwrap());
    params.distinguished_name.push(DnType::CountryName, country);
    let [key, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let cert = params.self_signed(&key).unwrap().pem();
    let put = |name: &str, text: &str| std::fs::write(host.folder.path().join(name), text).unwrap();
    let ours = upstream.url();
    let listen = free_address();
    let args = [
        "--upstream",
        &ours,
        "--site-listen",
        &listen,
        "--site-ca",
        ".",
    ];
    put("ca.pem", &cert);
    put("ca.key", &other.serialize_pem());
    assert_exit(host.write_config(&args).await, 1, "are not a valid CA");
    put("ca.key", &key.serialize_pem());
    assert_exit(host.write_config(&args).await, 0, "issued");
    assert_eq!(host.read_file("glimpse-edge.ca.pem"), Some(cert));
    put("ca.pem", &params.self_signed(&other).unwrap().pem());
    assert_exit(
        host.write_config(&args).await,
        1,
        "issued by a CA other than",
    );
}

#[tokio::test]
async fn edge_status_reports_hit_ratio_and_upstream_outage() {
    let mut upstream = Node::start().await;
    let edge = start_edge(&upstream).await;
    let id = upstream
        .client()
        .create_active(json!({}), random_bytes(MIB, 1))
        .await;
    assert_eq!(status(&edge).await["hit_ratio"], Value::Null);
    for _ in 0..4 {
        edge.client().download(&id).await.expect(200);
    }
    assert_eq!(status(&edge).await["hit_ratio"], 0.75);
    assert_exit(edge.command(&["status"]).await, 0, "75.0 % of bytes");
    assert_exit(
        upstream.command(&["edge", "status"]).await,
        1,
        "is not an edge",
    );
    assert_exit(
        upstream.command(&["edge", "bootset", "show"]).await,
        1,
        "is not an edge",
    );
    upstream.kill();
    wait_until("it is offline", async || {
        let table = edge.command(&["edge", "status"]).await.stdout;
        table.contains("is down") && table.contains("since 2")
    })
    .await;
    assert_exit(
        edge.command(&["edge", "prefetch", "--all"]).await,
        1,
        "failed",
    );
}

#[tokio::test]
async fn prefetch_reports_result_for_each_edge() {
    let upstream = Node::start().await;
    let edges = tokio::join!(start_edge(&upstream), start_edge(&upstream));
    let client = upstream.client();
    let mut ids = Vec::new();
    for record in [
        json!({"name": "named"}),
        json!({"os_distro": "x"}),
        json!({"os_distro": "y"}),
    ] {
        ids.push(
            client
                .create_active(record, random_bytes(MIB + 1, ids.len() as u64))
                .await,
        );
    }
    client.create_queued(json!({"os_distro": "x"})).await;
    let urls = [
        edges.0.url(),
        format!("http://{}", free_address()),
        edges.1.url(),
        upstream.url(),
    ];
    let mut args = vec![
        "edge",
        "prefetch",
        "named",
        "--property",
        "os_distro=x",
        "-o",
        "json",
    ];
    args.extend(["--rate", "100MiB", "--at", "2020-01-01T00:00Z"]);
    args.extend(urls.iter().flat_map(|url| ["--edge", url]));
    let report = expect_json(glimpse(upstream.folder(), &args, &[]).await, 1);
    let rows = report.as_array().unwrap();
    let results: Vec<_> = rows
        .iter()
        .map(|row| row["result"].as_str().unwrap())
        .collect();
    assert_eq!(
        results.join(" "),
        "held held failed failed held held failed failed",
        "{report}"
    );
    assert_eq!(
        rows[4],
        json!({"edge": urls[2], "image": ids[0], "name": "named", "result": "held", "bytes": MIB + 1})
    );
    assert!(rows[6]["cause"].as_str().unwrap().contains("--edge"));
    for edge in [&edges.0, &edges.1] {
        for (id, is_held) in ids.iter().zip([true, true, false]) {
            let response = edge.client().download(id).await.expect(200);
            assert_eq!(
                response
                    .header("cache-status")
                    .unwrap()
                    .ends_with("edge; hit"),
                is_held
            );
        }
    }
    assert_exit(
        edges.0.command(&["edge", "prefetch", &ids[2]]).await,
        0,
        "cached",
    );
    assert_exit(edges.0.command(&["edge", "prefetch"]).await, 2, "required");
}

#[tokio::test]
async fn prefetch_follow_fetches_new_matching_images() {
    let upstream = Node::start().await;
    let edge = start_edge(&upstream).await;
    let client = upstream.client();
    let report = edge.folder().join("report");
    let ours = edge.url();
    let args = [
        "edge",
        "prefetch",
        "--property",
        "os_distro=x",
        "--follow=50ms",
        "--edge",
        &ours,
    ];
    let mut following = command(edge.folder(), &args, &[]);
    let _following = following
        .stdout(std::fs::File::create(&report).unwrap())
        .spawn()
        .unwrap();
    for seed in 0..2 {
        let id = client
            .create_active(json!({"os_distro": "x"}), random_bytes(MIB, seed))
            .await;
        wait_until("it is reported", async || {
            std::fs::read_to_string(&report).unwrap().contains(&id)
        })
        .await;
        let response = edge.client().download(&id).await.expect(200);
        assert!(
            response
                .header("cache-status")
                .unwrap()
                .ends_with("edge; hit")
        );
    }
    assert_eq!(
        std::fs::read_to_string(&report)
            .unwrap()
            .matches("cached")
            .count(),
        2
    );
}

#[tokio::test]
async fn another_edge_can_pin_learned_boot_chunks() {
    let upstream = Node::start().await;
    let (learner, cold) = tokio::join!(start_edge(&upstream), start_edge(&upstream));
    let client = upstream.client();
    let id = client
        .create_active(json!({}), random_bytes(12 * MIB, 1))
        .await;
    let never_booted = client.create_active(json!({}), "data").await;
    for chunk in [0, 9, 5] {
        let range = format!("bytes={0}-{0}", chunk * MIB);
        learner.client().range(&id, &range).await.expect(206);
    }
    assert_exit(learner.command(&["edge", "bootset", "learn"]).await, 0, &id);
    assert_exit(
        learner.command(&["edge", "bootset", "show", &id]).await,
        0,
        "\n0 9 5\n",
    );
    assert_exit(
        learner
            .command(&["edge", "bootset", "show", &never_booted])
            .await,
        1,
        "no boot set",
    );
    wait_until("the upstream has it", async || {
        let set = client
            .get(&format!("/v2/images/{id}/glimpse/v1/bootset"))
            .await;
        set.json()["boots"] == json!([[0, 9, 5]])
    })
    .await;
    let pinned = assert_exit(
        cold.command(&["edge", "bootset", "pin", "--all"]).await,
        0,
        "no boot set",
    );
    assert_exit(pinned, 0, "3.00 MiB  cached");
    wait_until("it is pinned", async || {
        let sets = expect_json(
            cold.command(&["edge", "bootset", "show", "-o", "json"])
                .await,
            0,
        );
        sets[0]["image"] == id && sets[0]["pinned"] == true
    })
    .await;
    assert!(status(&cold).await["link"]["bytes"].as_u64().unwrap() < 4 * MIB as u64);
}

#[tokio::test]
async fn prefetch_obeys_start_time_and_rate_limit() {
    let upstream = Node::start().await;
    let edge = start_edge(&upstream).await;
    let id = upstream
        .client()
        .create_active(json!({}), random_bytes(3 * MIB, 1))
        .await;
    let at = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(3);
    let args = [
        "edge",
        "prefetch",
        &id,
        "--at",
        &at.to_string(),
        "--rate",
        "1MiB",
    ];
    let reported = assert_exit(edge.command(&args).await, 0, "cached");
    assert!(
        jiff::Timestamp::now() >= at + jiff::SignedDuration::from_secs(2)
            && reported.stderr.contains("waiting until"),
        "{reported:?}"
    );
}

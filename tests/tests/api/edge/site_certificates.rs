//! Tests for the renewal and revocation of the certificates that `glimpse edge up` gives to the edges of a site.

use std::path::Path;

use glimpse_tests::{Node, Setup, eventually, free_address, glimpse, unix_seconds, wait_until};
use serde_json::Value;
use tempfile::tempdir;
use toml::Table;

const EXPIRY: &str = "edge_site_certificate_expiry_seconds";
const REVOKED: &str = "edge_site_revoked_certificates";

/// Starts one edge for each certificate lifetime, with a certificate from the site CA in `ca`.
async fn start_site(upstream: &Node, ca: &Path, lifetimes: &[&str]) -> Vec<Node> {
    let url = upstream.url();
    let peers: Vec<String> = lifetimes.iter().map(|_| free_address()).collect();
    let mut edges = Vec::new();
    for (listen, lifetime) in peers.iter().zip(lifetimes) {
        let setup = Setup::new();
        let api = free_address();
        let admin = free_address();
        let args = [
            &[
                "edge",
                "up",
                "--no-start",
                "--cache-size",
                "64MiB",
                "--upstream",
                &url,
            ][..],
            &["--listen", &api, "--admin-listen", &admin],
            &["--site-listen", listen, "--site-ca", ca.to_str().unwrap()],
        ];
        let output = glimpse(setup.folder(), &args.concat(), &[]).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        let files = ["cert", "key", "ca"]
            .map(|kind| (kind.to_owned(), format!("glimpse-edge.{kind}.pem").into()));
        let setup = setup
            .set("edge.upstream", url.as_str())
            .set("edge.health_interval", "100ms")
            .set("edge.site.listen", listen.as_str())
            .set("edge.site.peers", peers.clone())
            .set("edge.site.certificate_lifetime", *lifetime)
            .set("edge.site.tls", Table::from_iter(files));
        edges.push(setup.start().await);
    }
    edges
}

async fn wait_for_peers(edge: &Node, count: usize) {
    eventually(&format!("{count} peers are up"), async || {
        let output = edge.command(&["edge", "status", "-o", "json"]).await;
        let status: Value = serde_json::from_str(&output.stdout).ok()?;
        let peers = status["edge"]["site"]["peers"].as_array()?;
        (peers.iter().filter(|peer| peer["up"] == true).count() == count).then_some(())
    })
    .await;
}

async fn wait_for_metric(edge: &Node, name: &str, min: f64) -> f64 {
    eventually(name, async || {
        Some(edge.metric(name).await).filter(|value| *value >= min)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_certificates_renew_offline() {
    let mut upstream = Node::start().await;
    let ca = tempdir().unwrap();
    let mut edges = start_site(&upstream, ca.path(), &["4s", "4s"]).await;
    drop(ca);
    upstream.kill();
    wait_for_peers(&edges[0], 1).await;
    let expiry = wait_for_metric(&edges[1], EXPIRY, 1.0).await;
    assert!(expiry <= unix_seconds() + 4.0, "{expiry}");
    edges[1].kill();
    wait_until("the certificate has expired", async || {
        unix_seconds() > expiry + 1.0
    })
    .await;
    wait_for_metric(&edges[0], EXPIRY, expiry + 1.0).await;
    edges[1].spawn();
    wait_for_peers(&edges[1], 1).await;
    wait_for_peers(&edges[0], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_edge_up_records_issued_certificate_once() {
    let upstream = Node::start().await;
    let ca = tempdir().unwrap();
    let setup = Setup::new();
    let url = upstream.url();
    let dir = ca.path().to_str().unwrap();
    let (api, admin, site) = (free_address(), free_address(), free_address());
    let up = [
        &["edge", "up", "--no-start", "--upstream", &url][..],
        &["--listen", &api, "--admin-listen", &admin],
        &["--site-listen", &site, "--site-ca", dir],
    ]
    .concat();
    let run = async |args: &[&str]| {
        let output = glimpse(setup.folder(), args, &[]).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stderr
    };
    run(&up).await;
    let file = ca.path().join("issued.txt");
    let issued = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    for _ in 0..2 {
        run(&up).await;
        assert_eq!(std::fs::read_to_string(&file).unwrap(), issued);
    }
    for (id, warns) in [
        (&issued[..32], false),
        ("0123456789abcdef0123456789abcdef", true),
    ] {
        let stderr = run(&[
            "edge",
            "revoke",
            id,
            "--site-ca",
            dir,
            "-c",
            "glimpse-edge.toml",
        ])
        .await;
        assert_eq!(stderr.contains("does not list"), warns, "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_revocation_persists_across_site() {
    let upstream = Node::start().await;
    let ca = tempdir().unwrap();
    let other_ca = tempdir().unwrap();
    let mut edges = start_site(&upstream, ca.path(), &["1h"; 3]).await;
    start_site(&upstream, other_ca.path(), &["1h"]).await;
    for edge in &edges {
        wait_for_peers(edge, 2).await;
    }
    let issued = std::fs::read_to_string(ca.path().join("issued.txt")).unwrap();
    let (id, _) = issued.lines().nth(2).unwrap().split_once(' ').unwrap();
    let file = edges[2].folder().join("glimpse-edge.cert.pem");
    for (certificate, dir, code, message) in [
        ("no-such-file", &ca, 2, "neither a certificate ID"),
        (id, &other_ca, 1, "not the site's CA"),
        (id, &ca, 0, id),
        (file.to_str().unwrap(), &ca, 0, id),
    ] {
        let args = [
            "edge",
            "revoke",
            certificate,
            "--site-ca",
            dir.path().to_str().unwrap(),
        ];
        let output = edges[0].command(&args).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        assert!(
            output.stdout.contains(message) || output.stderr.contains(message),
            "{output:?}"
        );
    }
    for edge in &edges[..2] {
        assert_eq!(wait_for_metric(edge, REVOKED, 1.0).await, 1.0);
    }
    for (edge, peers) in edges.iter().zip([1, 1, 0]) {
        wait_for_peers(edge, peers).await;
    }

    for edge in &mut edges {
        edge.kill();
    }
    edges[1].restart().await;
    wait_for_metric(&edges[1], REVOKED, 1.0).await;
}

/// Only the first edge knows the others, and they are more than its four neighbours.
#[tokio::test(flavor = "multi_thread")]
async fn certificate_revocation_spreads_from_edge_unknown_to_peers() {
    let upstream = Node::start().await;
    let ca = tempdir().unwrap();
    let mut edges = start_site(&upstream, ca.path(), &["1h"; 6]).await;
    for edge in &mut edges {
        edge.kill();
    }
    for edge in &mut edges[1..] {
        edge.configure("edge.site.peers", vec![free_address()]);
        edge.restart().await;
    }
    edges[0].restart().await;
    wait_for_peers(&edges[0], 5).await;
    let id = "0123456789abcdef0123456789abcdef";
    let dir = ca.path().to_str().unwrap();
    let args = ["edge", "revoke", id, "--site-ca", dir];
    edges[0].command_ok(&args).await;
    for edge in &edges[1..] {
        wait_for_metric(edge, REVOKED, 1.0).await;
    }
}

//! Tests with a real virtual machine: QEMU boots Linux from an edge, and the QEMU and libnbd tools read the edge's
//! exports.
//!
//! The `boot` stage runs `tests/boot/prepare.sh` to create the directory that `GLIMPSE_BOOT` points to.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use glimpse_tests::{Fault, FaultProxy, Node, Setup, command, eventually};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

const MIB: u64 = 1 << 20;

/// The timeout for external programs. It is generous because only failing tests reach it.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(180);

fn fixture_path(name: &str) -> String {
    let folder = std::env::var("GLIMPSE_BOOT");
    let folder = folder.expect("GLIMPSE_BOOT is set: run `cargo xtask test --stage boot`");
    format!("{folder}/{name}")
}

/// Runs a program that must succeed and returns its output. `args` is split at whitespace, while the arguments in
/// `more` are passed unchanged.
async fn run(args: &str, more: &[&str]) -> String {
    let mut program = Command::new(fixture_path("run"));
    program.args(args.split_whitespace()).args(more);
    let output = program.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(PROGRAM_TIMEOUT, output).await;
    let output = output
        .unwrap_or_else(|_| panic!("{args} does not end"))
        .unwrap();
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    let complaints = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{args} {more:?}: {message}{complaints}"
    );
    message
}

async fn upload(origin: &Node, path: &str, format: &str) -> String {
    let data = std::fs::read(path).unwrap();
    origin
        .client()
        .create_active(json!({"disk_format": format}), data)
        .await
}

/// Starts an edge with an empty cache.
async fn start_edge(upstream: String) -> Node {
    let setup = Setup::on_disk().set("edge.upstream", upstream);
    let socket = std::env::temp_dir().join(setup.folder().file_name().unwrap());
    let socket = socket.to_str().unwrap();
    setup
        .set("edge.nbd", vec![toml::toml! { socket = socket }])
        .set("cache.size", "256MiB")
        .set("edge.health_interval", "200ms")
        .set("edge.health_timeout", "1m")
        .start()
        .await
}

/// Returns the path of the edge's NBD socket. It is outside the edge's directory, whose path may be too long for a
/// socket.
fn socket_path(edge: &Node) -> PathBuf {
    std::env::temp_dir().join(edge.folder().file_name().unwrap())
}

fn by_nbd(edge: &Node, id: &str) -> String {
    format!("nbd+unix:///{id}?socket={}", socket_path(edge).display())
}

fn by_http(edge: &Node, id: &str) -> String {
    format!("http://{}/v2/images/{id}/file", edge.address())
}

/// Boots a virtual machine from the disk, with a temporary overlay for writes.
async fn boot(how: &str, disk: &str, format: &str) {
    let started_at = Instant::now();
    let machine = "qemu-system-x86_64 -accel tcg -m 192 -nodefaults -display none -serial stdio -no-reboot \
                   -device nvme,drive=disk,serial=1,bootindex=0";
    let drive = format!("if=none,id=disk,snapshot=on,format={format},file={disk}");
    let bios = fixture_path("unpacked/usr/share/seabios");
    let roms = fixture_path("unpacked/usr/share/qemu");
    let console = run(machine, &["-L", &bios, "-L", &roms, "-drive", &drive]).await;
    let digest = std::fs::read_to_string(fixture_path("payload.md5")).unwrap();
    let marker = format!("booted, and read {}", digest.trim());
    assert!(console.contains(&marker), "{how}: {console}");
    println!("{how} from {}: {:.1?}", &disk[..4], started_at.elapsed());
}

async fn status(edge: &Node) -> Value {
    edge.admin().get("/status").await.expect(200).json()["edge"].take()
}

/// Returns the number of bytes that the edge has served as cache misses.
async fn missed_bytes(edge: &Node) -> u64 {
    let status = status(edge).await;
    status["served_bytes"].as_u64().unwrap() - status["hit_bytes"].as_u64().unwrap()
}

/// Waits until the edge has cached every chunk of its only boot set, and returns those chunks.
async fn cached_boot_set(edge: &Node) -> Vec<Value> {
    eventually("a boot set is held", async || {
        let sets = edge.admin().get("/boot-sets").await.expect(200).json();
        let set = &sets["boot_sets"][0];
        let chunks = set["chunks"].as_array()?;
        (set["held"] == chunks.len()).then(|| chunks.clone())
    })
    .await
}

async fn check_boot_scenarios(disk: fn(&Node, &str) -> String) {
    let origin = Node::start().await;
    let id = upload(&origin, &fixture_path("disk.raw"), "raw").await;
    let proxy = FaultProxy::start(origin.address(), Fault::Cut, 0, 0).await;

    let first = start_edge(proxy.url()).await;
    boot("cold", &disk(&first, &id), "raw").await;
    first.admin().post("/boot-sets/learn", json!({})).await;
    let set = cached_boot_set(&first).await;
    let cold = status(&first).await["link"]["bytes"].as_u64().unwrap();
    println!(
        "{cold} bytes crossed the link; the set has {} chunks",
        set.len()
    );
    // The kernel alone is 13 MiB, and nothing past 112 MiB is ever read.
    assert!(cold > 10 * MIB && set.len() > 13, "{cold} {set:?}");
    assert!(!set.contains(&json!(115)), "{set:?}");
    let before = missed_bytes(&first).await;
    assert!(before > 0);
    boot("warm", &disk(&first, &id), "raw").await;
    assert_eq!(missed_bytes(&first).await, before);

    // A second edge fetches the boot set when the image is first accessed, and then has everything that a boot needs.
    let path = format!("/v2/images/{id}/glimpse/v1/bootset");
    eventually("the upstream has the set", async || {
        origin.client().get(&path).await.json()["boots"]
            .get(0)
            .map(drop)
    })
    .await;
    let second = start_edge(proxy.url()).await;
    run("qemu-io -r -f raw -c", &["read 0 512", &disk(&second, &id)]).await;
    assert_eq!(cached_boot_set(&second).await, set);
    let before = missed_bytes(&second).await;
    boot("by its set", &disk(&second, &id), "raw").await;
    assert_eq!(missed_bytes(&second).await, before);

    proxy.fail_after(Fault::Cut, 0);
    eventually("the edge is cut off", async || {
        status(&second).await["offline_seconds"].as_f64()
    })
    .await;
    boot("cut off", &disk(&second, &id), "raw").await;
    for mut edge in [first, second] {
        edge.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU: cargo xtask test --stage boot"]
async fn linux_boots_from_edge_over_http() {
    check_boot_scenarios(by_http).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU: cargo xtask test --stage boot"]
async fn linux_boots_from_edge_over_nbd() {
    check_boot_scenarios(by_nbd).await;
}

/// Returns the indexes of the 1 MiB chunks that a `qemu-img` or `nbdinfo` map reports as zeros.
fn zeros_in(map: &str, start: &str, is_zero: fn(&Value) -> bool) -> Vec<u64> {
    let extents: Vec<Value> = serde_json::from_str(map).unwrap();
    let chunks = |extent: &Value| {
        let start = extent[start].as_u64().unwrap();
        start / MIB..(start + extent["length"].as_u64().unwrap()) / MIB
    };
    extents
        .iter()
        .filter(|extent| is_zero(extent))
        .flat_map(chunks)
        .collect()
}

async fn assert_tools_agree(uri: &str, folder: &Path) {
    let raw = fixture_path("disk.raw");
    let data = std::fs::read(&raw).unwrap();
    let info: Value = serde_json::from_str(&run("nbdinfo --json", &[uri]).await).unwrap();
    let export = &info["exports"][0];
    assert_eq!(info["protocol"], "newstyle-fixed");
    assert_eq!(export["export-size"], data.len());
    assert_eq!(export["contexts"], json!(["base:allocation"]));
    for flag in ["is_read_only", "can_multi_conn", "can_df", "can_cache"] {
        assert_eq!(export[flag], true, "{flag}");
    }

    let nothing = vec![0; MIB as usize];
    let chunks = (0..).zip(data.chunks(nothing.len()));
    let zeros: Vec<u64> = chunks
        .filter(|(_, chunk)| *chunk == nothing)
        .map(|(index, _)| index)
        .collect();
    let map = run("nbdinfo --json --map", &[uri]).await;
    assert_eq!(
        zeros_in(&map, "offset", |extent| extent["type"] == 3),
        zeros
    );
    let map = run("qemu-img map -f raw --output=json", &[uri]).await;
    assert_eq!(
        zeros_in(&map, "start", |extent| extent["zero"] == true),
        zeros
    );

    let copy = folder.join("copy.raw");
    run(
        "nbdcopy --connections=4 --threads=4",
        &[uri, copy.to_str().unwrap()],
    )
    .await;
    assert!(std::fs::read(&copy).unwrap() == data);
    run("qemu-img compare -f raw -F raw", &[uri, &raw]).await;

    let plugin =
        fixture_path("unpacked/usr/lib/x86_64-linux-gnu/nbdkit/plugins/nbdkit-nbd-plugin.so");
    let compare = format!("qemu-img compare -f raw -F raw \"$uri\" '{raw}'");
    run(
        "nbdkit -r -U -",
        &[&plugin, &format!("uri={uri}"), "--run", &compare],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU: cargo xtask test --stage boot"]
async fn nbd_tools_read_exports_correctly() {
    let origin = Node::start().await;
    let id = upload(&origin, &fixture_path("disk.raw"), "raw").await;
    let mut edge = start_edge(format!("http://{}", origin.address())).await;
    assert_tools_agree(&by_nbd(&edge, &id), edge.folder()).await;

    let endpoint = format!("--endpoint=http://{}", edge.address());
    let args = ["edge", "export", &id, "--listen=127.0.0.1:0", &endpoint];
    let mut export = command(edge.folder(), &args, &[]).spawn().unwrap();
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines();
    assert_tools_agree(&lines.next_line().await.unwrap().unwrap(), edge.folder()).await;
    edge.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU: cargo xtask test --stage boot"]
async fn exported_qcow2_backs_writable_overlay() {
    let origin = Node::start().await;
    let raw = fixture_path("disk.raw");
    let file = |name| origin.folder().join(name).to_str().unwrap().to_owned();
    let (qcow2, overlay) = (file("disk.qcow2"), file("overlay.qcow2"));
    run("qemu-img convert -f raw -O qcow2", &[&raw, &qcow2]).await;
    let id = upload(&origin, &qcow2, "qcow2").await;
    let mut edge = start_edge(format!("http://{}", origin.address())).await;
    let uri = by_nbd(&edge, &id);

    run("qemu-img create -f qcow2 -F qcow2 -b", &[&uri, &overlay]).await;
    run("qemu-img compare -f qcow2 -F raw", &[&overlay, &raw]).await;
    run(
        "qemu-io -f qcow2 -c",
        &["write -P 7 113M 1k", "-c", "read -P 7 113M 1k", &overlay],
    )
    .await;
    run("qemu-img compare -f raw -F raw", &[&uri, &qcow2]).await;
    boot("an overlay", &overlay, "qcow2").await;
    edge.stop().await;
}

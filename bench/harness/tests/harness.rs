//! End-to-end tests of the load harness. They run the program against real nodes, as an operator would, and check what
//! it reports.
//!
//! `GLIMPSE_BIN` must point to the node binary; `cargo xtask test --stage harness` builds it and sets the variable. A
//! busy machine slows down both the harness and the node, so exit code 4 (the load generator was the bottleneck) is
//! accepted like 0, except in the self-check test.

// Clippy's exemption for tests covers only the test functions, not their helpers.
#![allow(clippy::expect_used)]

use std::{
    path::Path,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use glimpse_tests::{
    Fault, FaultProxy, Keystone, Node, PASSWORD, Setup, Signal, TestCertificate, eventually,
    free_port, mock_server, random_bytes,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
    process::{Child, Command},
};

/// Maximum number of self-check attempts on a busy machine. Each takes 6 seconds.
const ATTEMPTS: usize = 15;

/// The exit code and combined output of one run of the program.
struct RunOutput {
    code: Option<i32>,
    output: String,
}

fn bench_command(words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_glimpse-harness"));
    // The developer's own `OS_*` variables would make it log in to a real cloud.
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.args(words).stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Returns the command for a line of arguments, directed at `node`.
fn command_for(node: &Node, line: &str) -> Command {
    let mut command = bench_command(&Vec::from_iter(line.split(' ')));
    command.arg(format!("--endpoint=http://{}", node.address()));
    command.current_dir(node.folder());
    command
}

/// Returns the command for a line of arguments, directed at a cloud with this entry in `clouds.yaml`.
fn command_for_cloud(folder: &Path, cloud: &Value, line: &str) -> Command {
    let file = folder.join("clouds.yaml");
    std::fs::write(&file, json!({"clouds": {"test": cloud}}).to_string()).expect("a file");
    let mut command = bench_command(&Vec::from_iter(line.split(' ')));
    command
        .arg("--os-cloud=test")
        .env("OS_CLIENT_CONFIG_FILE", file);
    command.current_dir(folder);
    command
}

async fn run_program(words: &[&str]) -> RunOutput {
    run_command(bench_command(words)).await
}

async fn run_command(mut command: Command) -> RunOutput {
    let output = command.output().await.expect("the program starts");
    let text = [output.stdout, output.stderr].concat();
    RunOutput {
        code: output.status.code(),
        output: String::from_utf8_lossy(&text).into_owned(),
    }
}

impl RunOutput {
    /// Asserts that the run succeeded, allowing for the exit code that reports a busy machine.
    fn assert_success(self) -> Self {
        assert!(
            matches!(self.code, Some(0 | 4)),
            "{:?}: {}",
            self.code,
            self.output
        );
        self
    }
}

/// Starts a cluster of three nodes that share a store.
async fn start_three_nodes(shared: &Path) -> [Node; 3] {
    let ports = [free_port(), free_port(), free_port()];
    let store = shared.join("images").display().to_string();
    let member = |number| {
        let setup = Setup::new().member(&ports, number);
        setup.set_store_key("path", store.as_str()).start()
    };
    tokio::join!(member(0), member(1), member(2)).into()
}

/// Returns the arguments for a `node-kill` run with one small image. The same node is given as both endpoints, and the
/// commands stop and start the first.
fn node_kill<'w>(endpoint: &'w str, time: &'w str, stop: &'w str, start: &'w str) -> Vec<&'w str> {
    let mut words = vec!["run", "node-kill", "--images", "1", "--size", "1MiB"];
    words.extend(["--endpoint", endpoint, "--endpoint", endpoint]);
    words.extend(["--duration", time, "--stop", stop, "--start", start]);
    words
}

fn read_json(file: &Path) -> Value {
    let text = std::fs::read(file).expect("an outcome");
    serde_json::from_slice(&text).expect("JSON")
}

fn send_signal(running: &Child, signal: Signal) {
    let pid = running.id().and_then(|id| i32::try_from(id).ok());
    let pid = pid.and_then(rustix::process::Pid::from_raw);
    rustix::process::kill_process(pid.expect("an id"), signal).expect("it runs");
}

/// Returns whether the node has no images.
async fn is_empty(node: &Node) -> bool {
    let images = node.client().get("/v2/images").await.expect(200).json();
    images["images"] == Value::Array(Vec::new())
}

/// Starts a metrics endpoint that takes 300 ms to answer, and returns its URL.
async fn start_slow_metrics() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(&mut stream).lines();
            while matches!(lines.next_line().await, Ok(Some(line)) if !line.is_empty()) {}
            tokio::time::sleep(Duration::from_millis(300)).await;
            let response = b"HTTP/1.0 200 OK\r\n\r\nprocess_cpu_seconds_total 1\n";
            drop(stream.write_all(response).await);
        }
    });
    format!("http://{address}/metrics")
}

#[tokio::test]
async fn all_bytes_are_counted_when_metrics_are_slow() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    let metrics = start_slow_metrics().await;
    let outcome = node.folder().join("run.json").display().to_string();
    let mut words = vec!["run", "ranges", "--images", "1", "--size", "1MiB"];
    words.extend(["--duration", "1s", "--rate", "100", "--json", &outcome]);
    words.extend(["--endpoint", &endpoint, "--metrics", &metrics]);
    run_program(&words).await.assert_success();
    let found = read_json(Path::new(&outcome));
    let due = found["requests"]["due"].as_u64().unwrap();
    assert_eq!(found["traffic"]["received_bytes"], due * (64 << 10));
}

#[tokio::test]
async fn benchmark_run_writes_json_and_html_reports() {
    let node = Node::start().await;
    let endpoint = format!("http://operator:secret@{}", node.address());
    let folder = node.folder();
    let (outcome, report) = (folder.join("run.json"), folder.join("run.html"));
    let pid = node.pid().to_string();
    let files = [outcome.display(), report.display()].map(|f| f.to_string());
    let words = [
        "run",
        "ranges",
        "--endpoint",
        &endpoint,
        "--duration",
        "2s",
        "--rate",
        "100",
        "--images",
        "2",
        "--size",
        "1MiB",
        "--pid",
        &pid,
        "--json",
        &files[0],
        "--html",
        &files[1],
    ];
    run_program(&words).await.assert_success();
    let found = read_json(&outcome);
    let due = found["requests"]["due"].as_u64().unwrap();
    // The expected count is 200, with a standard deviation of 14.
    assert!((120..280).contains(&due), "{due}");
    assert_eq!(found["requests"]["succeeded"], due, "{}", found["failures"]);
    assert_eq!(found["latencies"]["range.first-byte"]["count"], due);
    assert_eq!(found["traffic"]["received_bytes"], due * (64 << 10));
    assert_eq!(found["wrong_bytes"], 0);
    assert!(found["server"]["resident_bytes"].as_u64().unwrap() > 1 << 20);
    assert_eq!(
        found["store"],
        Value::Null,
        "nobody counted what the store gave"
    );
    let report = std::fs::read_to_string(report).unwrap();
    assert!(report.contains("<svg") && !report.contains("src=") && !report.contains("href="));
    assert!(!report.contains("secret") && !found.to_string().contains("secret"));
    assert!(is_empty(&node).await);

    // Without a seed, each run has the same requests, so that runs can be compared.
    let again = folder.join("again.json").display().to_string();
    let words = words.map(|word| if word == files[0] { &again } else { word });
    run_program(&words).await.assert_success();
    assert_eq!(read_json(Path::new(&again))["requests"]["due"], due);
    let page = folder.join("compared.html");
    let pages = page.display().to_string();
    let compared = run_program(&["compare", &files[0], &again, "--html", &pages])
        .await
        .assert_success();
    assert!(std::fs::read_to_string(page).unwrap().contains("<svg"));
    assert!(
        compared.output.contains("range.first-byte.p99"),
        "{}",
        compared.output
    );
}

#[tokio::test]
async fn trace_file_sets_request_times() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    let (trace, outcome) = (node.folder().join("trace"), node.folder().join("run.json"));
    std::fs::write(&trace, "0\n0.5\n0.5\n1.25\n7 # after the end\n").unwrap();
    let arrivals = format!("trace:{}", trace.display());
    let file = outcome.display().to_string();
    let words = [
        "run",
        "metadata",
        "--endpoint",
        &endpoint,
        "--duration",
        "2s",
        "--images",
        "1",
        "--arrivals",
        &arrivals,
        "--json",
        &file,
    ];
    run_program(&words).await.assert_success();
    let found = read_json(&outcome);
    assert_eq!(found["requests"]["due"], 4);
    let latencies = found["latencies"].as_object().unwrap().values();
    let slices = latencies.map(|one| one["slices"].as_array().unwrap().clone());
    let mut counts = [0; 4];
    for (slice, values) in slices.flat_map(|slices| slices.into_iter().enumerate()) {
        let values = values.as_array().unwrap().iter();
        counts[slice] += values.map(|value| value[1].as_u64().unwrap()).sum::<u64>();
    }
    // Each slice covers half a second.
    assert_eq!(counts, [1, 2, 1, 0]);
}

#[tokio::test]
async fn every_single_endpoint_scenario_runs() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    for scenario in [
        "standard",
        "cold-storm",
        "warm-storm",
        "mixed",
        "boot",
        "upload-download",
        "metadata",
        "cache-full",
    ] {
        let words = [
            "run",
            scenario,
            "--endpoint",
            &endpoint,
            "--duration",
            "1s",
            "--images",
            "3",
            "--size",
            "2MiB",
        ];
        let ran = run_program(&words).await.assert_success();
        assert!(ran.output.contains(" 0 failed"), "{}", ran.output);
    }
    assert!(is_empty(&node).await);
}

#[tokio::test]
async fn flipped_download_bit_fails_benchmark_run() {
    let node = Node::start().await;
    // Flip a bit in the middle of a later download, after the upload and the first read of the only image. Downloads
    // run one at a time, so that one connection carries several.
    let line = FaultProxy::start(node.address(), Fault::Flip, 9 << 20, 1).await;
    let outcome = node.folder().join("run.json").display().to_string();
    let ran = run_program(&[
        "run",
        "cache-full",
        "--endpoint",
        &line.url(),
        "--duration",
        "2s",
        "--in-flight",
        "1",
        "--images",
        "1",
        "--size",
        "8MiB",
        "--json",
        &outcome,
    ])
    .await;
    assert_eq!(
        line.faults_remaining(),
        0,
        "nothing was turned: {}",
        ran.output
    );
    assert_eq!(ran.code, Some(1), "{}", ran.output);
    let found = read_json(Path::new(&outcome));
    assert_eq!(found["wrong_bytes"], 1);
    assert_eq!(found["failures"]["wrong bytes"], 1);
}

#[tokio::test]
async fn crossed_benchmark_threshold_gives_nonzero_exit_code() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    let run = async |threshold: &str| {
        let words = [
            "run",
            "metadata",
            "--endpoint",
            &endpoint,
            "--duration",
            "1s",
            "--images",
            "2",
            "--fail",
            threshold,
        ];
        run_program(&words).await
    };
    let crossed = run("completion.max > 1us").await;
    assert!(matches!(crossed.code, Some(3 | 4)), "{}", crossed.output);
    assert!(crossed.output.contains("CROSSED"), "{}", crossed.output);
    let held = run("completion.p50 > 1h").await.assert_success();
    assert!(held.output.contains("not crossed"), "{}", held.output);
    let unknown = run("completion.p50 > often").await;
    assert_eq!(unknown.code, Some(2), "{}", unknown.output);
}

#[tokio::test]
async fn counting_origin_reports_read_amplification() {
    // Configure the node with the example from the manual.
    let manual = include_str!("../../../docs/load-test.md");
    let mut blocks = manual.split("```\n");
    let config = blocks.find(|block| block.starts_with("[api]"));
    let config = config.expect("a configuration");
    let folder = tempfile::tempdir().expect("a folder");
    let node = Setup::from_toml(folder, &config.replace("192.0.2.7", "127.0.0.1"))
        .set("cache.size", "64MiB")
        .set("outbound.idle_timeout", "1m");
    let node = node.start().await;
    let endpoint = format!("http://{}", node.address());
    let origin = format!("127.0.0.1:{}", free_port());
    let outcome = node.folder().join("run.json").display().to_string();
    let words = [
        "run",
        "cold-storm",
        "--endpoint",
        &endpoint,
        "--duration",
        "1s",
        "--burst",
        "8",
        "--rate",
        "16",
        "--size",
        "3MiB",
        "--origin",
        &origin,
        "--json",
        &outcome,
    ];
    run_program(&words).await.assert_success();
    let found = read_json(Path::new(&outcome));
    // There are two bursts of eight requests, and each burst reads its own image.
    assert_eq!(found["store"]["distinct_bytes"], 2 * (3 << 20));
    let amplification = found["store"]["amplification"].as_f64().unwrap();
    assert!((1.0..1.5).contains(&amplification), "{amplification}");
}

#[tokio::test]
async fn requests_fail_over_from_killed_node() {
    let shared = tempfile::tempdir().expect("a folder");
    let [mut first, second, third] = start_three_nodes(shared.path()).await;
    let [one, two, three] =
        [&first, &second, &third].map(|node| format!("http://{}", node.address()));
    let file = |name: &str| shared.path().join(name).display().to_string();
    let (wanted, started, outcome) = (file("wanted"), file("started"), file("run.json"));
    let stop = format!("test {{n}} = 1 && kill -9 {}", first.pid());
    // The start command only signals the test, which restarts the node. A node started by the command would outlive
    // the test.
    let start = format!("touch {wanted}; until test -e {started}; do sleep 0.05; done");
    let words = [
        "run",
        "node-kill",
        "--endpoint",
        &one,
        "--endpoint",
        &two,
        "--endpoint",
        &three,
        "--duration",
        "6s",
        "--images",
        "2",
        "--size",
        "4MiB",
        "--stop",
        &stop,
        "--start",
        &start,
        "--json",
        &outcome,
    ];
    let (ran, ()) = tokio::join!(run_program(&words), async {
        eventually("the wish for a start", async || {
            Path::new(&wanted).exists().then_some(())
        })
        .await;
        first.kill();
        first.restart().await;
        std::fs::write(&started, "").expect("a file");
    });
    ran.assert_success();
    let found = read_json(Path::new(&outcome));
    assert_eq!(found["events"][0]["what"], "stop 1");
    assert_eq!(found["events"][1]["what"], "start 1");
    assert!(
        found["requests"]["retries"].as_u64() > Some(0),
        "nobody noticed"
    );
    assert!(
        found["requests"]["succeeded"].as_u64() > Some(100),
        "{}",
        found["failures"]
    );
}

#[tokio::test]
async fn rolling_restart_fails_no_request() {
    let shared = tempfile::tempdir().expect("a folder");
    let mut nodes = start_three_nodes(shared.path()).await;
    let file = |name: &str| shared.path().join(name).display().to_string();
    for (number, node) in (1..).zip(&nodes) {
        std::fs::write(file(&format!("pid-{number}")), node.pid().to_string()).expect("a file");
    }
    let stop = format!("kill $(cat {}{{n}})", file("pid-"));
    // The test restarts the nodes itself, so that they do not outlive it.
    let (wanted, started) = (file("wanted-"), file("started-"));
    let start = format!("touch {wanted}{{n}}; until test -e {started}{{n}}; do sleep 0.05; done");
    let endpoints = nodes
        .each_ref()
        .map(|node| format!("http://{}", node.address()));
    let (outcome, report) = (file("run.json"), file("run.html"));
    let mut words = vec!["run", "rolling-restart", "--duration", "8s", "--rate", "20"];
    words.extend([
        "--images", "2", "--size", "4MiB", "--json", &outcome, "--html", &report,
    ]);
    words.extend(["--stop", &stop, "--start", &start]);
    words.extend(endpoints.iter().flat_map(|url| ["--endpoint", url]));
    let (ran, ()) = tokio::join!(run_program(&words), async {
        for (number, node) in (1..).zip(&mut nodes) {
            let wanted = format!("{wanted}{number}");
            let exists = async || Path::new(&wanted).exists().then_some(());
            eventually("the wish for a start", exists).await;
            assert!(node.wait_for_exit().await.success(), "{}", node.log());
            if number == 1 {
                // A restart could fit between two requests, so keep this node down until a request to its port has
                // failed.
                let port = tokio::net::TcpListener::bind(node.address()).await.unwrap();
                let request =
                    tokio::time::timeout(std::time::Duration::from_secs(60), port.accept());
                drop(request.await.expect("a request to the stopped node"));
            }
            node.restart().await;
            std::fs::write(format!("{started}{number}"), "").expect("a file");
        }
    });
    ran.assert_success();
    let found = read_json(Path::new(&outcome));
    let events = found["events"].as_array().unwrap().iter();
    let events: Vec<&str> = events.filter_map(|event| event["what"].as_str()).collect();
    let each = (1..=3).flat_map(|n| {
        [
            format!("stop {n}"),
            format!("start {n}"),
            format!("{n} answers"),
        ]
    });
    assert_eq!(events, each.collect::<Vec<_>>());
    assert!(
        found["requests"]["retries"].as_u64() > Some(0),
        "nobody noticed"
    );
    assert_eq!(found["requests"]["failed"], 0, "{}", found["failures"]);
    assert!(found["requests"]["succeeded"].as_u64() > Some(100));
    assert!(
        std::fs::read_to_string(report)
            .unwrap()
            .contains("3 answers")
    );
}

#[tokio::test]
async fn failed_cleanup_still_produces_report() {
    let mut node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    let file = |name: &str| node.folder().join(name).display().to_string();
    let (outcome, report) = (file("run.json"), file("run.html"));
    // The start command, which runs two thirds of the way through, kills the node permanently.
    let start = format!("kill -9 {}", node.pid());
    let mut words = node_kill(&endpoint, "3s", "true", &start);
    words.extend(["--json", &outcome, "--html", &report]);
    let ran = run_program(&words).await;
    node.kill();
    assert_eq!(ran.code, Some(1), "{}", ran.output);
    assert!(ran.output.contains("may be left: "), "{}", ran.output);
    assert!(ran.output.contains("longest silence"), "{}", ran.output);
    let found = read_json(Path::new(&outcome));
    assert!(found["requests"]["succeeded"].as_u64() > Some(0));
    assert!(Path::new(&report).exists());
}

#[tokio::test]
async fn invalid_options_fail_before_creating_images() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    let elsewhere = format!("{endpoint}/v2/images");
    for (option, value, why) in [
        ("--json", "/no/such/folder/run.json", "No such file"),
        ("--html", "/", "Is a directory"),
        ("--boot-trace", "/no/such/trace", "No such file"),
        ("--pid", "/no/such/pid", "No such file"),
        ("--metrics", "http://127.0.0.1:1/metrics", "refused"),
        ("--metrics", &elsewhere, "neither process_cpu_seconds_total"),
    ] {
        let words = ["run", "metadata", "--endpoint", &endpoint, option, value];
        // Creating this many images would take very long, so the error must come first.
        let ran = run_program(&[&words[..], &["--images", "1000000"]].concat()).await;
        assert_eq!(ran.code, Some(1), "{}", ran.output);
        assert!(ran.output.contains(why), "{}", ran.output);
    }
}

#[tokio::test]
async fn interrupted_benchmark_restarts_server_it_stopped() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    let file = |name: &str| node.folder().join(name);
    let (stopped, started) = (file("stopped"), file("started"));
    let stop = format!("touch {}", stopped.display());
    let start = format!("touch {}", started.display());
    let words = node_kill(&endpoint, "15s", &stop, &start);
    let mut running = bench_command(&words).spawn().expect("it starts");
    eventually("the stop", async || stopped.exists().then_some(())).await;
    send_signal(&running, Signal::TERM);
    assert_eq!(running.wait().await.expect("its end").code(), Some(1));
    assert!(started.exists());
}

/// Starts a run that would last an hour, and waits until it has created its two images and its marker.
async fn start_long_run(node: &Node) -> Child {
    let count = async || node.client().list_all("").await.len();
    let before = count().await;
    let mut command = command_for(
        node,
        "run ranges --duration 1h --rate 5 --images 2 --size 1MiB",
    );
    let running = command.stderr(Stdio::null()).spawn().expect("it starts");
    eventually("its images", async || {
        (count().await == before + 3).then_some(())
    })
    .await;
    running
}

#[tokio::test]
async fn clean_removes_only_images_of_finished_runs() {
    let node = Node::start().await;
    let client = node.client();
    // These have some signs of the harness, but not all.
    let run = "glimpse-bench-0123456789ab";
    let (name, tags) = (format!("{run}-1"), ["glimpse-bench", run]);
    for record in [
        json!({"name": "mine", "visibility": "private", "tags": tags}),
        json!({"name": name, "visibility": "private", "tags": ["glimpse-bench"]}),
        json!({"name": name, "visibility": "public", "tags": tags}),
    ] {
        client.create(record).await.expect(201);
    }
    let foreign = client.list_all("").await;
    let mut in_progress = start_long_run(&node).await;
    let to_spare = client.list_all("").await;

    let mut killed = start_long_run(&node).await;
    killed.kill().await.expect("its end");
    let keep = "run ranges --duration 1s --images 2 --size 1MiB --keep";
    run_command(command_for(&node, keep)).await.assert_success();

    let cleaned = run_command(command_for(&node, "clean")).await;
    assert_eq!(cleaned.code, Some(0), "{}", cleaned.output);
    assert!(
        cleaned.output.contains("5 images removed"),
        "{}",
        cleaned.output
    );
    assert_eq!(client.list_all("").await, to_spare);

    // An interrupted run removes its own images.
    send_signal(&in_progress, Signal::TERM);
    assert_eq!(in_progress.wait().await.expect("its end").code(), Some(1));
    assert_eq!(client.list_all("").await, foreign);
}

#[tokio::test]
async fn each_cold_storm_reads_the_store_in_full() {
    let node = Node::start().await;
    let read = async || {
        node.metric_with_labels("store_bytes_total", &["read"])
            .await
    };
    let mut reads = Vec::new();
    for seed in ["", "", " --seed 5", " --seed 5"] {
        let before = read().await;
        // The images are kept, because this node would drop the chunks of a deleted image and so hide repeated data.
        let line = format!("run cold-storm --duration 1s --size 2MiB --keep{seed}");
        run_command(command_for(&node, &line))
            .await
            .assert_success();
        reads.push(read().await - before);
    }

    // A repeated seed repeats the data, which the cache then holds.
    let size = f64::from(2 << 20);
    assert!(reads[..3].iter().all(|bytes| *bytes >= size), "{reads:?}");
    assert!(reads[3] < size, "{reads:?}");
}

#[tokio::test]
async fn existing_image_is_verified_and_never_changed() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_active(json!({}), random_bytes((2 << 20) + 1234, 1))
        .await;
    let record = client.show(&id).await.json();
    for scenario in ["ranges", "boot", "cache-full"] {
        let line = format!("run {scenario} --duration 1s --rate 4 --image {id}");
        let ran = run_command(command_for(&node, &line))
            .await
            .assert_success();
        assert!(ran.output.contains(" 0 failed"), "{}", ran.output);
    }
    for scenario in ["standard", "metadata", "cold-storm"] {
        let ran = run_command(command_for(&node, &format!("run {scenario} --image {id}"))).await;
        assert!(ran.output.contains("remove --image"), "{}", ran.output);
    }

    // The first bit is flipped in the read before the run, and the second in a measured one.
    for (offset, complaint) in [
        (1 << 20, "does not match its checksum"),
        (3 << 20, "4096 BYTES DID NOT MATCH"),
    ] {
        let proxy = FaultProxy::start(node.address(), Fault::Flip, offset, 1).await;
        let url = proxy.url();
        let mut words = vec!["run", "cache-full", "--duration", "2s", "--in-flight", "1"];
        words.extend(["--image", &id, "--endpoint", &url]);
        let ran = run_program(&words).await;
        assert_eq!(ran.code, Some(1), "{}", ran.output);
        assert!(ran.output.contains(complaint), "{}", ran.output);
    }

    assert_eq!(client.show(&id).await.json(), record);
    assert_eq!(client.list_all("").await, [id]);
}

#[tokio::test]
async fn quota_is_checked_before_any_image_is_created() {
    let endpoint = mock_server("content-type: application/json", |method, target| {
        let usage = json!({"usage": {
            "image_count_total": {"limit": 10, "usage": 5},
            "image_size_total": {"limit": 1000, "usage": 900},
        }});
        match (method, target) {
            ("GET", "/v2/info/usage") => (200, usage.to_string()),
            ("GET", _) => (200, json!({"images": []}).to_string()),
            _ => (500, String::new()),
        }
    })
    .await;
    for (options, code, message) in [
        ("--images 5 --size 1MiB", 1, "needs 6 images"),
        ("--images 2 --size 51MiB", 1, "needs 102 MiB"),
        (
            "--images 4 --size 25MiB --dry-run",
            0,
            "creates 4 images with 100 MiB",
        ),
    ] {
        let line = format!("run ranges --endpoint {endpoint} {options}");
        let ran = run_program(&Vec::from_iter(line.split(' '))).await;
        assert_eq!(ran.code, Some(code), "{}", ran.output);
        assert!(ran.output.contains(message), "{}", ran.output);
    }
}

#[tokio::test]
async fn refused_token_is_replaced_once() {
    let folder = tempfile::tempdir().expect("a folder");
    for (refused_tokens, code) in [(1, 0), (u32::MAX, 1)] {
        let logins = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&logins);
        let url = mock_server("x-subject-token: token", move |_, target| {
            if target == "/v3/auth/tokens" {
                counted.fetch_add(1, Relaxed);
                (201, json!({"token": {}}).to_string())
            } else if counted.load(Relaxed) <= refused_tokens {
                (401, String::new())
            } else {
                (200, json!({"images": []}).to_string())
            }
        })
        .await;
        let cloud = json!({"auth": {
            "auth_url": format!("{url}/v3"), "username": "tester", "password": PASSWORD, "project_name": "load",
            "user_domain_id": "default", "project_domain_id": "default",
        }});

        let line = format!("clean --endpoint {url}");
        let ran = run_command(command_for_cloud(folder.path(), &cloud, &line)).await;
        assert_eq!(ran.code, Some(code), "{}", ran.output);
        assert_eq!(logins.load(Relaxed), 2, "{}", ran.output);
    }
}

#[tokio::test]
async fn image_of_a_failed_upload_is_deleted_at_once() {
    let deletions = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&deletions);
    // The list is always empty, so the cleanup after the run deletes nothing.
    let endpoint = mock_server("server: mock", move |method, target| {
        match (method, target) {
            ("GET", "/v2/images/old") => (200, json!({"status": "active", "size": 1}).to_string()),
            ("GET", "/v2/images/old/file") => (200, "x".to_owned()),
            ("GET", _) => (200, json!({"images": []}).to_string()),
            ("POST", _) => (201, json!({"id": "new"}).to_string()),
            ("DELETE", "/v2/images/new") => {
                counted.fetch_add(1, Relaxed);
                (204, String::new())
            }
            _ => (413, String::new()),
        }
    })
    .await;

    let mut words = vec!["run", "upload-download", "--image", "old", "--size", "1KiB"];
    words.extend(["--duration", "1s", "--rate", "20", "--endpoint", &endpoint]);
    let ran = run_program(&words).await.assert_success();
    let failures = format!(" {}: status 413", deletions.load(Relaxed));
    assert!(ran.output.contains(&failures), "{}", ran.output);
}

#[tokio::test]
async fn clean_spares_the_images_of_other_projects() {
    let node = Node::start().await;
    let client = node.client();
    let record = |run: &str| json!({"name": format!("{run}-1"), "visibility": "private", "tags": ["glimpse-bench", run]});
    let common_run = "glimpse-bench-000000000000";
    for run in [common_run, "glimpse-bench-ffffffffffff"] {
        let mut foreign = record(run);
        foreign["owner"] = json!("tenant");
        client.create(foreign).await.expect(201);
    }
    let to_spare = client.list_all("").await;
    client.create(record(common_run)).await.expect(201);

    for message in ["1 images removed", "0 images removed"] {
        let cleaned = run_command(command_for(&node, "clean")).await;
        assert_eq!(cleaned.code, Some(0), "{}", cleaned.output);
        assert!(cleaned.output.contains(message), "{}", cleaned.output);
        assert_eq!(client.list_all("").await, to_spare);
    }
}

#[tokio::test]
async fn clean_takes_its_project_from_the_login() {
    let folder = tempfile::tempdir().expect("a folder");
    let run = "glimpse-bench-000000000000";
    let images = ["load", "tenant"].map(|owner| {
        json!({
            "id": owner, "owner": owner, "name": format!("{run}-1"), "visibility": "private",
            "tags": ["glimpse-bench", run],
        })
    });
    // Any other write fails, and so would the command.
    let url = mock_server("x-subject-token: token", move |method, target| {
        match (method, target) {
            ("POST", "/v3/auth/tokens") => (
                201,
                json!({"token": {"project": {"id": "load"}}}).to_string(),
            ),
            ("GET", _) => (200, json!({"images": images}).to_string()),
            ("DELETE", "/v2/images/load") => (204, String::new()),
            _ => (403, String::new()),
        }
    })
    .await;
    let cloud = json!({"auth": {
        "auth_url": format!("{url}/v3"), "username": "tester", "password": PASSWORD, "project_name": "load",
        "user_domain_id": "default", "project_domain_id": "default",
    }});

    let line = format!("clean --endpoint {url}");
    let cleaned = run_command(command_for_cloud(folder.path(), &cloud, &line)).await;
    assert_eq!(cleaned.code, Some(0), "{}", cleaned.output);
    assert!(
        cleaned.output.contains("1 images removed"),
        "{}",
        cleaned.output
    );
}

#[tokio::test]
async fn clean_continues_after_an_image_that_cannot_be_deleted() {
    let node = Node::start().await;
    let client = node.client();
    for (run, is_protected) in [
        ("glimpse-bench-000000000000", true),
        ("glimpse-bench-ffffffffffff", false),
    ] {
        let record = json!({
            "name": format!("{run}-1"), "visibility": "private", "tags": ["glimpse-bench", run],
            "protected": is_protected,
        });
        client.create(record).await.expect(201);
    }

    let cleaned = run_command(command_for(&node, "clean")).await;
    assert_eq!(cleaned.code, Some(1), "{}", cleaned.output);
    assert_eq!(client.list_all("").await.len(), 1, "{}", cleaned.output);
}

#[tokio::test]
async fn run_that_loses_its_terminal_restarts_the_server_and_cleans_up() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    // The tests themselves may run under `nohup`.
    let mut command = Command::new("/usr/bin/env");
    command.args([
        "--default-signal=HUP",
        env!("CARGO_BIN_EXE_glimpse-harness"),
    ]);
    command.args(node_kill(
        &endpoint,
        "15s",
        "touch stopped",
        "touch started",
    ));
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.current_dir(node.folder()).kill_on_drop(true);
    let mut running = command.stderr(Stdio::piped()).spawn().expect("it starts");
    drop(running.stderr.take());

    let stopped = node.folder().join("stopped");
    eventually("the stop", async || stopped.exists().then_some(())).await;
    send_signal(&running, Signal::HUP);
    assert_eq!(running.wait().await.expect("its end").code(), Some(1));
    assert!(node.folder().join("started").exists());
    assert!(is_empty(&node).await);
}

#[tokio::test]
async fn ramp_stops_at_its_cap_or_at_a_threshold() {
    let node = Node::start().await;
    let ramp = "ramp ranges --rate 4 --duration 1s --images 1 --size 2MiB --data disk";
    let capped = format!("{ramp} --arrivals burst --max-rate 8 --json ramp.json --html ramp.html");
    let ran = run_command(command_for(&node, &capped))
        .await
        .assert_success();
    assert!(
        ran.output.contains("held is 8.00 requests"),
        "{}",
        ran.output
    );
    let found = read_json(&node.folder().join("ramp.json"));
    let steps = found["ramp"].as_array().unwrap().iter();
    let rates: Vec<f64> = steps.filter_map(|step| step["rate"].as_f64()).collect();
    assert_eq!(rates, [4.0, 6.0, 8.0]);

    let ran = run_command(command_for(
        &node,
        &format!("{ramp} --fail completion.max>1us"),
    ))
    .await;
    assert!(matches!(ran.code, Some(3 | 4)), "{}", ran.output);
    assert!(ran.output.contains("Not even the first"), "{}", ran.output);
    assert!(is_empty(&node).await);
}

#[tokio::test]
async fn cloud_supplies_endpoint_and_private_ca() {
    let setup = Setup::new();
    let (certificate, key) = TestCertificate::generate().write(setup.folder());
    let setup = setup.set("api.tls.cert", certificate.display().to_string());
    let node = setup
        .set("api.tls.key", key.display().to_string())
        .start()
        .await;
    let endpoint = format!("https://{}", node.address());
    let mut cloud = json!({"auth_type": "none", "auth": {"endpoint": endpoint}});
    let line = "run metadata --duration 1s --images 2";

    let untrusted = run_command(command_for_cloud(node.folder(), &cloud, line)).await;
    assert_eq!(untrusted.code, Some(1), "{}", untrusted.output);
    cloud["cacert"] = json!(certificate);
    run_command(command_for_cloud(node.folder(), &cloud, line))
        .await
        .assert_success();
}

#[tokio::test]
#[ignore = "needs Keystone: cargo xtask test --stage load-test"]
async fn run_outlives_its_token() {
    let mut keystone = Keystone::start().await;
    keystone.create_user("tester", "load", &["member"]).await;
    let node = keystone.setup().start().await;
    let endpoint = format!("http://{}", node.address());
    keystone
        .add_image_endpoint("public", "RegionOne", &endpoint)
        .await;
    keystone.shorten_tokens(8).await;
    let older_token = keystone.token("tester", "load").await;

    let cloud = json!({"auth": {
        "auth_url": keystone.url(), "username": "tester", "password": PASSWORD, "project_name": "load",
        "user_domain_id": "default", "project_domain_id": "default",
    }});
    let line = "run standard --duration 20s --size 1MiB --json run.json";
    run_command(command_for_cloud(node.folder(), &cloud, line))
        .await
        .assert_success();
    let found = read_json(&node.folder().join("run.json"));
    assert_eq!(found["failures"], json!({}));

    // The node does refuse a token of that age.
    let with_token = |token: &str| node.client().with_header("x-auth-token", token);
    with_token(&older_token).get("/v2/images").await.expect(401);
    let current = keystone.token("tester", "load").await;
    assert!(with_token(&current).list_all("").await.is_empty());
}

#[tokio::test]
async fn benchmark_self_check_detects_short_server_stalls() {
    for _ in 0..ATTEMPTS {
        let ran = run_program(&["self-check"]).await;
        // The machine added its own delays, so this attempt is inconclusive.
        if ran.code == Some(4) {
            continue;
        }
        assert_eq!(ran.code, Some(0), "{}", ran.output);
        let milliseconds = |name: &str| -> f64 {
            let line = ran.output.lines().find_map(|line| line.strip_prefix(name));
            let value = line.and_then(|line| line.split_whitespace().next());
            value.expect("a figure").parse().expect("a number")
        };
        // The server stalls for 200 ms every second, and 1% of the requests arrive at the very start of a stall.
        let open = "p99 of the open loop";
        let closed = "p99 of a closed loop";
        assert!(milliseconds(open) > 180.0, "{}", ran.output);
        assert!(
            milliseconds(closed) < 0.5 * milliseconds(open),
            "{}",
            ran.output
        );
        return;
    }
    panic!("this machine was too busy {ATTEMPTS} times");
}

/// A mock service with the image `old`, whose downloads a test can break.
struct BreakableService {
    endpoint: String,
    /// How many of the next downloads fail.
    failures_left: Arc<AtomicU32>,
    folder: tempfile::TempDir,
}

impl BreakableService {
    /// Starts the service. From its download number `outage_at` on, `count` downloads fail.
    async fn start(outage_at: u32, count: u32) -> Self {
        let failures_left = Arc::new(AtomicU32::new(count));
        let (left, downloads) = (Arc::clone(&failures_left), AtomicU32::new(0));
        let endpoint = mock_server("server: mock", move |_, target| match target {
            "/v2/images/old" => (200, json!({"status": "active", "size": 1}).to_string()),
            "/v2/images/old/file" => {
                let has_begun = downloads.fetch_add(1, Relaxed) + 1 >= outage_at;
                if has_begun && left.load(Relaxed) > 0 {
                    left.fetch_sub(1, Relaxed);
                    return (500, String::new());
                }
                (200, "x".to_owned())
            }
            _ => (200, json!({"images": []}).to_string()),
        })
        .await;
        Self {
            endpoint,
            failures_left,
            folder: tempfile::tempdir().expect("a folder"),
        }
    }

    /// Returns a command that downloads the image once, and then 4 times in its first second.
    fn command(&self, verb: &str, more: &str) -> Command {
        let line = format!(
            "{verb} cache-full --image old --arrivals burst --burst 1 --rate 4 --duration 1s --endpoint {} {more}",
            self.endpoint
        );
        let mut command = bench_command(&Vec::from_iter(line.split(' ')));
        command.current_dir(self.folder.path());
        command
    }

    fn verdict(&self, page: &str) -> String {
        first_verdict(&self.folder.path().join(page))
    }
}

/// Returns the class and the text of a page's first verdict, as in `verdict bad">Text`.
fn first_verdict(page: &Path) -> String {
    let html = std::fs::read_to_string(page).expect("a page");
    let (_, rest) = html.split_once("<p class=\"").expect("a verdict");
    rest.split_once("</p>").expect("its end").0.to_owned()
}

#[tokio::test]
async fn verdicts_begin_with_failed_requests() {
    // The first run makes 5 downloads, and the second begins with one that is not measured.
    let service = BreakableService::start(7, 2).await;
    let good = run_command(service.command("run", "--json good.json")).await;
    good.assert_success();
    let half = run_command(service.command("run", "--json half.json --html half.html")).await;
    assert!(
        half.output.contains(" UTC\n2 of 4 requests failed"),
        "{}",
        half.output
    );
    let verdict = service.verdict("half.html");
    assert!(
        verdict.starts_with("verdict bad\">2 of 4 requests failed"),
        "{verdict}"
    );

    let broken = BreakableService::start(2, 100).await;
    run_command(broken.command("run", "--json none.json")).await;
    let none = broken.folder.path().join("none.json").display().to_string();
    for (file, start, code) in [("half.json", "half: 2", 3), (none.as_str(), "none: 4", 1)] {
        let mut command = bench_command(&["compare", "good.json", file, "--html", "both.html"]);
        command.args(["--fail", "completion.p50 > 10%"]);
        command.current_dir(service.folder.path());
        let ran = run_command(command).await;
        assert!(
            ran.code == Some(code) || (code, ran.code) == (3, Some(4)),
            "{}",
            ran.output
        );
        assert!(
            ran.output.starts_with("before good: cache-full against"),
            "{}",
            ran.output
        );

        let verdict = service.verdict("both.html");
        let expected = format!("verdict bad\">In {start} of 4 requests failed");
        assert!(verdict.starts_with(&expected), "{verdict}");
        assert!(verdict.contains("cannot be compared"), "{verdict}");
    }
}

#[tokio::test]
async fn comparison_begins_with_a_freeze() {
    let node = Node::start().await;
    let load = "run ranges --images 1 --size 1MiB --rate 20";
    let calm = format!("{load} --duration 1s --json calm.json");
    run_command(command_for(&node, &calm))
        .await
        .assert_success();

    // The scenario runs the first command after 1 s, and that command freezes the node for 4 s.
    let endpoint = format!("http://{}", node.address());
    let freeze = format!("kill -STOP {0}; sleep 4; kill -CONT {0}", node.pid());
    let mut frozen = bench_command(&node_kill(&endpoint, "3s", &freeze, "true"));
    frozen.args(["--rate", "20", "--json", "frozen.json"]);
    frozen.current_dir(node.folder());
    run_command(frozen).await.assert_success();
    let found = read_json(&node.folder().join("frozen.json"));
    assert!(found["longest_stall_ms"].as_f64() >= Some(2000.0));

    let mut compare =
        bench_command(&["compare", "calm.json", "frozen.json", "--html", "both.html"]);
    compare.current_dir(node.folder());
    run_command(compare).await.assert_success();
    let verdict = first_verdict(&node.folder().join("both.html"));
    assert!(
        verdict.starts_with("verdict bad\">In frozen: The service stalled"),
        "{verdict}"
    );
    assert!(!verdict.contains("No difference"), "{verdict}");
}

#[tokio::test]
async fn ramp_does_not_take_an_outage_for_the_limit() {
    // The outage begins with the second step, and the metrics are never reachable.
    let metrics = format!("--metrics http://127.0.0.1:{}/metrics", free_port());
    let lasting = BreakableService::start(6, 1000).await;
    let ran = run_command(lasting.command("ramp", &format!("--html ramp.html {metrics}"))).await;
    assert_eq!(ran.code, Some(1), "{}", ran.output);
    let verdict = lasting.verdict("ramp.html");
    assert!(
        verdict.starts_with("verdict bad\">The ramp did not find"),
        "{verdict}"
    );
    assert!(verdict.contains("stopped working"), "{verdict}");

    let short = BreakableService::start(6, 1).await;
    let ran = run_command(short.command("ramp", "--html ramp.html --max-rate 4.1")).await;
    ran.assert_success();
    assert_eq!(short.failures_left.load(Relaxed), 0);
    let verdict = short.verdict("ramp.html");
    assert!(
        verdict.starts_with("verdict bad\">The service was not steady"),
        "{verdict}"
    );
    assert!(verdict.contains("ended at --max-rate"), "{verdict}");
}

#[tokio::test]
async fn interrupted_ramp_reports_its_finished_steps() {
    let service = BreakableService::start(0, 0).await;
    let mut command = service.command("ramp", "--html ramp.html --json ramp.json");
    let mut running = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(running.stderr.take().unwrap()).lines();
    while !lines
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains("/s: held")
    {}

    send_signal(&running, Signal::INT);
    assert_eq!(running.wait().await.unwrap().code(), Some(1));
    let verdict = service.verdict("ramp.html");
    assert!(
        verdict.starts_with("verdict bad") && verdict.contains("interrupted"),
        "{verdict}"
    );
    let found = read_json(&service.folder.path().join("ramp.json"));
    assert_eq!(found["ramp"][0]["rate"], 4.0);
}

#[tokio::test]
async fn freeze_in_an_early_step_leads_the_report_of_a_ramp() {
    let node = Node::start().await;
    let line = "ramp ranges --images 1 --size 1MiB --arrivals burst --burst 1 --rate 8 --max-rate 13 --duration 4s \
                --html ramp.html";
    let mut command = command_for(&node, line);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut running = command.spawn().unwrap();
    let mut lines = BufReader::new(running.stderr.take().unwrap()).lines();
    while !lines
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains("/s: held")
    {}

    // The freeze ends early enough for the second step to hold.
    node.signal(Signal::STOP);
    tokio::time::sleep(Duration::from_secs(3)).await;
    node.signal(Signal::CONT);
    running.wait().await.unwrap();

    let verdict = first_verdict(&node.folder().join("ramp.html"));
    assert!(
        verdict.starts_with("verdict bad\">The service stalled for"),
        "{verdict}"
    );
    assert!(verdict.contains("in the step at 12."), "{verdict}");
}

#[tokio::test]
async fn freeze_of_the_harness_is_not_called_a_stall_of_the_service() {
    let node = Node::start().await;
    let endpoint = format!("http://{}", node.address());
    // The node stops just before the harness does, so that some requests are waiting.
    let freeze = format!(
        "kill -STOP {0}; sleep 0.2; kill -STOP $PPID; sleep 3; kill -CONT {0} $PPID",
        node.pid()
    );
    let ran = run_program(&node_kill(&endpoint, "3s", &freeze, "true")).await;
    assert_eq!(ran.code, Some(4), "{}", ran.output);
    assert!(!ran.output.contains("stalled"), "{}", ran.output);
}

#[tokio::test]
async fn command_without_a_result_leaves_no_older_report() {
    let node = Node::start().await;
    let files = ["old.json", "old.html"].map(|name| node.folder().join(name));
    let write_old_reports = || {
        files
            .iter()
            .for_each(|file| std::fs::write(file, "old").unwrap())
    };
    let are_left = || files.each_ref().map(|file| file.exists());

    let endpoint = format!("--endpoint=http://{}", node.address());
    for (line, code, left) in [
        (
            format!("run boot {endpoint} --boot-trace missing --json old.json"),
            1,
            [false, false],
        ),
        (
            format!("run boot {endpoint} --json missing/new.json"),
            1,
            [true, false],
        ),
        (
            format!("ramp cold-storm {endpoint} --json old.json"),
            1,
            [false, false],
        ),
        (
            format!("run boot {endpoint} --dry-run --json old.json"),
            0,
            [true, true],
        ),
        (
            "merge one.json two.json --json old.json".to_owned(),
            1,
            [false, false],
        ),
        (
            "merge old.json two.json --json ./old.json".to_owned(),
            1,
            [true, false],
        ),
        ("compare old.json two.json".to_owned(), 1, [true, false]),
    ] {
        write_old_reports();
        let mut command = bench_command(&Vec::from_iter(line.split(' ')));
        command.arg("--html=old.html").current_dir(node.folder());
        let ran = run_command(command).await;
        assert_eq!(
            (ran.code, are_left()),
            (Some(code), left),
            "{line}: {}",
            ran.output
        );
    }

    for signal in [Signal::INT, Signal::KILL] {
        write_old_reports();
        let line = "run metadata --images 1 --rate 1 --duration 1h --json old.json --html old.html";
        let mut command = command_for(&node, line);
        let mut running = command.stderr(Stdio::null()).spawn().unwrap();
        // A signal during the creation of an image could leave it behind, so wait for the marker and the record.
        let has_images = async || (node.client().list_all("").await.len() >= 2).then_some(());
        eventually("its images", has_images).await;
        send_signal(&running, signal);
        running.wait().await.unwrap();
        assert_eq!(are_left(), [false, false]);
    }
}

//! The workload of the profile-guided build (`cargo xtask pgo`). It measures nothing. It sends common requests to a
//! node with TLS, a node that applies the policy to a member, a node with an edge in front, a node on SQLite
//! whose registry is then imported, and a cluster.
//!
//! The compiler optimizes code that never runs here for size, so add a load for each path whose speed matters. Every
//! request must succeed, and every node must exit normally, because an instrumented binary writes its profile at exit.

use std::{fs, net::Ipv4Addr, process::Command};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::nodes::Nodes;
use crate::{
    Options,
    api::Api,
    glimpse::{self, Glimpse},
    harness::Content,
    load::{self, RequestPattern},
    process,
};

/// Settings of every node. An instrumented binary is slow, and must not reject downloads because of that.
const COMMON_SETTINGS: &str =
    "[cache]\nsize = \"256MiB\"\n[limits]\nmax_scheduling_delay = \"1m\"\n";

/// Settings of a node that also serves images from a web server on this machine.
const WEB_STORE: &str = "show_multiple_locations = true
[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []
[[stores]]\nname = \"local\"\ntype = \"file\"\ndefault = true
[[stores]]\nname = \"web\"\ntype = \"http\"\n";

/// The identity headers of a caller who is not an admin.
const MEMBER: &str = "X-Identity-Status: Confirmed\r\nX-User-Id: user\r\nX-Project-Id: project\r\n\
    X-Roles: member,reader\r\n";

/// Number of images without data that are shown, listed and patched.
const IMAGES: usize = 50;

/// Number of requests in flight.
const CONNECTIONS: usize = 8;

/// Length of the first run of the load generator, in seconds.
const FIRST_RUN_SECONDS: f64 = 0.02;

/// Maximum number of runs of the load generator for one load. Each is twice as long as the previous one.
const MAX_RUNS: i32 = 13;

/// Runs the workload in the directory `training` under `--dir`. The directory is kept only after a failure.
pub(crate) fn train(mut options: Options) -> Result<()> {
    let dir = std::path::absolute(options.dir.join("training"))?;
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir)?;
    options.dir.clone_from(&dir);
    let workload = Workload { options };
    let done = workload.run();
    done.with_context(|| format!("the workload failed; the logs are in {}", dir.display()))?;
    Ok(fs::remove_dir_all(&dir)?)
}

struct Workload {
    options: Options,
}

impl Workload {
    fn run(&self) -> Result<()> {
        self.with_tls().context("a node with TLS")?;
        self.as_member().context("a node with trusted headers")?;
        self.with_edge().context("a node and an edge")?;
        self.on_database().context("a node on SQLite")?;
        self.in_cluster().context("a cluster")
    }

    fn with_tls(&self) -> Result<()> {
        let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let [cert, key] = ["cert.pem", "key.pem"].map(|name| self.options.dir.join(name));
        fs::write(&cert, pair.cert.pem())?;
        fs::write(&key, pair.signing_key.serialize_pem())?;
        let mut node = self.start(
            "tls",
            &format!("[api.tls]\ncert = {cert:?}\nkey = {key:?}\n"),
        )?;
        let endpoint = format!("--endpoint=https://{}", node.api.address());
        let ca = format!("--ca-cert={}", cert.display());
        self.run_scenario("ranges", 5_000, &[&endpoint, &ca, "--images=1"])?;
        self.run_scenario("warm-storm", 100, &[&endpoint, &ca, "--images=1"])?;
        node.process.stop_normally()
    }

    fn as_member(&self) -> Result<()> {
        let settings = "[auth]\nmode = \"trusted-headers\"\n[log]\naccess = false\n";
        let mut node = self.start("member", settings)?;
        node.api.headers = MEMBER;
        self.run_metadata_load(&node)?;
        self.run_read_load(&node, &self.upload(node.api)?)?;
        node.process.stop_normally()
    }

    fn with_edge(&self) -> Result<()> {
        let mut node = self.start("upstream", WEB_STORE)?;
        let direct = endpoint_option(node.api);
        let origin = format!("--origin=127.0.0.1:{}", process::free_port()?);
        self.run_scenario("metadata", 3_000, &[&direct, "--images=20"])?;
        self.run_scenario("upload-download", 40, &[&direct, "--images=2"])?;
        self.run_scenario("cold-storm", 40, &[&direct, &origin])?;
        let image = self.upload(node.api)?;
        self.run_read_load(&node, &image)?;

        let settings = format!("[edge]\nupstream = \"http://{}\"\n", node.api.address());
        let mut edge = self.start("edge", &settings)?;
        self.run_read_load(&edge, &image)?;
        self.run_scenario("boot", 40, &[&endpoint_option(edge.api), "--images=1"])?;
        edge.process.stop_normally()?;
        node.process.stop_normally()
    }

    fn on_database(&self) -> Result<()> {
        let url = format!("sqlite:///{}", self.options.dir.join("glance.db").display());
        let settings = format!("[registry]\ntype = \"sqlite\"\nurl = {url:?}\n");
        self.run_command("migrate", &settings, &["registry", "migrate"])?;
        let mut node = self.start("database", &settings)?;
        self.run_metadata_load(&node)?;
        node.process.stop_normally()?;
        self.run_command(
            "import",
            "",
            &["registry", "import", "--from", &url, "--cut-over"],
        )
    }

    /// Runs a command of the binary with a data directory of its own.
    fn run_command(&self, name: &str, settings: &str, words: &[&str]) -> Result<()> {
        let data = self.options.dir.join(name);
        let config = glimpse::write_config(&data, process::free_ports()?, settings)?;
        process::run(&mut glimpse::command(&self.options, words, &config))
    }

    fn in_cluster(&self) -> Result<()> {
        let mut nodes = Nodes::start(&self.options, 3, None, COMMON_SETTINGS)?;
        self.run_metadata_load(nodes.all.last().context("the cluster has no node")?)?;
        let endpoints = Vec::from_iter(nodes.all.iter().map(|node| endpoint_option(node.api)));
        let endpoints = Vec::from_iter(endpoints.iter().map(String::as_str));
        self.run_scenario("cold-storm", 40, &endpoints)?;
        let mut followers_first = nodes.all.iter_mut().rev();
        followers_first.try_for_each(|node| node.process.stop_normally())
    }

    fn start(&self, name: &str, settings: &str) -> Result<Glimpse> {
        let data = self.options.dir.join(name);
        let settings = format!("{settings}{COMMON_SETTINGS}");
        Glimpse::start_on_address(&self.options, &data, Ipv4Addr::LOCALHOST, &settings)
    }

    /// Returns the size of each image with data, in MiB.
    fn image_mib(&self) -> u64 {
        if self.options.quick { 2 } else { 16 }
    }

    /// Returns how many of `requests` to send. With `--quick` it is a few.
    fn scale_request_count(&self, requests: u64) -> u64 {
        if self.options.quick { 2 } else { requests }
    }

    /// Uploads an image and returns its API path.
    fn upload(&self, api: Api) -> Result<String> {
        let mut data = vec![0; usize::try_from(self.image_mib() << 20)?];
        Content(1).fill(0, &mut data);
        let image = format!("/v2/images/{}", api.create("object")?);
        let kind = "application/octet-stream";
        api.exchange("PUT", &format!("{image}/file"), kind, &data)?;
        Ok(image)
    }

    /// Shows, lists, patches and creates images.
    fn run_metadata_load(&self, node: &Glimpse) -> Result<()> {
        let create = |number| node.api.create(&format!("image-{number}"));
        let paths = (0..IMAGES).map(|number| create(number).map(|id| format!("/v2/images/{id}")));
        let paths = paths.collect::<Result<Vec<_>>>()?;
        let list = |query| RequestPattern::Same(format!("/v2/images?{query}"));
        let body = json!({"name": "new", "tags": ["golden"], "os_distro": "debian"}).to_string();
        let path = "/v2/images".to_owned();
        for (pattern, requests) in [
            (RequestPattern::Paths(paths.clone()), 10_000),
            (RequestPattern::Patch(paths), 2_000),
            (RequestPattern::Post { path, body }, 2_000),
            (list("limit=25"), 2_000),
            (list("tag=golden&os_distro=debian&limit=25"), 1_000),
        ] {
            self.send(node, node.api, &pattern, requests)?;
        }
        Ok(())
    }

    /// Shows and downloads the image at the path `image` and reads its ranges, on kept and on new connections.
    fn run_read_load(&self, node: &Glimpse, image: &str) -> Result<()> {
        let path = format!("{image}/file");
        let size = self.image_mib() << 20;
        let ranges = |len| RequestPattern::Ranges {
            path: path.clone(),
            len,
            size,
        };
        let closing = format!("{}Connection: close\r\n", node.api.headers);
        let closing = node.api.with_headers(closing);
        for (pattern, requests) in [
            (RequestPattern::Same(path.clone()), 200),
            (RequestPattern::Same(image.to_owned()), 20_000),
            (ranges(4 << 10), 20_000),
            (ranges(64 << 10), 20_000),
            (ranges(1 << 20), 3_000),
        ] {
            self.send(node, node.api, &pattern, requests)?;
            self.send(node, closing, &pattern, requests / 10)?;
        }
        Ok(())
    }

    /// Runs the load generator until at least `requests` requests have completed, so that the weight of a load in the
    /// profile depends little on the speed of the machine.
    fn send(
        &self,
        node: &Glimpse,
        api: Api,
        pattern: &RequestPattern,
        requests: u64,
    ) -> Result<()> {
        let wanted = self.scale_request_count(requests);
        let mut completed = 0;
        for run in 0..MAX_RUNS {
            let seconds = FIRST_RUN_SECONDS * 2_f64.powi(run);
            completed +=
                load::run_load(node.process.pid(), api, CONNECTIONS, seconds, pattern)?.requests;
            if completed >= wanted {
                return Ok(());
            }
        }
        bail!("only {completed} of {wanted} requests completed in time")
    }

    /// Runs a scenario of the load harness with `requests` requests. The harness verifies every byte that it reads.
    fn run_scenario(&self, name: &str, requests: u64, arguments: &[&str]) -> Result<()> {
        let file = self.options.dir.join("scenario.json");
        let mut harness = Command::new(std::env::current_exe()?);
        harness.args(["run", name, "--token=", "--timeout=5m"]);
        // All requests fall due in pairs within a tenth of a second, and then wait for their turn.
        harness.args(["--arrivals=burst", "--burst=2", "--duration=100ms"]);
        harness.arg(format!(
            "--rate={}",
            self.scale_request_count(requests) * 10
        ));
        harness.arg(format!("--in-flight={CONNECTIONS}"));
        harness.arg(format!("--size={}MiB", self.image_mib()));
        let output = harness.args(arguments).arg("--json").arg(&file).output()?;
        // Exit code 4 says that the latencies are unreliable, which does not matter here.
        ensure!(
            matches!(output.status.code(), Some(0 | 4)),
            "scenario {name} ended with {}: {}{}",
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        let outcome: Value = serde_json::from_slice(&fs::read(&file)?)?;
        ensure!(
            outcome["requests"]["failed"] == 0,
            "requests of scenario {name} failed: {}",
            outcome["failures"]
        );
        Ok(())
    }
}

/// Returns the option that directs the load harness to `api`.
fn endpoint_option(api: Api) -> String {
    format!("--endpoint=http://{}", api.address())
}

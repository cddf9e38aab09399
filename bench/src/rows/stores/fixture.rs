//! The fixture of the store benchmarks: the storage servers, with a node, Glance and the native clients in front of
//! them.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::Command,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{rounds::Cost, servers::Servers, store::Store};
use crate::{
    Options,
    api::Api,
    glance::{self, Glance},
    glimpse::Glimpse,
    process,
    rows::{fresh_data_dir, random_file},
    web::HttpServer,
};

/// A pool, bucket or container in each selected store. Each starts empty and is removed on drop.
pub(super) struct StoreContainers {
    stores: BTreeSet<Store>,
    python: PathBuf,
    origin: Option<HttpServer>,
    pub(super) servers: Servers,
}

impl StoreContainers {
    pub(super) fn create(options: &Options, stores: BTreeSet<Store>) -> Result<Self> {
        let dir = &options.dir;
        let has = |driver| stores.iter().any(|store| store.driver() == driver);
        let mut servers = Servers::new(dir);
        process::install("curl", &["curl"])?;
        // Share Glance's virtual environment, because its drivers need the same libraries as the native clients.
        let venv =
            process::ensure_venv(dir, glance::VENV, "swift", &["boto3", "python-swiftclient"])?;
        if has("rbd") || has("s3") {
            servers.start_ceph(has("s3"))?;
            // Ceph's Python bindings are not on PyPI; they are installed with its command-line tools.
            process::install("rbd", &["ceph-common"])?;
            let link =
                "ln -sf /usr/lib/python3/dist-packages/{rados,rbd}.*.so lib/python3*/site-packages";
            process::run(Command::new("bash").args(["-c", link]).current_dir(&venv))?;
        }
        if has("rbd") {
            process::run(Command::new(venv.join("bin/pip")).args(["install", "-q", "blake3"]))?;
        }
        if has("swift") {
            servers.start_swift(options)?;
        }
        let origin = has("http").then(|| HttpServer::nginx(dir, &dir.join("www")));
        let containers = Self {
            python: venv.join("bin/python"),
            origin: origin.transpose()?,
            stores,
            servers,
        };
        for &store in &containers.stores {
            containers.run_native_client::<()>(store, &["clear"])?;
            containers.run_native_client::<()>(store, &["make"])?;
        }
        Ok(containers)
    }

    pub(super) fn origin(&self) -> Result<&HttpServer> {
        self.origin.as_ref().context("no origin runs")
    }

    /// Runs a subcommand of `clients.py` against a store and parses its JSON output.
    pub(super) fn run_native_client<T: DeserializeOwned>(
        &self,
        store: Store,
        words: &[&str],
    ) -> Result<T> {
        let target = if store == Store::Http {
            format!("http://127.0.0.1:{}", self.origin()?.api.port)
        } else {
            store.container_name()
        };
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/rows/stores/clients.py");
        let mut command = Command::new(&self.python);
        command.args([script, store.driver(), &target]).args(words);
        let answer = process::output(command.envs(&self.servers.variables))?;
        Ok(serde_json::from_str(&answer)?)
    }
}

impl Drop for StoreContainers {
    fn drop(&mut self) {
        for &store in &self.stores {
            if let Err(error) = self.run_native_client::<()>(store, &["clear"]) {
                eprintln!("{} is left: {error:#}", store.container_name());
            }
        }
    }
}

/// An image with data.
#[derive(Clone)]
pub(super) struct StoredImage {
    /// The download path in the service's API.
    pub(super) path: String,
    /// The name of the object in the store.
    pub(super) object: String,
}

/// Everything that the store benchmarks run on. The field order ensures that the services stop before their stores.
pub(super) struct StoreFixture<'a> {
    pub(super) options: &'a Options,
    pub(super) node: Glimpse,
    pub(super) glance: Option<Glance>,
    pub(super) containers: Rc<StoreContainers>,
    /// The images created so far, keyed by the service's port and the store.
    images: RefCell<BTreeMap<(u16, Store), StoredImage>>,
}

impl<'a> StoreFixture<'a> {
    pub(super) fn start(
        options: &'a Options,
        containers: Rc<StoreContainers>,
        with_reference: bool,
    ) -> Result<Self> {
        let each = containers
            .stores
            .iter()
            .map(|store| store.settings(&containers.servers));
        let (ours, theirs): (String, String) = each.collect::<Result<_>>()?;
        let ours = format!(
            "show_multiple_locations = true\n[[stores]]\nname = \"local\"\ntype = \"file\"\ndefault = true\n{ours}"
        );
        let mut theirs =
            theirs + "[DEFAULT]\nshow_multiple_locations = true\nenabled_backends = local:file";
        for store in &containers.stores {
            theirs += &format!(",{}:{}", store.name(), store.driver());
        }
        let node =
            Glimpse::start_with(options, &fresh_data_dir(options, "glimpse-stores")?, &ours)?;
        let start = || Glance::start_with(&options.dir, &theirs, glance::ALL_ADMINS);
        Ok(Self {
            options,
            node,
            glance: with_reference.then(start).transpose()?,
            containers,
            images: RefCell::default(),
        })
    }

    pub(super) fn glance(&self) -> Result<&Glance> {
        self.glance.as_ref().context("no reference runs")
    }

    /// Returns the test image of a service in a store, creating it on first use.
    pub(super) fn image(&self, api: Api, store: Store) -> Result<StoredImage> {
        if let Some(image) = self.images.borrow().get(&(api.port, store)) {
            return Ok(image.clone());
        }
        // The HTTP store is read alongside another store in one benchmark, so its image needs different content. The
        // cache would otherwise serve the same chunks for both.
        let name = if store == Store::Http {
            "other"
        } else {
            "object"
        };
        let file = random_file(self.options, name)?;
        let (id, object) = if store == Store::Http {
            (
                create_remote_image(api, self.containers.origin()?, name)?,
                name.to_owned(),
            )
        } else {
            let id = api.create(name)?;
            store.with_store_header(api).upload(&id, &file)?;
            (id.clone(), id)
        };
        let path = format!("/v2/images/{id}/file");
        // Read the image once, so that no measurement includes one-time costs: the node's computing the chunk digests
        // of data that it did not write, and the storage server's first read from its disk.
        let (head, data) = api.exchange("GET", &path, "", b"")?;
        ensure!(
            data == std::fs::read(file)?,
            "other bytes came back: {head}"
        );
        let image = StoredImage { path, object };
        self.images
            .borrow_mut()
            .insert((api.port, store), image.clone());
        Ok(image)
    }

    /// Clears the node's cache, runs `read` and returns its result and cost. Fails unless at least `bytes` bytes came
    /// from the store. The CPU time includes writing them to the disk cache.
    pub(super) fn measure_cold<T>(
        &self,
        bytes: u64,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Cost)> {
        self.wait_until_idle()?;
        self.node.api.exchange("DELETE", "/v2/cache", "", b"")?;
        let pid = self.node.process.pid();
        let before = self.filled_bytes()?;
        let cpu = process::cpu_seconds(pid);
        let (result, mut cost) = Cost::measure(pid, read)?;
        self.wait_until_idle()?;
        cost.cpu = process::cpu_seconds(pid) - cpu;
        let filled = self.filled_bytes()? - before;
        ensure!(
            filled >= bytes as f64,
            "not cold: {filled} of {bytes} bytes came from the store"
        );
        Ok((result, cost))
    }

    /// Returns the total bytes that the node has read from stores into its cache.
    pub(super) fn filled_bytes(&self) -> Result<f64> {
        self.node.admin.metric("cache_fill_bytes_total")
    }

    /// Returns the number of chunks that the node is currently reading from `store`.
    pub(super) fn reads_in_flight(&self, store: Store) -> Result<f64> {
        self.node
            .admin
            .metric(&format!("store_reads{{store={:?}}}", store.name()))
    }

    /// Waits until the node has no read-ahead or background cache writes in progress.
    pub(super) fn wait_until_idle(&self) -> Result<()> {
        for &store in &self.containers.stores {
            wait_until("reads end", || Ok(self.reads_in_flight(store)? == 0.0))?;
        }
        wait_for_cache_writes(&self.node)
    }
}

/// Waits until `node` has no chunks left to write to its disk cache.
pub(in crate::rows) fn wait_for_cache_writes(node: &Glimpse) -> Result<()> {
    let behind = || node.admin.metric("cache_behind_chunks");
    wait_until("the pool is written", || Ok(behind()? == 0.0))
}

pub(in crate::rows) fn wait_until(what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(60);
    while !holds()? {
        ensure!(Instant::now() < end, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Creates an image whose location is `path` on the origin, and returns its ID.
fn create_remote_image(api: Api, origin: &HttpServer, path: &str) -> Result<String> {
    let id = api.create("object")?;
    let url = format!("http://127.0.0.1:{}/{path}", origin.api.port);
    let add = json!([{"op": "add", "path": "/locations/-", "value": {"url": url, "metadata": {}}}]);
    let kind = "application/openstack-images-v2.1-json-patch";
    let image = format!("/v2/images/{id}");
    api.exchange("PATCH", &image, kind, add.to_string().as_bytes())?;
    Ok(id)
}

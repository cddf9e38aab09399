//! A test cloud: a Keystone, an image service that uses it, and an edge behind a link that can be cut.

use std::{path::Path, process::Command};

use bytes::Bytes;
use glimpse_tests::{Client, Fault, FaultProxy, Keystone, Node, Script, Setup, eventually};
use serde_json::json;
use tokio::sync::OnceCell;

use crate::{edge_setup, fresh_data, path_from_env, status};

/// A Keystone user that has a single role in one project.
#[derive(Clone, Copy)]
pub struct User {
    pub name: &'static str,
    pub project: &'static str,
    role: &'static str,
}

const fn user(name: &'static str, project: &'static str, role: &'static str) -> User {
    User {
        name,
        project,
        role,
    }
}

pub const OWNER: User = user("owner", "owners", "member");
pub const COLLEAGUE: User = user("colleague", "owners", "member");
pub const READER: User = user("looker", "owners", "reader");
pub const OUTSIDER: User = user("stranger", "strangers", "member");

/// The public endpoint that both upstreams advertise, as if they were behind a load balancer. Nothing listens there.
const PUBLIC_ENDPOINT: &str = "http://127.0.0.1:1";

/// Returns the Keystone that all tests share, because it takes seconds to start. It stops when this process exits.
pub async fn shared_keystone() -> &'static Keystone {
    static SHARED: OnceCell<Keystone> = OnceCell::const_new();
    SHARED
        .get_or_init(async || {
            let keystone = Keystone::start().await;
            for user in [OWNER, COLLEAGUE, READER, OUTSIDER] {
                keystone
                    .create_user(user.name, user.project, &[user.role])
                    .await;
            }
            // Glance looks up the identity endpoint in the catalog.
            let url = keystone.url();
            (keystone.add_service_endpoint("identity", "internal", "RegionOne", &url)).await;
            keystone
        })
        .await
}

/// Returns a newly issued token for the user.
pub async fn token(user: User) -> String {
    shared_keystone().await.token(user.name, user.project).await
}

/// Returns the `host:port` of the Glance service that all tests share.
async fn glance_address() -> String {
    static SHARED: OnceCell<(Script, String)> = OnceCell::const_new();
    let start = async || {
        let configuration = include_str!("../../edge/reference.conf")
            .replace("{keystone}", &shared_keystone().await.url())
            + &format!("token_cache_time = -1\n[DEFAULT]\npublic_endpoint = {PUBLIC_ENDPOINT}\n");
        let mut serve = Command::new("python3");
        serve
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("differential/serve.py"))
            .arg(path_from_env("GLIMPSE_REFERENCE"))
            .arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("edge"))
            .arg(configuration);
        Script::start(&mut serve).await
    };
    SHARED.get_or_init(start).await.1.replace("http://", "")
}

/// The kind of upstream. Neither caches tokens, so any delay in a revocation is caused by the edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upstream {
    Reference,
    Glimpse,
}

pub struct Cloud {
    pub upstream: Upstream,
    pub edge: Node,
    pub line: FaultProxy,
    address: String,
    _node: Option<Node>,
}

impl Cloud {
    /// Runs a test once for each kind of upstream, each time with a new edge configured by `setup`.
    pub async fn for_each_upstream(setup: impl Fn(&Keystone) -> Setup, test: impl AsyncFn(Self)) {
        for upstream in [Upstream::Glimpse, Upstream::Reference] {
            println!("upstream: {upstream:?}");
            test(Self::start(upstream, setup(shared_keystone().await)).await).await;
        }
    }

    async fn start(upstream: Upstream, edge: Setup) -> Self {
        let (address, node) = match upstream {
            Upstream::Reference => (glance_address().await, None),
            Upstream::Glimpse => {
                let node = (shared_keystone().await.setup())
                    .set("auth.keystone.token_cache_time", "0s")
                    .set("api.public_endpoint", PUBLIC_ENDPOINT);
                let node = node.start().await;
                (node.address(), Some(node))
            }
        };
        let line = FaultProxy::start(address.clone(), Fault::Cut, 0, 0).await;
        Self {
            upstream,
            edge: edge_setup(edge, &line.url()).start().await,
            line,
            address,
            _node: node,
        }
    }

    /// Returns a client of the edge that uses the given token.
    pub fn with_token(&self, token: &str) -> Client {
        self.edge.client().with_header("x-auth-token", token)
    }

    /// Returns a client of the edge with a newly issued token.
    pub async fn login(&self, user: User) -> Client {
        self.with_token(&token(user).await)
    }

    /// Returns a client that talks directly to the upstream.
    pub fn upstream_client(&self, token: &str) -> Client {
        Client::new(&format!("http://{}", self.address)).with_header("x-auth-token", token)
    }

    /// Creates an image owned by [`OWNER`] directly at the upstream, and returns its ID and data.
    pub async fn upload_image(&self, visibility: &str) -> (String, Bytes) {
        let owner = self.upstream_client(&token(OWNER).await);
        let data = fresh_data();
        let id = owner.create_active(json!({}), data.clone()).await;
        let admin = self.upstream_client(&shared_keystone().await.admin_token().await);
        let changed = admin.replace(&id, "visibility", visibility.into()).await;
        changed.expect(200);
        (id, data)
    }

    /// Cuts the link and waits until the edge is offline.
    pub async fn cut_link(&self) {
        self.line.fail_after(Fault::Cut, 0);
        self.wait_for_offline_state(true).await;
    }

    /// Restores the link and waits until the edge is back online.
    pub async fn restore_link(&self) {
        self.line.end_outage();
        self.wait_for_offline_state(false).await;
    }

    async fn wait_for_offline_state(&self, offline: bool) {
        eventually("the edge knows how its link is", async || {
            let is_offline = !status(&self.edge).await["offline_seconds"].is_null();
            (is_offline == offline).then_some(())
        })
        .await;
    }
}

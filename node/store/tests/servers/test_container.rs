//! A bucket or container for one test, with helpers that inspect it independently of the drivers. They use the Swift
//! API, through which both servers also expose their buckets as containers.

use std::sync::Arc;

use glimpse_base::Secret;
use glimpse_store::{
    Store,
    remote::Settings,
    s3::{self, S3Store},
    swift::{self, SwiftStore, TenantStore},
};
use http::Method;
use reqwest::{Client, RequestBuilder, Response, Url};
use tokio::{process::Command, sync::RwLockReadGuard};

use crate::{
    HANG_TIMEOUT, MIB, SERVERS, env, http_server, run_command, settings, unique_name,
    with_node_layers,
};

/// A server, identified by the prefixes of its environment variables: one for its Swift API and one for its S3 API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Server(&'static str, &'static str);

pub(crate) const SWIFT: Server = Server("SWIFT", "SWIFT_S3");
pub(crate) const GATEWAY: Server = Server("RGW_SWIFT", "RGW_S3");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Driver {
    S3,
    Swift,
    /// Swift with dynamic large objects.
    SwiftDynamic,
    /// Multi-tenant Swift, with one container per object. All are in one account, since trusts are covered by the
    /// node's tests.
    SwiftTenants,
}

/// The bucket or container of one test. Tests adjust the fields and then open a store.
#[derive(Clone)]
pub(crate) struct TestContainer {
    pub(crate) name: String,
    pub(crate) driver: Driver,
    pub(crate) s3: s3::Config,
    pub(crate) swift: swift::Config,
    pub(crate) settings: Settings,
    pub(crate) account: Url,
    pub(crate) token: String,
    server: Server,
    client: Client,
    _running: Arc<RwLockReadGuard<'static, ()>>,
}

impl TestContainer {
    /// Chooses a new bucket or container on `server`. The first upload creates it.
    pub(crate) async fn new(server: Server, driver: Driver) -> Self {
        let running = Arc::new(SERVERS.read().await);
        let variable = |api, name| env(&format!("{api}_{name}"));
        let swift = swift::Config {
            auth_url: variable(server.0, "AUTH_URL"),
            auth_version: 1,
            user: variable(server.0, "USER"),
            key: Secret::new(variable(server.0, "KEY")),
            create_container: true,
            max_manifest_segments: if driver == Driver::SwiftDynamic {
                0
            } else {
                1000
            },
            multi_tenant: driver == Driver::SwiftTenants,
            use_trusts: false,
            max_leftovers: 100,
            ..swift::Config::default()
        };
        let s3 = s3::Config {
            endpoint: variable(server.1, "ENDPOINT"),
            access_key: Secret::new(variable(server.1, "ACCESS_KEY")),
            secret_key: Secret::new(variable(server.1, "SECRET_KEY")),
            create_bucket: true,
            ..s3::Config::default()
        };
        let client = http_server::client();
        let login = client
            .get(&swift.auth_url)
            .header("x-auth-user", &swift.user);
        let login = send(login.header("x-auth-key", swift.key.reveal())).await;
        let header = |name: &str| login.headers()[name].to_str().unwrap();
        let nameless = Self {
            name: String::new(),
            settings: settings(if driver == Driver::S3 { 5 * MIB } else { MIB }),
            account: header("x-storage-url").parse().unwrap(),
            token: header("x-auth-token").to_owned(),
            driver,
            s3,
            swift,
            server,
            client,
            _running: running,
        };
        nameless.with_new_name()
    }

    /// Returns a copy with a new bucket or container name.
    pub(crate) fn with_new_name(&self) -> Self {
        let mut container = self.clone();
        container.name = unique_name();
        container.s3.bucket.clone_from(&container.name);
        container.swift.container.clone_from(&container.name);
        container
    }

    /// Returns a copy whose stores connect to `origin` (`http(s)://host:port`) instead of the real server.
    pub(crate) fn with_origin(&self, origin: &str) -> Self {
        let mut container = self.clone();
        container.s3.endpoint = origin.to_owned();
        container.swift.auth_url = self.swift.auth_url.replace(&self.origin(), origin);
        container.swift.endpoint = format!("{origin}{}", self.account.path());
        container
    }

    /// Returns the origin of the real server.
    pub(crate) fn origin(&self) -> String {
        self.account.origin().ascii_serialization()
    }

    pub(crate) fn part_size(&self) -> usize {
        self.settings.part_size.try_into().unwrap()
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        let Self {
            s3,
            swift,
            settings,
            ..
        } = self.clone();
        match self.driver {
            Driver::S3 => with_node_layers(S3Store::open(s3, settings).unwrap(), &self.settings),
            Driver::Swift | Driver::SwiftDynamic => {
                with_node_layers(SwiftStore::open(swift, settings).unwrap(), &self.settings)
            }
            Driver::SwiftTenants => {
                with_node_layers(TenantStore::open(swift, settings).unwrap(), &self.settings)
            }
        }
    }

    /// Builds an authenticated request. `rest` is the part of the URL after the container name.
    pub(crate) fn request(&self, method: Method, rest: &str) -> RequestBuilder {
        self.account_request(method, &format!("/{}{rest}", self.name))
    }

    fn account_request(&self, method: Method, rest: &str) -> RequestBuilder {
        let request = self
            .client
            .request(method, format!("{}{rest}", self.account));
        request.header("x-auth-token", &self.token)
    }

    async fn list_names(&self, rest: &str) -> Vec<String> {
        let listing = send(self.account_request(Method::GET, rest))
            .await
            .text()
            .await;
        listing.unwrap().lines().map(str::to_owned).collect()
    }

    /// Lists this test's containers, including those with a seed suffix and the one in which Swift keeps a bucket's
    /// parts.
    async fn list_containers(&self) -> Vec<String> {
        self.list_names(&format!("?prefix={}", self.name)).await
    }

    /// Lists all objects, segments and multipart uploads, by their paths without the bucket or container name prefix.
    pub(crate) async fn list_all(&self) -> Vec<String> {
        let mut held = Vec::new();
        for container in self.list_containers().await {
            let mut names = self.list_names(&format!("/{container}")).await;
            if (self.server, self.driver) == (GATEWAY, Driver::S3) {
                names.extend(self.multipart_uploads().await);
            }
            let suffix = &container[self.name.len()..];
            held.extend(names.iter().map(|name| format!("{suffix}/{name}")));
        }
        held
    }

    async fn multipart_uploads(&self) -> Vec<String> {
        let keys = format!("{}:{}", env("RGW_S3_ACCESS_KEY"), env("RGW_S3_SECRET_KEY"));
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &keys])
            .args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
            .arg(format!("{}/{}?uploads=", self.origin(), self.name));
        let listing = run_command(&mut curl).await;
        let uploads = listing.split("<Upload>").skip(1);
        uploads.map(str::to_owned).collect()
    }

    pub(crate) fn assert_no_secret_in(&self, text: &str) {
        let keys = [&self.s3.access_key, &self.s3.secret_key, &self.swift.key].map(Secret::reveal);
        // Also check for the token prefix of both servers, and for signatures.
        for secret in keys.into_iter().chain(["AUTH_", "Signature="]) {
            assert!(!text.contains(secret), "{text}");
        }
    }

    /// Asserts that the bucket or container is empty, and removes it.
    pub(crate) async fn assert_empty_and_remove(self) {
        assert_eq!(self.list_all().await, [""; 0]);
        for container in self.list_containers().await {
            send(self.account_request(Method::DELETE, &format!("/{container}"))).await;
        }
    }
}

/// Sends a request and asserts that the response is successful.
pub(crate) async fn send(request: RequestBuilder) -> Response {
    let response = request.timeout(HANG_TIMEOUT).send().await;
    response.unwrap().error_for_status().unwrap()
}

//! A real Swift behind a real Keystone, in which each project has its account. The script is `tests/servers/swift.sh`.

use std::{path::Path, process::Command};

use crate::{Client, Keystone, PASSWORD, Script, ports::free_ports};

/// Both of them. They end when dropped, or with this process.
pub struct Swift {
    /// Its catalog has this Swift as the public `object-store` of `RegionOne`.
    pub keystone: Keystone,
    port: u16,
    _script: Script,
}

impl Swift {
    /// Starts one that asks this Keystone about each token, again after two seconds.
    pub async fn behind(keystone: Keystone) -> Self {
        // Swift looks there for whom to ask.
        keystone.offer("identity", &keystone.url()).await;
        let port = free_ports(5);
        // The temporary directory may be memory, which has no extended attributes.
        let program = std::env::current_exe().expect("a program");
        let folder = program.with_file_name(format!("swift-{port}"));
        let mut script =
            Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("servers/swift.sh"));
        script
            .arg("serve")
            .env("SERVERS_DIR", folder)
            .env("SWIFT_PORT", port.to_string())
            .env("SWIFT_KEYSTONE_URL", keystone.url())
            .env("SWIFT_KEYSTONE_USER", "glance")
            .env("SWIFT_KEYSTONE_PASSWORD", PASSWORD);
        let swift = Self {
            keystone,
            port,
            _script: Script::start(&mut script).await.0,
        };
        let any = swift.url("$(project_id)s");
        swift.keystone.offer("object-store", &any).await;
        swift
    }

    /// The URL of the account of the project with this id. Its members may do everything there.
    pub fn url(&self, project: &str) -> String {
        format!("http://127.0.0.1:{}/v1/KEY_{project}", self.port)
    }

    /// A client of that account.
    pub fn account(&self, project: &str, token: &str) -> Client {
        Client::new(&self.url(project)).with("x-auth-token", token)
    }
}

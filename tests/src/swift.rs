//! Runs a real Swift that authenticates against a real Keystone, using `tests/servers/swift.sh`. Each project has its
//! own account.

use std::{path::Path, process::Command};

use crate::{Client, Keystone, PASSWORD, Script, ports::free_ports};

/// A running Swift and its Keystone. Both stop when dropped or when the test process exits.
pub struct Swift {
    /// The Keystone whose catalog lists this Swift as the public `object-store` in `RegionOne`.
    pub keystone: Keystone,
    port: u16,
    _script: Script,
}

impl Swift {
    /// Starts a Swift that validates tokens with the given Keystone and caches each result for two seconds.
    pub async fn start_with_keystone(keystone: Keystone) -> Self {
        // Swift looks up the identity endpoint in the catalog.
        keystone.add_service("identity", &keystone.url()).await;
        let port = free_ports(5);
        // The temporary directory may be a tmpfs, which lacks the extended attributes that Swift needs.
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
        swift.keystone.add_service("object-store", &any).await;
        swift
    }

    /// Returns the account URL for the given project ID. The project's members have full access to the account.
    pub fn url(&self, project: &str) -> String {
        format!("http://127.0.0.1:{}/v1/KEY_{project}", self.port)
    }

    /// Returns a client for the project's account.
    pub fn account(&self, project: &str, token: &str) -> Client {
        Client::new(&self.url(project)).with_header("x-auth-token", token)
    }
}

//! Tests unmodified OpenStack clients against an edge. Each run logs in with a password and finds the edge in the
//! catalog.

use std::path::Path;

use bytes::Bytes;
use glimpse_tests::{Keystone, PASSWORD};
use serde_json::json;
use tokio::{process::Command, sync::Mutex};

use crate::{
    SIZE, assert_downloads,
    cloud::{Cloud, OWNER, shared_keystone, token},
    fresh_data, path_from_env, warm_cache,
};

/// A client's upload and download command lines, with `ID` and `FILE` as placeholders for the image ID and the file.
struct Program {
    upload: &'static str,
    download: &'static str,
}

const OPENSTACK: Program = Program {
    upload: "openstack image create --id ID --file FILE openstack",
    download: "openstack image save --file FILE ID",
};
const GLANCE: Program = Program {
    upload: "glance image-create --id ID --file FILE --disk-format raw --container-format bare",
    download: "glance image-download --file FILE ID",
};
const SDK: Program = Program {
    upload: "python SDK upload ID FILE",
    download: "python SDK download ID FILE",
};

/// Returns a region name that is unique to this edge.
fn unique_region(cloud: &Cloud) -> String {
    cloud.edge.address().replace([':', '.'], "-")
}

async fn register_in_catalog(cloud: &Cloud) {
    // Serialize the calls, because the first one creates the service in the catalog.
    static CATALOG: Mutex<()> = Mutex::const_new(());
    let _turn = CATALOG.lock().await;
    let url = format!("http://{}", cloud.edge.address());
    (shared_keystone()
        .await
        .add_image_endpoint("public", &unique_region(cloud), &url))
    .await;
}

async fn run(cloud: &Cloud, line: &str, id: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("edge/sdk.py");
    let args = line.split(' ').map(|word| match word {
        "ID" => id.as_ref(),
        "SDK" => script.as_os_str(),
        word => word.as_ref(),
    });
    let mut command = Command::new("/usr/bin/timeout");
    command
        .arg("300")
        .args(args)
        .current_dir(cloud.edge.folder())
        .env_clear()
        .env("PATH", path_from_env("GLIMPSE_CLIENTS"))
        .env("HOME", cloud.edge.folder())
        .env("OS_AUTH_URL", shared_keystone().await.url())
        .env("OS_REGION_NAME", unique_region(cloud))
        .envs([
            ("OS_USERNAME", OWNER.name),
            ("OS_PASSWORD", PASSWORD),
            ("OS_PROJECT_NAME", OWNER.project),
            ("OS_USER_DOMAIN_ID", "default"),
            ("OS_PROJECT_DOMAIN_ID", "default"),
        ]);
    let output = command.output().await.expect("the client starts");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}: {message}");
}

impl Program {
    /// Downloads the image with this client, checks the data, and returns the number of bytes that crossed the link.
    async fn check_download(&self, cloud: &Cloud, id: &str, data: &Bytes) -> usize {
        let file = cloud.edge.folder().join("FILE");
        let before = cloud.line.bytes_forwarded();
        std::fs::remove_file(&file).ok();
        run(cloud, self.download, id).await;
        assert!(std::fs::read(file).unwrap() == *data, "other bytes");
        usize::try_from(cloud.line.bytes_forwarded() - before).unwrap()
    }

    async fn check_client(&self, cloud: Cloud) {
        register_in_catalog(&cloud).await;
        let uploaded = uuid::Uuid::new_v4().to_string();
        let own = fresh_data();
        std::fs::write(cloud.edge.folder().join("FILE"), &own).unwrap();
        run(&cloud, self.upload, &uploaded).await;
        assert_downloads(&cloud.upstream_client(&token(OWNER).await), &uploaded, &own).await;

        let (id, data) = cloud.upload_image("private").await;
        let cold = self.check_download(&cloud, &id, &data).await;
        assert!((SIZE..SIZE + SIZE / 10).contains(&cold), "{cold} bytes");
        let warm = self.check_download(&cloud, &id, &data).await;
        assert!(warm < SIZE / 10, "{warm} bytes");

        // An image uploaded through the edge is cached there, even though it has never been downloaded from the edge.
        cloud.cut_link().await;
        self.check_download(&cloud, &uploaded, &own).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the clients and their cloud: cargo xtask test --stage edge"]
async fn openstack_cli_works_through_edge() {
    Cloud::for_each_upstream(Keystone::setup, async |cloud| {
        OPENSTACK.check_client(cloud).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the clients and their cloud: cargo xtask test --stage edge"]
async fn glance_cli_works_through_edge() {
    Cloud::for_each_upstream(Keystone::setup, async |cloud| {
        GLANCE.check_client(cloud).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the clients and their cloud: cargo xtask test --stage edge"]
async fn openstacksdk_works_through_edge() {
    Cloud::for_each_upstream(Keystone::setup, async |cloud| SDK.check_client(cloud).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the clients and their cloud: cargo xtask test --stage edge"]
async fn new_clients_read_cached_images_offline() {
    Cloud::for_each_upstream(Keystone::setup, async |cloud| {
        register_in_catalog(&cloud).await;
        let (id, data) = cloud.upload_image("private").await;
        warm_cache(&cloud.login(OWNER).await, &id, &data).await;
        cloud.cut_link().await;
        for program in [OPENSTACK, SDK, GLANCE] {
            program.check_download(&cloud, &id, &data).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn response_urls_point_at_edge() {
    Cloud::for_each_upstream(Keystone::setup, async |cloud| {
        let base = format!("http://{}", cloud.edge.address());
        let discovers = async || {
            for (path, status) in [("/", 300), ("/versions", 200)] {
                let reported = cloud.edge.client().get(path).await.expect(status).json();
                let versions = reported["versions"].as_array().unwrap();
                assert!(!versions.is_empty());
                for version in versions {
                    assert_eq!(version["links"][0]["href"], format!("{base}/v2/"));
                }
            }
        };
        discovers().await;
        let created = cloud.login(OWNER).await.create(json!({})).await.expect(201);
        let location = format!("{base}/v2/images/{}", created.field("id"));
        assert_eq!(created.header("location"), Some(location.as_str()));
        cloud.cut_link().await;
        discovers().await;
    })
    .await;
}

//! The stores under test and their settings for Glimpse and Glance. The settings say only how to reach each store and
//! contain no tuning.

use anyhow::Result;

use super::servers::Servers;
use crate::{api::Api, keystone::PASSWORD};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Store {
    Swift,
    Rbd,
    /// RBD with thin provisioning.
    Thin,
    /// S3, provided by Ceph's RADOS Gateway.
    S3,
    Http,
}

impl Store {
    /// Returns the store's name in the configuration of both services.
    pub(super) fn name(self) -> &'static str {
        if self == Self::Thin {
            "thin"
        } else {
            self.driver()
        }
    }

    pub(super) fn driver(self) -> &'static str {
        match self {
            Self::Swift => "swift",
            Self::Rbd | Self::Thin => "rbd",
            Self::S3 => "s3",
            Self::Http => "http",
        }
    }

    /// Returns the name of the store's pool, bucket or container. The benchmark deletes it with all its contents.
    pub(super) fn container_name(self) -> String {
        format!("glimpse-bench-{}", self.name())
    }

    /// Returns a copy of `api` that directs uploads to this store.
    pub(super) fn with_store_header(self, api: Api) -> Api {
        api.with_headers(format!("X-Image-Meta-Store: {}\r\n", self.name()))
    }

    /// Returns the store's configuration for Glimpse and for Glance.
    pub(super) fn settings(self, servers: &Servers) -> Result<(String, String)> {
        let name = self.name();
        let driver = self.driver();
        let place = self.container_name();
        let (ours, theirs) = match self {
            Self::Swift => {
                let login = servers.get("SWIFT_KEYSTONE_URL")?;
                (
                    format!(
                        "[stores.swift]\nauth_url = {login:?}\ncontainer = {place:?}
user = \"admin:admin\"\nkey = {PASSWORD:?}"
                    ),
                    format!(
                        "swift_store_auth_address = {login}\nswift_store_container = {place}
swift_store_user = admin:admin\nswift_store_key = {PASSWORD}"
                    ),
                )
            }
            Self::Rbd | Self::Thin => {
                let file = servers.get("RBD_STORE_CEPH_CONF")?;
                let user = servers.get("RBD_STORE_USER")?;
                let thin = self == Self::Thin;
                (
                    format!(
                        "thin_provisioning = {thin}\n[stores.rbd]\nceph_conf = {file:?}\nuser = {user:?}\npool = {place:?}"
                    ),
                    format!(
                        "rbd_thin_provisioning = {thin}\nrbd_store_ceph_conf = {file}\nrbd_store_user = {user}\nrbd_store_pool = {place}"
                    ),
                )
            }
            Self::S3 => {
                let url = servers.get("RGW_S3_ENDPOINT")?;
                let access = servers.get("RGW_S3_ACCESS_KEY")?;
                let secret = servers.get("RGW_S3_SECRET_KEY")?;
                (
                    format!("[stores.s3]\nendpoint = {url:?}\nbucket = {place:?}\naccess_key = {access:?}\nsecret_key = {secret:?}"),
                    format!(
                        "s3_store_host = {url}\ns3_store_bucket = {place}\ns3_store_access_key = {access}
s3_store_secret_key = {secret}\ns3_store_bucket_url_format = path\ns3_store_region_name = us-east-1"
                    ),
                )
            }
            Self::Http => (
                "[import.uri_filter]\nallowed_hosts = [\"127.0.0.1\"]\nallowed_ports = []"
                    .to_owned(),
                "[import_filtering_opts]\nallowed_hosts = [127.0.0.1]\nallowed_ports = []"
                    .to_owned(),
            ),
        };
        Ok((
            format!("[[stores]]\nname = {name:?}\ntype = {driver:?}\n{ours}\n"),
            format!("[{name}]\n{theirs}\n"),
        ))
    }
}

//! Location URLs of the `rbd` driver: `rbd://fsid/pool/image/snapshot`, which Nova and Cinder clone from, and the
//! legacy form `rbd://image`.

use glimpse_config::sections::rbd::Config;

use crate::{
    Result, StoreError,
    key::{percent_decode_name, percent_encode_name},
};

/// Name of the snapshot that holds an image's data.
pub(super) const SNAPSHOT: &str = "snap";

/// A parsed location in the configured pool. The caller must still check that it names the connected cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) image: String,
    /// The cluster ID and the snapshot name. `None` for the legacy form.
    fsid_and_snapshot: Option<(String, String)>,
}

impl Location {
    /// Returns the location that `key` is uploaded to. Uses the legacy form while the cluster ID is unknown.
    pub(super) fn from_key(fsid: Option<&str>, key: &str) -> Self {
        Self {
            image: key.to_owned(),
            fsid_and_snapshot: fsid.map(|fsid| (fsid.to_owned(), SNAPSHOT.to_owned())),
        }
    }

    pub(super) fn parse(config: &Config, url: &str) -> Result<Self> {
        let parts = url.strip_prefix("rbd://").unwrap_or_default().split('/');
        let parts: Option<Vec<_>> = parts.map(percent_decode_name).collect();
        match parts.as_deref() {
            Some([image]) => Ok(Self::from_key(None, image)),
            Some([fsid, pool, image, snapshot]) if *pool == config.pool => Ok(Self {
                image: image.clone(),
                fsid_and_snapshot: Some((fsid.clone(), snapshot.clone())),
            }),
            _ => Err(StoreError::BadLocation),
        }
    }

    pub(super) fn url(&self, config: &Config) -> String {
        let image = percent_encode_name(&self.image);
        let Some((fsid, snapshot)) = &self.fsid_and_snapshot else {
            return format!("rbd://{image}");
        };
        let fsid = percent_encode_name(fsid);
        let pool = percent_encode_name(&config.pool);
        format!(
            "rbd://{fsid}/{pool}/{image}/{}",
            percent_encode_name(snapshot)
        )
    }

    pub(super) fn is_in_cluster(&self, cluster: &str) -> bool {
        self.fsid_and_snapshot
            .as_ref()
            .is_none_or(|(fsid, _)| fsid == cluster)
    }

    pub(super) fn snapshot(&self) -> Option<&str> {
        Some(&self.fsid_and_snapshot.as_ref()?.1)
    }
}

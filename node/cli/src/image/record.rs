//! The command-line attributes of a new image.

use clap::Args;
use glimpse_client::Client;
use reqwest::Method;
use serde_json::{Map, Value};

use super::list::parse_pair;
use crate::output::CommandError;

/// The attributes of a new image.
#[derive(Debug, Args)]
pub(super) struct NewImageArgs {
    /// Image name
    #[arg(long)]
    name: Option<String>,
    /// Disk format, such as qcow2 or raw
    #[arg(long, value_name = "FORMAT")]
    pub(super) disk_format: Option<String>,
    /// Container format
    #[arg(long, value_name = "FORMAT", default_value = "bare")]
    container_format: String,
    /// Visibility: public, community, shared or private [default: the server's default]
    #[arg(long)]
    visibility: Option<String>,
    /// Set a property. Can be repeated
    #[arg(long = "property", value_name = "NAME=VALUE", value_parser = parse_pair)]
    properties: Vec<(String, String)>,
    /// Add a tag. Can be repeated
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Minimum disk size to boot the image, in GiB
    #[arg(long, value_name = "GIB")]
    min_disk: Option<u32>,
    /// Minimum memory to boot the image, in MiB
    #[arg(long, value_name = "MIB")]
    min_ram: Option<u32>,
    /// Protect the image from deletion
    #[arg(long)]
    protected: bool,
}

impl NewImageArgs {
    /// Creates the image. `name` and `format` are defaults for when the command line sets none.
    pub(super) async fn create(
        &self,
        client: &Client,
        name: Option<&str>,
        format: Option<&str>,
    ) -> Result<Value, CommandError> {
        let mut body = Map::new();
        let mut put = |name: &str, value: Value| drop(body.insert(name.to_owned(), value));
        for (name, value) in &self.properties {
            put(name, value.as_str().into());
        }
        put("container_format", self.container_format.as_str().into());
        for (name, value) in [
            ("name", self.name.as_deref().or(name)),
            ("disk_format", self.disk_format.as_deref().or(format)),
            ("visibility", self.visibility.as_deref()),
        ] {
            if let Some(value) = value {
                put(name, value.into());
            }
        }
        for (name, value) in [("min_disk", self.min_disk), ("min_ram", self.min_ram)] {
            if let Some(value) = value {
                put(name, value.into());
            }
        }
        if !self.tags.is_empty() {
            put("tags", self.tags.as_slice().into());
        }
        if self.protected {
            put("protected", true.into());
        }
        let body = Value::Object(body);
        let created = client.change(Method::POST, "/v2/images", Some(&body)).await;
        Ok(created?)
    }
}

//! The command-line attributes of a new image.

use clap::Args;
use glimpse_client::Client;
use serde_json::{Value, json};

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
        let mut body = json!({});
        for (name, value) in &self.properties {
            body[name] = json!(value);
        }
        for (name, value) in [
            ("container_format", json!(self.container_format)),
            ("name", json!(self.name.as_deref().or(name))),
            ("disk_format", json!(self.disk_format.as_deref().or(format))),
            ("visibility", json!(self.visibility)),
            ("min_disk", json!(self.min_disk)),
            ("min_ram", json!(self.min_ram)),
            ("tags", json!((!self.tags.is_empty()).then_some(&self.tags))),
            ("protected", json!(self.protected.then_some(true))),
        ] {
            if !value.is_null() {
                body[name] = value;
            }
        }
        Ok(client.create_image(&body).await?)
    }
}

//! `glimpse image copy` and `glimpse image move`.
//!
//! The server copies and verifies the data. A move removes the source only after that import has ended and the record
//! lists the new copy, so an interrupted move leaves the source in place.

use clap::Args;
use glimpse_client::{Client, escape};
use reqwest::Method;
use serde_json::{Value, json};

use super::{
    find::{find_image_to_change, image_api_path},
    import,
};
use crate::{json::text, output::CommandError};

#[derive(Debug, Args)]
pub(super) struct CopyArgs {
    /// Image name, ID or ID prefix
    image: String,
    /// Destination store
    #[arg(long, value_name = "STORE")]
    to: String,
}

impl CopyArgs {
    pub(super) async fn run(&self, client: &Client) -> Result<Value, CommandError> {
        let image = self.find_copyable_image(client).await?;
        self.copy_to_store_if_missing(client, &image).await
    }

    async fn find_copyable_image(&self, client: &Client) -> Result<Value, CommandError> {
        // A name is looked up in a list, which may omit the store of a location that an old Glance wrote.
        let listed = find_image_to_change(client, &self.image).await?;
        let image = client.get(&image_api_path(&listed)).await?;
        let status = text(&image["status"]);
        if status != "active" {
            return Err(format!(
                "the image is {status}; only an active image can be copied or moved"
            )
            .into());
        }
        if client.find("/v2/info/stores").await?.is_none() {
            return Err(
                "this server does not support multiple stores; Glance needs enabled_backends"
                    .into(),
            );
        }
        Ok(image)
    }

    /// Returns the image's record once the destination has a finished copy.
    async fn copy_to_store_if_missing(
        &self,
        client: &Client,
        image: &Value,
    ) -> Result<Value, CommandError> {
        let to = self.to.as_str();
        let before = image_store_names(image);
        let mut has_task_succeeded = false;
        if !before.contains(&to) {
            let body = json!({"method": {"name": "copy-image"}, "stores": [to]});
            if let Some(task) = import::start_import(client, image, &body).await? {
                import::wait_for_import(client, image, task).await?;
                has_task_succeeded = true;
            }
        }

        // The task may be invisible or someone else's. Until it ends, it can still take back a listed copy.
        let image = import::wait_for_record_without_import(client, image).await?;
        let after = image_store_names(&image);
        // If the server shows no stores at all, only the task can confirm the copy.
        let is_confirmed_by_task = has_task_succeeded && before.is_empty() && after.is_empty();
        if !after.contains(&to) && !is_confirmed_by_task {
            return Err(format!(
                "the import has ended, but the server shows no copy in store {to}"
            )
            .into());
        }
        Ok(image)
    }
}

#[derive(Debug, Args)]
pub(super) struct MoveArgs {
    #[command(flatten)]
    copy: CopyArgs,
    /// Store to remove the image from [default: the only other store that has it]
    #[arg(long, value_name = "STORE")]
    from: Option<String>,
    /// Rely on a copy that the destination already has. Glimpse checks that a whole copy remains; Glance does not
    #[arg(long)]
    use_existing: bool,
}

impl MoveArgs {
    pub(super) async fn run(&self, client: &Client) -> Result<Value, CommandError> {
        let to = self.copy.to.as_str();
        if self.from.as_deref() == Some(to) {
            return Err(CommandError::Usage(
                "--from and --to name the same store".to_owned(),
            ));
        }
        let image = self.copy.find_copyable_image(client).await?;
        if image_store_names(&image) == [to] {
            return Ok(image);
        }
        let from = self.source_store(&image)?;
        if image_store_names(&image).contains(&to) && !self.use_existing {
            return Err(CommandError::Failed(format!(
                "store {to} already has a copy, which this command cannot verify; pass --use-existing to rely on it"
            )));
        }
        let copied = self.copy.copy_to_store_if_missing(client, &image).await?;
        let path = format!("/v2/stores/{}/{}", escape(from), text(&image["id"]));
        // A store is listed once for each of its locations, and a request removes one location.
        for _ in image_store_names(&copied)
            .into_iter()
            .filter(|store| *store == from)
        {
            let removed = client.change(Method::DELETE, &path, None).await;
            removed.map_err(|cause| {
                format!("the image is in store {to}, but its removal from {from} failed: {cause}")
            })?;
        }
        let moved = client.get(&image_api_path(&image)).await?;
        if image_store_names(&moved).contains(&from) {
            return Err(
                format!("the image is in store {to}, but also still in store {from}").into(),
            );
        }
        Ok(moved)
    }

    fn source_store<'a>(&'a self, image: &'a Value) -> Result<&'a str, CommandError> {
        let mut others = image_store_names(image);
        others.retain(|store| *store != self.copy.to);
        others.dedup();
        match (self.from.as_deref(), others.as_slice()) {
            (_, []) => Err("the server does not show which other store has the image".into()),
            (Some(from), _) if others.contains(&from) => Ok(from),
            (Some(from), _) => Err(format!("the image is not in store {from}").into()),
            (None, &[only]) => Ok(only),
            (None, _) => Err(CommandError::Usage(format!(
                "the image is in the stores {}; choose one with --from",
                others.join(", ")
            ))),
        }
    }
}

pub(super) fn image_store_names(image: &Value) -> Vec<&str> {
    text(&image["stores"]).split_terminator(',').collect()
}

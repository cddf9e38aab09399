//! `glimpse restore`: restores a cluster or one image, or confirms that a restored cluster replaces the original.

use std::path::{Path, PathBuf};

use clap::Args;
use glimpse_base::ImageId;
use glimpse_cli::{
    client::runtime,
    output::{CommandResult, table},
    progress::WaitNotice,
};
use glimpse_config::Config;
use serde_json::{Value, json};

use super::{Action, RegistryOptions, load_and_run_registry_action};
use crate::{
    backup::image::SavedImage,
    cli::backup::describe_unfenced_stores,
    migration::{Result, ScratchDir, socket::Client},
};

#[derive(Debug, Args)]
pub(in crate::cli) struct RestoreArgs {
    /// A file written by `backup` or `cluster snapshot`
    #[arg(required_unless_present = "confirm")]
    file: Option<PathBuf>,
    /// Confirm that the restored cluster replaces the original; never in a drill. Without a file, the node must be
    /// running
    #[arg(long, conflicts_with_all = ["image", "data"])]
    confirm: bool,
    /// Restore only this deleted image, into the cluster of the running node
    #[arg(long, value_name = "ID", requires = "data")]
    image: Option<ImageId>,
    /// A copy of that image's data, which must match the hash in the backup
    #[arg(long, value_name = "FILE", requires = "image")]
    data: Option<PathBuf>,
    #[command(flatten)]
    options: RegistryOptions,
}

impl RestoreArgs {
    pub(in crate::cli) fn run(&self) -> CommandResult {
        let config = self.options.common.config.or_packaged_config();
        let result = match (&self.file, self.image.zip(self.data.as_ref())) {
            (Some(file), None) => {
                let action = Action::Restore {
                    file: file.clone(),
                    is_confirmed: self.confirm,
                };
                return load_and_run_registry_action(&action, &config, &self.options);
            }
            (Some(file), Some((id, data))) => {
                self.restore_image(&config.load_node()?, file, id, data)
            }
            (None, _) => self.confirm_restore(&config.load_node()?),
        };
        let (report, text) = result.map_err(|error| error.to_string())?;
        Ok(self.options.common.output().print(&report, 0, || text))
    }

    fn confirm_restore(&self, config: &Config) -> Result<(Value, String)> {
        let mut node = Client::connect(&config.node.data_dir, self.options.timeout)?;
        let _notice = WaitNotice::start("the node to fence the stores");
        let unfenced = node.confirm_restore()?;
        let text = match &unfenced {
            Some(stores) => {
                describe_unfenced_stores(stores)
                    + "confirmed: the restored state replaces the original\n"
            }
            None => "this cluster needs no confirmation\n".to_owned(),
        };
        let report = json!({"confirmed": true, "unfenced_stores": unfenced.unwrap_or_default()});
        Ok((report, text))
    }

    fn restore_image(
        &self,
        config: &Config,
        backup: &Path,
        id: ImageId,
        data: &Path,
    ) -> Result<(Value, String)> {
        let mut node = Client::connect(&config.node.data_dir, self.options.timeout)?;
        let _notice = WaitNotice::start("the data to be verified and stored");
        let scratch = ScratchDir::new(config)?;
        let saved = runtime()?.block_on(SavedImage::read_and_verify(backup, id, data, &scratch))?;
        let image = node.restore_image(saved, data)?;

        let report = json!({
            "id": id.to_string(),
            "name": image.attributes.name,
            "owner": image.attributes.owner,
            "visibility": image.attributes.visibility.as_str(),
            "status": image.status.as_str(),
        });
        let text = table(&report);
        Ok((report, text))
    }
}

//! `glimpse image`: an operator's client for any Image API. Uploads and downloads are verified, and interrupted
//! transfers are resumed.

mod data;
mod download;
pub mod find;
mod import;
pub(crate) mod list;
mod record;
mod resume;
mod source;
mod upload;
mod upload_state;

use clap::{Args, Subcommand};
use glimpse_registry::image::ImageId;
use reqwest::Method;

use crate::{
    client::ServerOptions,
    output::{CommandResult, run_each, show},
};

pub use find::{find, id};

/// The arguments of `glimpse image`.
#[derive(Debug, Args)]
pub struct ImageCommand {
    #[command(subcommand)]
    task: ImageAction,
    #[command(flatten)]
    server: ServerOptions,
}

#[derive(Debug, Subcommand)]
enum ImageAction {
    /// List images, the newest first
    List(list::ListFilter),
    /// Show an image
    Show {
        /// Its name or id
        image: String,
    },
    /// Make an image without data, to be filled by `upload` or `import`
    Create(record::NewImageArgs),
    /// Make an image of a file, or fill one that has no data, and verify what the server has of it
    Upload(upload::Upload),
    /// Fetch an image's data into a file, and verify it
    Download(download::Download),
    /// Have the server fetch or process an image's data, or copy it to more stores
    Import(import::Import),
    /// Delete images. Exit code 1 if any is left
    Delete {
        /// Their names or ids
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// List deleted images that `restore` can bring back, and until when; for admins
    Deleted,
    /// Bring deleted images back while their data is kept (workers.reaper.keep_deleted); for admins
    Restore {
        /// Their ids, as `deleted` lists them
        #[arg(required = true, value_name = "ID")]
        images: Vec<String>,
    },
}

/// Runs `glimpse image`.
pub fn run(command: &ImageCommand) -> CommandResult {
    let (server, output) = (&command.server, command.server.output());
    server.with_client(async |client| match &command.task {
        ImageAction::List(filter) => list::run(client, filter, output).await,
        ImageAction::Show { image } => Ok(show(&find(client, image).await?, output)),
        ImageAction::Create(record) => Ok(show(&record.create(client, None, None).await?, output)),
        ImageAction::Upload(upload) => Ok(show(&upload.run(client).await?, output)),
        ImageAction::Download(download) => download.run(client, output).await,
        ImageAction::Import(import) => import.run(client, output).await,
        ImageAction::Delete { images } => {
            let delete = async |image: &str| {
                let path = format!("/v2/images/{}", id(&find(client, image).await?));
                client.change(Method::DELETE, &path, None).await.map(drop)
            };
            run_each(images, "deleted", output, delete).await
        }
        ImageAction::Deleted => list::list_deleted(client, output).await,
        ImageAction::Restore { images } => {
            let restore = async |image: &str| {
                let id: ImageId = image.parse().map_err(|_| "not an id".to_owned())?;
                let path = format!("/v2/images/{id}/actions/restore");
                client.change(Method::POST, &path, None).await.map(drop)
            };
            run_each(images, "restored", output, restore).await
        }
    })
}

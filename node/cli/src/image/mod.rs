//! `glimpse image`: an operator's client for any Image API. Uploads and downloads are verified, and interrupted
//! transfers are resumed.

mod data;
mod download;
pub mod find;
mod import;
pub(crate) mod list;
mod mislabeled;
mod record;
mod resume;
mod source;
mod upload;
mod upload_state;
mod url;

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
    /// List images, newest first
    #[command(after_help = "Examples:\n  \
        glimpse image list --status active --sort name:asc\n  \
        glimpse image list --tag stable -o json")]
    List(list::ListFilter),
    /// Show an image
    #[command(after_help = "Example:\n  glimpse image show debian-13")]
    Show {
        /// Image name or ID
        image: String,
    },
    /// Create an image record without data. Add the data with `upload --image` or `import`
    #[command(after_help = "Example:\n  \
        glimpse image create --name debian-13 --disk-format qcow2")]
    Create(record::NewImageArgs),
    /// Upload a file to a new image, or to an existing image without data, and verify the hash
    #[command(after_help = "Examples:\n  \
        glimpse image upload debian-13.qcow2 --property os_distro=debian\n  \
        glimpse image upload disk.qcow2 --image debian-13")]
    Upload(upload::Upload),
    /// Download an image's data to a file and verify the hash
    #[command(after_help = "Example:\n  glimpse image download debian-13 debian-13.qcow2")]
    Download(download::Download),
    /// Print a temporary URL that downloads an image without a token
    #[command(after_help = "Example:\n  glimpse image url debian-13 --expires 1h")]
    Url(url::TempUrl),
    /// Import data into an image on the server, or copy an image to more stores
    #[command(after_help = "Examples:\n  \
        glimpse image import debian-13 --uri https://example.org/debian-13.qcow2 --wait\n  \
        glimpse image import debian-13 --method copy-image --stores ceph")]
    Import(import::Import),
    /// Delete images. Exit code 1 if any deletion fails
    #[command(after_help = "Example:\n  glimpse image delete debian-12")]
    Delete {
        /// Image names or IDs
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// List the deleted images that can still be restored, and until when (for admins)
    #[command(after_help = "Example:\n  glimpse image deleted")]
    Deleted,
    /// Restore deleted images whose data workers.reaper.keep_deleted still retains (for admins)
    #[command(after_help = "Example:\n  \
        glimpse image restore 71c675ab-d94f-49cd-a114-e12490b328d9")]
    Restore {
        /// Image IDs, as listed by `glimpse image deleted`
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
        ImageAction::Url(url) => url.run(client, server).await,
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
                let id: ImageId = image
                    .parse()
                    .map_err(|_| "not a valid image ID".to_owned())?;
                let path = format!("/v2/images/{id}/actions/restore");
                client.change(Method::POST, &path, None).await.map(drop)
            };
            run_each(images, "restored", output, restore).await
        }
    })
}

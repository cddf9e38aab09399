//! `glimpse image`: an operator's client for any Image API. Uploads and downloads are verified, and interrupted
//! transfers are resumed.

mod change;
mod data;
mod download;
pub mod find;
mod import;
mod last_use;
pub(crate) mod list;
pub(crate) mod members;
mod mislabeled;
mod projects;
mod record;
mod resume;
mod source;
mod stores;
mod upload;
mod upload_state;
mod url;

use clap::{Args, Subcommand};
pub use find::{find, id};
use glimpse_base::ImageId;
pub(crate) use import::request_import;
pub(crate) use mislabeled::download_first_bytes;
use reqwest::Method;

use crate::{
    client::ServerOptions,
    output::{CommandError, CommandResult, run_and_report_each, show},
};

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
        glimpse image list 'debian-*' --long --sort size\n  \
        glimpse image list --unused-for 90d\n  \
        glimpse image list --tag stable -o json")]
    List(list::ListFilter),
    /// Show an image
    #[command(after_help = "Example:\n  glimpse image show debian-13")]
    Show {
        /// Image name, ID or ID prefix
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
    /// Change an image's attributes, and add properties and tags
    #[command(after_help = "Example:\n  \
        glimpse image set debian-13 --min-disk 10 --property os_distro=debian --tag stable")]
    Set(change::SetArgs),
    /// Reset an image's attributes, and remove properties and tags
    #[command(after_help = "Example:\n  glimpse image unset debian-12 --protected --tag stable")]
    Unset(change::UnsetArgs),
    /// Make images public. `set --visibility` reverses it
    #[command(after_help = "Example:\n  glimpse image publish debian-13")]
    Publish(change::ImageNames),
    /// Leave images out of ordinary lists. They can still be used by ID
    #[command(after_help = "Example:\n  glimpse image hide debian-12")]
    Hide(change::ImageNames),
    /// Return hidden images to ordinary lists
    #[command(after_help = "Example:\n  glimpse image unhide debian-12")]
    Unhide(change::ImageNames),
    /// Block downloads of images for everyone but admins
    #[command(after_help = "Example:\n  glimpse image deactivate debian-12")]
    Deactivate(change::ImageNames),
    /// Allow downloads of deactivated images again
    #[command(after_help = "Example:\n  glimpse image reactivate debian-12")]
    Reactivate(change::ImageNames),
    /// Let other projects use an image. It appears in their lists once they accept it
    #[command(after_help = "Example:\n  \
        glimpse image share debian-13 research")]
    Share(members::ShareArgs),
    /// Stop sharing an image with projects
    #[command(after_help = "Example:\n  \
        glimpse image unshare debian-13 8a1f0c5e2b7d4e39a6c4d2f1b0e9c873")]
    Unshare(members::ShareArgs),
    /// List the projects that an image is shared with
    #[command(after_help = "Example:\n  glimpse image members debian-13")]
    Members {
        /// Image name, ID or ID prefix
        image: String,
    },
    /// Add an image that another project has shared to your project's lists
    #[command(after_help = "Example:\n  glimpse image accept debian-13")]
    Accept(members::MembershipArgs),
    /// Leave an image that another project has shared out of your project's lists
    #[command(after_help = "Example:\n  glimpse image reject debian-13")]
    Reject(members::MembershipArgs),
    /// Copy an image's data to another store, and wait until the copy is complete
    #[command(after_help = "Example:\n  glimpse image copy debian-13 --to ceph")]
    Copy(stores::CopyArgs),
    /// Copy an image's data to another store, and then remove it from the old one
    #[command(after_help = "Example:\n  glimpse image move debian-12 --from ceph --to archive")]
    Move(stores::MoveArgs),
    /// Delete images. Exit code 1 if any deletion fails
    #[command(after_help = "Example:\n  glimpse image delete debian-12")]
    Delete {
        /// Image names, IDs, or ID prefixes of at least 12 characters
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
    let server = &command.server;
    let output = server.output();
    server.with_client(async |client| match &command.task {
        ImageAction::List(filter) => list::list_images(client, filter, output).await,
        ImageAction::Show { image } => Ok(show(&find(client, image).await?, output)),

        ImageAction::Create(record) => Ok(show(&record.create(client, None, None).await?, output)),
        ImageAction::Upload(upload) => Ok(show(&upload.run(client).await?, output)),
        ImageAction::Download(download) => download.run(client, output).await,
        ImageAction::Url(url) => url.run(client, server).await,
        ImageAction::Import(import) => import.run(client, output).await,

        ImageAction::Set(args) => Ok(show(&args.run(client).await?, output)),
        ImageAction::Unset(args) => Ok(show(&args.run(client).await?, output)),
        ImageAction::Publish(args) => {
            args.set_attribute_on_each(client, "visibility", "public", "published", output)
                .await
        }
        ImageAction::Hide(args) => {
            args.set_attribute_on_each(client, "os_hidden", true, "hidden", output)
                .await
        }
        ImageAction::Unhide(args) => {
            args.set_attribute_on_each(client, "os_hidden", false, "unhidden", output)
                .await
        }
        ImageAction::Deactivate(args) => {
            args.request_action_on_each(client, "deactivate", "deactivated", output)
                .await
        }
        ImageAction::Reactivate(args) => {
            args.request_action_on_each(client, "reactivate", "reactivated", output)
                .await
        }

        ImageAction::Share(args) => args.share(client, output).await,
        ImageAction::Unshare(args) => args.unshare(client, output).await,
        ImageAction::Members { image } => members::list_image_members(client, image, output).await,
        ImageAction::Accept(args) => args.set_status(client, "accepted", output).await,
        ImageAction::Reject(args) => args.set_status(client, "rejected", output).await,

        ImageAction::Copy(args) => Ok(show(&args.run(client).await?, output)),
        ImageAction::Move(args) => Ok(show(&args.run(client).await?, output)),

        ImageAction::Delete { images } => {
            let delete = async |image: &str| {
                let image = find::find_image_to_delete(client, image, output).await?;
                client.delete_image(id(&image)).await?;
                Ok::<(), CommandError>(())
            };
            run_and_report_each(images, "deleted", output, delete).await
        }
        ImageAction::Deleted => list::list_deleted_images(client, output).await,
        ImageAction::Restore { images } => {
            let restore = async |image: &str| -> Result<(), CommandError> {
                let id: ImageId = image.parse().map_err(|_| "not a valid image ID")?;
                let path = format!("/v2/images/{id}/actions/restore");
let response = client.call(Method::POST, &path, |request| request).await?;
let hint = if response.status == reqwest::StatusCode::NOT_FOUND {
    " (if it is no longer retained, use `glimpse restore FILE --image ID --data FILE`)"
} else {
    ""
};
response.json().map_err(|cause| cause + hint)?;
                Ok(())
            };
            run_and_report_each(images, "restored", output, restore).await
        }
    })
}

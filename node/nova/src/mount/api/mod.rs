//! The images of any Image API, as the directories `by-id` and `by-name`. Names come from a catalog in memory, so only
//! opens and reads wait for the server.

mod catalog;
mod image;

use std::{
    io,
    path::Path,
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use fuser::FileType;
use glimpse_client::{Client, ListVersion};
use parking_lot::RwLock;
use rustix::{io::Errno, process};

use self::{
    catalog::{Catalog, ImageVersion},
    image::RemoteImage,
};
use crate::mount::{
    point::{MountOptions, MountPoint},
    session::{Mount, Session},
    source::{Attributes, Listing, Source},
};

const BY_ID: &str = "by-id";
const BY_NAME: &str = "by-name";

/// Mounts the active images that `client` can list, and lists them again every `refresh_interval`.
pub async fn mount_api(
    client: Client,
    directory: &Path,
    refresh_interval: Duration,
    allow_other: bool,
) -> io::Result<Mount> {
    let client = Arc::new(client);
    let fetched = Catalog::fetch(&client).await;
    let (catalog, version) =
        fetched.map_err(|cause| io::Error::other(format!("cannot list the images: {cause}")))?;
    let catalog = Arc::new(RwLock::new(catalog));
    glimpse_base::concurrency::spawn(refresh_catalog(
        Arc::clone(&client),
        Arc::downgrade(&catalog),
        version,
        refresh_interval,
    ));
    let view = ApiView {
        client,
        catalog,
        mounted_at: SystemTime::now(),
    };
    let options = MountOptions {
        allow_other,
        read_only: true,
        label: None,
    };
    let (point, connection) = MountPoint::mount(directory, options)?;
    Ok(Session::new(view, connection)?.serve(point, None))
}

/// Replaces the catalog whenever the lists have changed since `version`, as long as the file system has it.
async fn refresh_catalog(
    client: Arc<Client>,
    catalog: Weak<RwLock<Catalog>>,
    mut version: ListVersion,
    interval: Duration,
) {
    let mut was_failing = false;
    loop {
        tokio::time::sleep(interval).await;
        let fetched = match version.is_current(&client).await {
            Ok(true) => Ok(None),
            Ok(false) => Catalog::fetch(&client).await.map(Some),
            Err(cause) => Err(io::Error::other(cause)),
        };
        let Some(catalog) = catalog.upgrade() else {
            return;
        };
        let is_new_failure = !std::mem::replace(&mut was_failing, fetched.is_err());
        match fetched {
            Ok(Some((fetched, its_version))) => {
                *catalog.write() = fetched;
                version = its_version;
            }
            Err(cause) if is_new_failure => {
                tracing::warn!(%cause, "cannot list the images; keeping the last list")
            }
            Ok(None) | Err(_) => {}
        }
    }
}

struct ApiView {
    client: Arc<Client>,
    catalog: Arc<RwLock<Catalog>>,
    mounted_at: SystemTime,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Node {
    Root,
    ById,
    ByName,
    /// An image. Both directories lead to the same node, so they share the page cache.
    Image(Arc<ImageVersion>),
}

impl Source for ApiView {
    type Node = Node;
    type Image = RemoteImage;

    const ROOT: Node = Node::Root;

    fn lookup(&self, parent: &Node, name: &str) -> io::Result<(Node, Attributes)> {
        let catalog = self.catalog.read();
        let found = match (parent, name) {
            (Node::Root, BY_ID) => Some(Node::ById),
            (Node::Root, BY_NAME) => Some(Node::ByName),
            (Node::ById, _) => catalog.by_id.get(name).cloned().map(Node::Image),
            (Node::ByName, _) => catalog.by_name.get(name).cloned().map(Node::Image),
            _ => None,
        };
        let node = found.ok_or(Errno::NOENT)?;
        let attributes = self.attributes(&node);
        Ok((node, attributes))
    }

    fn attributes(&self, node: &Node) -> Attributes {
        let (kind, size, modified) = match node {
            Node::Image(image) => (FileType::RegularFile, image.size, image.created),
            Node::Root | Node::ById | Node::ByName => (FileType::Directory, 0, self.mounted_at),
        };
        Attributes {
            kind,
            size,
            blocks: size.div_ceil(512),
            modified,
            uid: process::getuid().as_raw(),
            gid: process::getgid().as_raw(),
        }
    }

    fn list(&self, directory: &Node) -> io::Result<Listing> {
        let catalog = self.catalog.read();
        let images = match directory {
            Node::Root => {
                return Ok([BY_ID, BY_NAME]
                    .map(|name| (name.to_owned(), FileType::Directory))
                    .into());
            }
            Node::ById => &catalog.by_id,
            Node::ByName => &catalog.by_name,
            Node::Image(_) => return Err(Errno::NOTDIR.into()),
        };
        Ok(images
            .keys()
            .map(|name| (name.clone(), FileType::RegularFile))
            .collect())
    }

    fn open(&self, node: &Node) -> io::Result<Arc<RemoteImage>> {
        let Node::Image(version) = node else {
            return Err(Errno::ISDIR.into());
        };
        Ok(Arc::new(RemoteImage::new(
            Arc::clone(&self.client),
            Arc::clone(version),
        )))
    }
}

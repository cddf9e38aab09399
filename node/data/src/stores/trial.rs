//! Tries to read images as a node would, but without a node and without changing a store. `glimpse check` uses this to
//! name the images that a node could not serve.

use std::{collections::BTreeMap, path::Path, time::Duration};

use futures_util::{TryStreamExt as _, future::join_all};
use glimpse_base::data_dir::read_store_roots;
use glimpse_config::{Config, StoreConfig};
use glimpse_http::outbound::redact_url;
use glimpse_model::image::{Image, Location};
use glimpse_store::{
    StoreError,
    file::{self, FileStore, Owner},
};
use tokio::{fs, time::timeout};

use super::{
    combine_directories, directory_config, health, http,
    hung::find_hung_directories,
    location_repair::has_no_driver,
    named::{NamedStore, Stores},
    resolve::is_unnamed,
    server,
};

/// The time limit for probing a store, and for trying one location.
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// Stands for the cluster ID, which matters only to writes.
const OWNER: &str = "check";

/// What keeps a node from serving an image as its record describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// No location can be read.
    Unreadable,
    /// The record has no location.
    NoLocation,
    /// The data is longer than the record says.
    WrongSize,
    /// The data is in a store or on a disk that only other hosts can reach.
    Elsewhere,
    /// One location cannot be read, but another can.
    DeadLocation,
}

impl Obstacle {
    /// Describes the images that have this obstacle.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Unreadable => "cannot be served",
            Self::NoLocation => "has no location, so a download returns no data",
            Self::WrongSize => "has more data than its size says",
            Self::Elsewhere => "can be served only by a node that has its store",
            Self::DeadLocation => "is served, but has a location that cannot be read",
        }
    }
}

/// The configured stores, opened for reading.
pub struct Trial {
    stores: Stores,
    /// Whether a file that this host lacks may be on the disk of a peer.
    has_peers: bool,
}

impl Trial {
    /// Opens the stores and probes their servers. Creates and marks no directory. Blocks on the directories.
    pub async fn open(config: &Config) -> anyhow::Result<Self> {
        let hung = find_hung_directories(config);
        let known = read_store_roots(&config.node.data_dir).unwrap_or_default();
        let mut opened = Vec::new();
        for store in &config.stores {
            let driver = match store.kind.as_str() {
                "file" => {
                    let roots = known.get(&store.name).cloned().unwrap_or_default();
                    let mut directories = Vec::new();
                    for (path, weight) in store.weighted_directories() {
                        let settings = directory_config(store, path, &roots, &hung);
                        let is_hung = hung.iter().any(|directory| directory == path);
                        directories.push((weight, open_directory(store, settings, is_hung)?));
                    }
                    combine_directories(directories)?
                }
                "http" => http::open(config, store),
                _ => server::open(store, OWNER)?,
            };
            opened.push(NamedStore {
                weight: store.weight,
                for_glance_locations: http::open_for_glance_locations(config, store),
                ..NamedStore::new(&store.name, driver, 1)
            });
        }

        // A store tells its own URLs from others only once it has reached its server.
        let on_servers = opened
            .iter()
            .filter(|named| named.store.capabilities().one_server);
        join_all(on_servers.map(|named| health::probe_once(named, TIME_LIMIT))).await;

        let by_name: BTreeMap<String, NamedStore> = opened
            .into_iter()
            .map(|named| (named.name.clone(), named))
            .collect();
        let default = config.stores.iter().find(|store| store.default);
        Ok(Self {
            stores: Stores {
                by_name,
                default: default.map(|store| store.name.clone()).unwrap_or_default(),
            },
            has_peers: !config.cluster.listen.is_empty(),
        })
    }

    /// Returns the name of each store whose server has failed its probe, with the cause.
    pub fn failing_stores(&self) -> Vec<(&str, StoreError)> {
        let stores = self.stores.by_name.values();
        stores
            .filter_map(|named| Some((named.name.as_str(), named.health.check().err()?)))
            .collect()
    }

    /// Reads the size and the first byte at each of the image's locations. Returns what is wrong, if anything, with the
    /// cause for each location. The causes contain no credentials.
    pub async fn try_image(&self, image: &Image) -> Option<(Obstacle, Vec<String>)> {
        if image.locations.is_empty() {
            return Some((Obstacle::NoLocation, Vec::new()));
        }

        // Glance records 0 if it does not know the size.
        let size = image.size.filter(|size| *size > 0);
        let mut is_served = false;
        let mut too_long = Vec::new();
        let mut failures = Vec::new();
        let mut elsewhere = Vec::new();
        for location in &image.locations {
            let place = redact_url(&location.url);
            let Some(named) = self.stores.for_location(image.id, location) else {
                let is_url = location.url.contains("://");
                if !is_url || is_unnamed(&location.store) || has_no_driver(&location.url) {
                    failures.push(format!("{place}: no configured store can read it"));
                } else {
                    let name = &location.store;
                    elsewhere.push(format!("{place}: store {name:?} is not configured"));
                }
                continue;
            };

            let found = timeout(TIME_LIMIT, read_size(&named, location)).await;
            let found = found.unwrap_or_else(|_| Err(StoreError::silent(TIME_LIMIT)));
            match (found, size) {
                (Ok(found), Some(size)) if found != size => {
                    let list = if found > size {
                        &mut too_long
                    } else {
                        &mut failures
                    };
                    list.push(format!("{place}: {found} bytes instead of {size}"));
                }
                (Ok(_), _) => is_served = true,
                (Err(StoreError::NotFound | StoreError::BadLocation), _)
                    if self.has_peers && named.store.kind() == "file" =>
                {
                    if location.holder().is_none() {
                        elsewhere.push(format!("{place}: this host has no such file"));
                    } else {
                        is_served = true;
                    }
                }
                (Err(StoreError::BadLocation), _)
                    if named.store.kind() == "http" && named.recognizes(&location.url) =>
                {
                    failures.push(format!(
                        "{place}: import.uri_filter rejects it; {}",
                        http::FILTER_REMEDY
                    ));
                }
                (Err(error), _) => failures.push(format!("{place}: {error}")),
            }
        }

        let obstacle = if is_served {
            // A copy at another site is no fault.
            elsewhere.clear();
            Obstacle::DeadLocation
        } else if !too_long.is_empty() {
            Obstacle::WrongSize
        } else if failures.is_empty() {
            Obstacle::Elsewhere
        } else {
            Obstacle::Unreadable
        };
        let causes = [too_long, failures, elsewhere].concat();
        (!causes.is_empty()).then_some((obstacle, causes))
    }
}

fn open_directory(
    store: &StoreConfig,
    mut settings: file::Config,
    is_hung: bool,
) -> Result<FileStore, StoreError> {
    if is_hung {
        return FileStore::open_hung(settings);
    }
    // Without an owner the driver needs no marker, but it would create a missing directory.
    if !settings.path.is_dir() {
        settings.owner = Some(Owner {
            cluster: OWNER.to_owned(),
            store: store.name.clone(),
        });
    }
    FileStore::open(settings)
}

/// Returns the size of the object at a location, provided that its first byte can be read.
async fn read_size(named: &NamedStore, location: &Location) -> Result<u64, StoreError> {
    named.health.check()?;
    let (store, url) = (named.driver_for(location), &location.url);
    let size = match store.stat(url).await {
        Ok(stat) => stat.size,
        Err(StoreError::BadLocation) => {
            let path = store.file_path(url).await.ok_or(StoreError::BadLocation)?;
            return size_behind_link(&path).await.ok_or(StoreError::BadLocation);
        }
        Err(error) => return Err(error),
    };
    if size > 0 {
        store.get(url, 0..1).await?.try_next().await?;
    }
    Ok(size)
}

/// Returns the size of the file that a symbolic link leads to, if its directory is not marked yet. The driver follows
/// such a link once a node has marked the directory.
async fn size_behind_link(path: &Path) -> Option<u64> {
    let marker = path.with_file_name(file::MARKER);
    if fs::try_exists(marker).await.ok()? {
        return None;
    }
    // Look before opening, because opening a FIFO would block.
    let target = fs::metadata(path)
        .await
        .ok()
        .filter(|metadata| metadata.is_file())?;
    fs::File::open(path).await.ok().map(|_| target.len())
}

#[cfg(test)]
mod tests {
    use glimpse_tests::{Origin, random_bytes};

    use super::*;
    use crate::testing::Fixture;

    #[tokio::test]
    async fn location_on_an_internal_host_is_reported_until_the_host_is_listed() {
        let origin = Origin::start().await;
        origin.put("image", random_bytes(100, 1));
        let url = origin.url("image");
        let fixture = Fixture::open();
        let id = fixture.image().await;
        fixture.locate(id, &[("web", url.as_str())]).await;
        let image = fixture.record(id);

        let data_dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = data_dir.path().to_owned();
        config.import.uri_filter.allowed_ports.clear();
        config.stores = vec![StoreConfig {
            name: "web".to_owned(),
            kind: "http".to_owned(),
            ..StoreConfig::default()
        }];
        let trial = Trial::open(&config).await.unwrap();
        let (obstacle, causes) = trial.try_image(&image).await.unwrap();
        assert_eq!(obstacle, Obstacle::Unreadable);
        assert!(
            causes[0].contains("import.uri_filter.internal_hosts"),
            "{causes:?}"
        );

        config.import.uri_filter.internal_hosts = vec!["127.0.0.1".to_owned()];
        let trial = Trial::open(&config).await.unwrap();
        assert_eq!(trial.try_image(&image).await, None);
    }
}

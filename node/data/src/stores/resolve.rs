//! Finds the store that reads, audits and deletes a recorded location.
//!
//! Glance's locations outlive the configuration that they were written under. A location may name no store or the wrong
//! one, and its URL may have an earlier address of the store's server. Glance still serves it, so a node must too,
//! without changing the record. Locations that clients supply never come here: they must pass `Store::locate`.

use std::{borrow::Cow, sync::Arc};

use async_trait::async_trait;
use glimpse_base::ImageId;
use glimpse_model::image::{Image, Location};
use glimpse_store::{
    Result, StoreError,
    layers::{self, Call, Layer, Operation},
};

use super::{
    location_repair::store_at,
    named::{NamedStore, Stores},
};

/// Returns true if a location names no store. Some releases of Glance recorded that as JSON's `null`.
pub fn is_unnamed(store: &str) -> bool {
    matches!(store, "" | "null")
}

impl Stores {
    /// Returns the store to use for a location in the record of `image`, or `None` if this node has none. Does no I/O.
    pub fn for_location(&self, image: ImageId, location: &Location) -> Option<Cow<'_, NamedStore>> {
        let url = &location.url;
        let by_name = self.get(&location.store);
        // A copy on a node's disk has that node's path, which this node need not know.
        if let Some(named) = by_name
            && (location.holder().is_some() || named.recognizes(url))
        {
            return Some(Cow::Borrowed(named));
        }
        if let Some(named) = store_at(self, url) {
            return Some(Cow::Borrowed(named));
        }

        if let Some(named) = by_name {
            let searching = named.search_for_image(image, url);
            return Some(searching.map_or(Cow::Borrowed(named), Cow::Owned));
        }
        // Any other name is that of a store that was removed, or that only another site has.
        if !is_unnamed(&location.store) {
            return None;
        }
        // Such a location is from a time with only one store, which has most likely become the default.
        let default = self.get(&self.default);
        let mut stores = default.into_iter().chain(self.by_name.values());
        stores
            .find_map(|named| named.search_for_image(image, url))
            .map(Cow::Owned)
    }

    /// Returns true if one of the image's locations names `store` or leads to it. The object under the image's ID there
    /// may then be the image's only copy, and must not be replaced or removed.
    pub fn has_location_in(&self, image: &Image, store: &str) -> bool {
        image.is_in(store)
            || image.locations.iter().any(|location| {
                self.for_location(image.id, location)
                    .is_some_and(|named| named.name == store)
            })
    }
}

impl NamedStore {
    /// Returns true if the driver accepts `url` as it is.
    pub(super) fn recognizes(&self, url: &str) -> bool {
        self.store.object_name(url).is_some()
            || self.store.locate(url).is_some()
            || self.would_write(url)
    }

    /// Returns true if an upload to this store could get exactly this URL.
    pub(super) fn would_write(&self, url: &str) -> bool {
        let key = url.rsplit('/').next().unwrap_or_default();
        let urls = self.store.urls(key);
        urls.is_ok_and(|urls| urls.iter().any(|own| own == url))
    }

    /// Returns this store with a driver that looks for the object at `url` on the configured server, whichever server
    /// the URL names. The bucket, container or pool must be the configured one.
    ///
    /// The object must be named after the image. A user of Glance may have chosen the URL, and must not reach another
    /// image's object with the node's credentials.
    pub(super) fn search_for_image(&self, image: ImageId, url: &str) -> Option<Self> {
        if !self.store.capabilities().one_server || !url.starts_with(self.store.kind()) {
            return None;
        }

        let key = image.to_string();
        let own_url = if self.store.object_name(url).is_some_and(|name| name == key) {
            url.to_owned()
        } else {
            let own_url = self.store.urls(&key).ok()?.pop()?;
            let (parent, _) = own_url.rsplit_once(&format!("/{key}"))?;
            let path = own_url.get(parent.rfind('/')?..)?;
            if !url.ends_with(path) {
                return None;
            }
            own_url
        };

        let layer = Arc::new(AssumedLocation {
            recorded_url: url.to_owned(),
            own_url,
        });
        Some(Self {
            store: layers::around(Arc::clone(&self.store), layer),
            ..self.clone()
        })
    }
}

/// Assumes that a store has an object, although the object's URL does not name the store's server.
struct AssumedLocation {
    recorded_url: String,
    /// The URL that the object has if it is in this store.
    own_url: String,
}

#[async_trait]
impl Layer for AssumedLocation {
    fn inner_url<'a>(&'a self, url: &'a str) -> &'a str {
        if url == self.recorded_url {
            &self.own_url
        } else {
            url
        }
    }

    /// Reports a missing object as a location of another store, because it may well exist on the server that its URL
    /// names.
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        let finds_object = matches!(
            operation,
            Operation::Stat | Operation::Get | Operation::Delete
        );
        match call.await {
            Err(StoreError::NotFound) if finds_object => Err(StoreError::BadLocation),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_base::Secret;
    use glimpse_store::{
        Store,
        file::{self, FileStore},
        rbd::{self, RbdStore},
        remote::Settings,
        s3::{self, S3Store},
        swift::{self, SwiftStore},
    };

    use super::*;

    const ID: &str = "aaaaaaaa-0000-4000-8000-000000000001";

    /// Opens a store of each type. None of them contacts its server.
    fn stores(directory: &std::path::Path) -> Stores {
        let bucket = |bucket: &str| {
            let config = s3::Config {
                endpoint: "http://127.0.0.1:1".to_owned(),
                bucket: bucket.to_owned(),
                access_key: Secret::new("key"),
                secret_key: Secret::new("secret"),
                ..s3::Config::default()
            };
            S3Store::open(config, Settings::default()).unwrap()
        };
        let account = swift::Config {
            auth_url: "http://127.0.0.1:1/v3".to_owned(),
            user: "service:glance".to_owned(),
            key: Secret::new("secret"),
            ..swift::Config::default()
        };
        let swift = SwiftStore::open(account, Settings::default()).unwrap();
        let ceph = RbdStore::open(rbd::Config::default(), Settings::default());
        let files = FileStore::open(file::Config::new(directory)).unwrap();

        let drivers: [(&str, Arc<dyn Store>); 5] = [
            ("s3", Arc::new(bucket("new"))),
            ("s3-old", Arc::new(bucket("old"))),
            ("swift", Arc::new(swift)),
            ("ceph", Arc::new(ceph)),
            ("files", Arc::new(files)),
        ];
        let named =
            drivers.map(|(name, driver)| (name.to_owned(), NamedStore::new(name, driver, 1)));
        Stores {
            by_name: named.into(),
            default: "files".to_owned(),
        }
    }

    #[test]
    fn old_locations_lead_only_to_the_images_own_object() {
        let directory = tempfile::tempdir().unwrap();
        let stores = stores(directory.path());
        #[rustfmt::skip]
        let cases = [
            ("s3",    "s3://old:a/b+c@127.0.0.1:1/new/ID",                  Some("s3")),
            ("s3",    "s3+https://key:secret@localhost/new/ID",             Some("s3")),
            ("",      "s3://key:secret@localhost/old/ID",                   Some("s3-old")),
            ("s3",    "s3://127.0.0.1:1/old/ID",                            Some("s3-old")),
            ("swift", "swift+http://service%3Aglance:k@localhost/glance/ID", Some("swift")),
            ("swift", "swift+config://renamed/glance/ID",                   Some("swift")),
            ("swift", "swift+config://ref1/earlier/ID",                     None),
            ("null",  "swift+config://renamed/glance/ID",                   Some("swift")),
            ("",      "swift+config://ref1/glance_aa/ID",                   Some("swift")),
            ("",      "rbd://ID",                                           Some("ceph")),
            ("",      "rbd://fsid/images/ID/snap",                          Some("ceph")),
            ("stale", "filesystem://DIR//ID",                               Some("files")),
            ("s3",    "s3://key:secret@localhost/new/other",                None),
            ("s3",    "s3://key:secret@localhost/private/ID",               None),
            ("swift", "swift+http://service%3Aglance:k@localhost/glance/other", None),
            ("",      "rbd://other",                                        None),
            ("east",  "rbd://fsid/images/ID/snap",                          None),
            ("east",  "s3://localhost/new/ID",                              None),
        ];
        for (store, url, expected) in cases {
            let url = url.replace("ID", ID);
            let location = Location {
                url: url.replace("DIR", directory.path().to_str().unwrap()),
                store: store.to_owned(),
                metadata: [].into(),
            };
            let found = stores.for_location(ID.parse().unwrap(), &location);
            let object = found.and_then(|named| {
                Some((named.name.clone(), named.store.object_name(&location.url)?))
            });
            let expected = expected.map(|name| (name.to_owned(), ID.to_owned()));
            assert_eq!(object, expected, "{store} {url}");
        }
    }
}

//! Keeps the authorizations of the images in Nova's cache fresh. Nova downloads an image at most once, but reads its
//! record for every boot, and an offline edge serves a record only within `edge.offline_grace` of an authorization.

use std::{collections::BTreeSet, fs, io, sync::Arc};

use glimpse_base::ImageId;
use glimpse_edge::{account::AccountError, caller::Caller};
use tokio::sync::watch;

use super::{Nova, blocking, entry_index::EntryIndex, listing::Listing, scan::Disks};

/// Authorizes the edge's login for the cached images after each successful listing.
pub(super) async fn renew_authorizations_loop(
    nova: Arc<Nova>,
    mut listings: watch::Receiver<Listing>,
) {
    let authorizations = &nova.plane.authorizations;
    let mut authorized = BTreeSet::new();
    while listings.changed().await.is_ok() {
        let listing = listings.borrow_and_update().clone();
        if listing.failure.is_some() {
            continue;
        }

        let index = listing.entries;
        let shared = Arc::clone(&nova);
        let Ok(cached) = blocking(move || images_cached_for_offline_use(&shared, &index)).await
        else {
            continue;
        };

        // An image that has left the cache is checked once more, because it may have been deleted.
        for id in &cached | &authorized {
            let max_age = 2 * nova.config.poll_interval;
            if authorizations
                .table
                .lock()
                .is_image_recently_confirmed(id, max_age)
            {
                authorized.remove(&id);
                continue;
            }

            let authorizer = &nova.authorizer;
            let renew = |caller: Arc<Caller>| async move {
                authorizer.authorize_upstream(&caller, id).await
            };
            match nova.with_login(renew).await.map(drop) {
                Ok(()) if cached.contains(&id) => {
                    authorized.insert(id);
                }
                Ok(()) => {
                    authorized.remove(&id);
                }
                Err(AccountError::Edge(cause)) => {
                    // The denial must also end the authorizations of the login's earlier tokens.
                    if cause.is_permanent() && authorized.remove(&id) {
                        authorizations.invalidate_image(id);
                    }
                }
                Err(AccountError::Login) => break,
            }
        }
    }
}

/// Returns the known images whose entries would stay in Nova's cache during an outage. Blocks on disk I/O.
fn images_cached_for_offline_use(nova: &Nova, index: &EntryIndex) -> io::Result<BTreeSet<ImageId>> {
    let disks = Disks::scan(nova);
    let mut entries = BTreeSet::new();
    for found in fs::read_dir(&nova.base.path)? {
        let found = found?;
        let entry = found.file_name().into_string().unwrap_or_default();
        if found.file_type().is_ok_and(|kind| !kind.is_symlink())
            || disks.may_use_backing_file(&entry)
        {
            entries.insert(entry);
        }
    }
    Ok(index.find_images(nova, &entries))
}

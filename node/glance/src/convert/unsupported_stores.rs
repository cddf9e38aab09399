//! Reports Glance's Cinder and VMware stores. Leaving one out is a loss only if an image has no copy elsewhere.

use anyhow::{anyhow, bail};
use glimpse_config::RegistryConfig;
use glimpse_sql::{Cipher, UnsupportedStores};

use super::{draft::Draft, ini::DEFAULT, options::Options, stores::GlanceStore};

/// Reports each such store. Reads Glance's database only if there is one and the draft uses that database.
pub(super) fn report_unsupported_stores(
    options: &Options,
    stores: &[GlanceStore],
    draft: &mut Draft,
) {
    let mut counted = None;
    for store in stores.iter().filter(|store| store.is_cinder_or_vmware()) {
        let source = format!("[{}]", store.group);
        let why = format!("stores of type {:?} are not supported", store.kind);
        if draft.is_for_start {
            // The node counts the images when it starts. Accepting another default store must not accept their loss.
            if store.is_default {
                draft.report_lost_option(
                    "[glance_store] default_backend",
                    format!("{why}, so uploads go to another one"),
                );
            }
            draft.report_dropped_option(source, why);
            continue;
        }

        if store.is_default {
            draft.report_lost_option(
                &source,
                "is the default store, so uploads go to another one",
            );
        }
        let images = counted.get_or_insert_with(|| count_unsupported_store_images(options, draft));
        match images.as_ref().map(|images| images.describe(&store.kind)) {
            Ok(None) => draft.report_dropped_option(
                source,
                format!("{why}, and no image has its only copy in one"),
            ),
            Ok(Some(advice)) => draft.report_lost_option(source, format!("{why}; {advice}")),
            Err(cause) => draft.report_lost_option(
                source,
                format!("{why}, and their images were not counted: {cause}"),
            ),
        }
    }
}

fn count_unsupported_store_images(
    options: &Options,
    draft: &Draft,
) -> anyhow::Result<UnsupportedStores> {
    let Some(url) = draft.get_string("registry.url") else {
        bail!("add --with-database, or run `glimpse registry import --dry-run` (docs/migrate.md)");
    };
    let database = crate::database::at_url(&RegistryConfig::default(), url, None, None);
    let mut database = database.map_err(|problem| anyhow!("{problem}"))?;
    let key = options.get_non_empty(DEFAULT, "metadata_encryption_key");
    database.cipher = key.and_then(|key| Cipher::new(key.as_bytes()));

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(runtime.block_on(UnsupportedStores::from_database(&database))?)
}

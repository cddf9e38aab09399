//! Keeps a store that hangs from blocking the uploads to other stores.
//!
//! New uploads to it are refused. Running ones keep waiting, because their clients may be unable to send the data again,
//! but their slots go to others meanwhile.

use std::{sync::atomic::Ordering, time::Duration};

use glimpse_http::slots::Slot;
use glimpse_store::StoreError;
use tokio::time::sleep;

use super::Health;

/// How often a running upload looks at the health of its store.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Health {
    /// Fails if a new upload would hang, because the store's server does or all of its directories do.
    pub fn check_accepts_uploads(&self) -> Result<(), StoreError> {
        if self.count_hung_parts() < self.directories.len().max(1) {
            Ok(())
        } else {
            Err(StoreError::unavailable("it is not responding"))
        }
    }

    /// Pauses `slot` whenever its upload may be stuck in this store, for as long as the future is polled.
    pub(crate) async fn pause_slot_while_hung(&self, slot: &mut Slot) -> ! {
        // An upload avoids the directories that hang when it begins. If those paused its slot too, nothing would limit
        // the uploads to the store's other directories.
        let mut avoided = self.count_hung_parts();
        loop {
            sleep(CHECK_INTERVAL).await;
            let hung = self.count_hung_parts();
            avoided = avoided.min(hung);
            slot.set_paused(hung > avoided);
        }
    }

    /// Returns how many of the store's directories hang, or 1 if its server does.
    fn count_hung_parts(&self) -> usize {
        let directories = self.directories.iter();
        directories.filter(|directory| directory.is_hung()).count()
            + usize::from(self.is_server_hung.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::Arc};

    use glimpse_config::Config;
    use glimpse_http::slots::Slots;
    use glimpse_store::{
        file::{self, FileStore},
        layers::{Operation, around},
        testing::{Fault, Faults},
    };
    use tokio::time::timeout;

    use super::*;
    use crate::{stores::health::update_health, testing::named_store};

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_hangs_refuses_uploads_and_frees_their_slots() {
        let directory = tempfile::tempdir().unwrap();
        let files = FileStore::open(file::Config::new(directory.path())).unwrap();
        let faults = Arc::<Faults>::default();
        let mut named = named_store("server", around(Arc::new(files), Arc::clone(&faults)));
        Arc::get_mut(&mut named.health).unwrap().timeout = Duration::from_secs(30);
        let slots = Slots::for_uploads(&Config::default());
        let mut slot = slots.take(None).unwrap();
        let mut upload = pin!(named.health.pause_slot_while_hung(&mut slot));

        let fails = Fault::Fails(StoreError::unavailable("it returned 500"));
        for (fault, is_hung) in [(fails.clone(), false), (Fault::Hangs, true), (fails, false)] {
            faults.plan(Operation::Stat, [fault]);
            update_health(&named).await;
            assert!(timeout(3 * CHECK_INTERVAL, &mut upload).await.is_err());
            assert_eq!(named.health.check_accepts_uploads().is_err(), is_hung);
            assert_eq!(slots.running(), usize::from(!is_hung));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_beside_a_hung_directory_keeps_its_slot() {
        let directory = tempfile::tempdir().unwrap();
        let config = || file::Config::new(directory.path());
        let hung = FileStore::open_hung(config()).unwrap().health();
        let working = FileStore::open(config()).unwrap().health();
        let mut health = Health::default();
        health.directories.push(hung);
        assert!(health.check_accepts_uploads().is_err());
        health.directories.push(working);
        assert!(health.check_accepts_uploads().is_ok());

        let slots = Slots::for_uploads(&Config::default());
        let mut slot = slots.take(None).unwrap();
        let upload = health.pause_slot_while_hung(&mut slot);
        assert!(timeout(3 * CHECK_INTERVAL, upload).await.is_err());
        assert_eq!(slots.running(), 1);
    }
}

//! Changes the copies that make up an image's locations ([`glimpse_model::copies`]).

use glimpse_model::image::{Image, Location};

use crate::{
    Registry, Result,
    command::{Command, CopyCommand},
};

/// Key of an internal record that changes whenever the copies of a deleted image change. It is needed because such
/// changes do not advance `updated_at`.
pub const KEPT_COPIES_CHANGED: &str = "kept-copies-changed";

impl Registry {
    /// Replaces the locations of an image, if it is still at the version of `image`. See [`CopyCommand::Set`].
    pub async fn set_copies(
        &self,
        image: &Image,
        locations: Vec<Location>,
        discarded: Option<Location>,
    ) -> Result<()> {
        let id = image.id;
        let expected = image.version;
        let discarded = Vec::from_iter(discarded);
        if !image.is_deleted() {
            let set = CopyCommand::Set {
                id,
                expected,
                locations,
                discarded,
            };
            return self.propose(Command::Copies(set)).await.map(drop);
        }
        let set = CopyCommand::SetKept {
            id,
            expected,
            locations,
            discarded,
        };
        self.propose(Command::Copies(set)).await?;
        let note = format!("{id}/{expected}");
        if let Err(error) = self.put_note(KEPT_COPIES_CHANGED, Some(note)).await {
            tracing::warn!(
                image.id = %id,
                %error,
                "cannot notify other nodes of a deleted image's new copies; they will find them in their next scan"
            );
        }
        Ok(())
    }

    /// Removes completed deletes from the queue, as [`Registry::data_reaped`] does, but fails with `DutyHeld` if this
    /// process no longer holds the lease `duty`.
    pub async fn data_reaped_on_duty(&self, duty: &str, sequences: Vec<u64>) -> Result<()> {
        let reaped = CopyCommand::Reaped {
            duty: duty.to_owned(),
            incarnation: self.incarnation(),
            sequences,
        };
        self.propose(Command::Copies(reaped)).await.map(drop)
    }
}

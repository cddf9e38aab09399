//! Collects and encodes the events of one command.

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Image;
use glimpse_replication::Fault;
use serde::Serialize;

use super::{
    EventSettings, Priority,
    payloads::{ImagePayload, IsoTime, TransferPayload, WithDeletion},
    stored::{self, Header},
};

/// The events of one command, in order. Events of disabled types are left out.
pub(crate) struct EventBatch<'a> {
    pub(crate) settings: &'a EventSettings,
    /// The command's ID: a client ID and a sequence number. The message IDs are derived from it.
    pub(crate) command: (u128, u64),
    pub(crate) now: Timestamp,
    pub(crate) encoded: Vec<String>,
}

impl EventBatch<'_> {
    /// Adds the event of a record. If the type ends with `.delete`, the payload says that the record was deleted.
    pub(crate) fn add(
        &mut self,
        event_type: &str,
        image: Option<ImageId>,
        fields: impl Serialize,
    ) -> Result<(), Fault> {
        let deleted = event_type.ends_with(".delete");
        let payload = WithDeletion {
            fields,
            deleted,
            deleted_at: deleted.then_some(IsoTime(self.now)),
        };
        self.append_encoded_event(event_type, Priority::Info, image, &payload)
    }

    pub(crate) fn add_image_event(&mut self, event_type: &str, image: &Image) -> Result<(), Fault> {
        self.add(event_type, Some(image.id), ImagePayload::new(image))
    }

    /// Adds the event that precedes the writing of an image's data to a store.
    pub(crate) fn add_upload_prepare_event(
        &mut self,
        image: &Image,
        store: &str,
    ) -> Result<(), Fault> {
        let payload = TransferPayload::new(image, Some(store));
        self.add("image.prepare", Some(image.id), payload)
    }

    /// Adds the events that follow the writing of an image's data to a store.
    pub(crate) fn add_upload_finished_events(
        &mut self,
        image: &Image,
        activates: bool,
    ) -> Result<(), Fault> {
        let payload = TransferPayload::new(image, None);
        self.add("image.upload", Some(image.id), payload)?;
        if activates {
            self.add_image_event("image.activate", image)?;
        }
        Ok(())
    }

    /// Adds the error that follows a failed write to a store.
    pub(crate) fn add_upload_failed_event(
        &mut self,
        image: ImageId,
        store: &str,
    ) -> Result<(), Fault> {
        let message = format!("Failed to upload image data for image {image} to store {store}");
        self.append_encoded_event("image.upload", Priority::Error, Some(image), &message)
    }

    fn append_encoded_event(
        &mut self,
        event_type: &str,
        priority: Priority,
        image: Option<ImageId>,
        payload: &impl Serialize,
    ) -> Result<(), Fault> {
        if !self.settings.records(event_type) {
            return Ok(());
        }
        let (process, number) = self.command;
        let header = Header {
            id: stored::derive_event_message_id(process, number, self.encoded.len() as u64),
            time: self.now,
            priority,
            event_type,
            image,
        };
        let write = |text: &mut Vec<u8>| serde_json::to_writer(text, payload);
        let text = header.encode(|text| write(text).map_err(std::io::Error::from))?;
        self.encoded.push(text);
        Ok(())
    }
}

//! Wraps the body of a download, to report the event `image.send` once the body is dropped.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use glimpse_model::image::Image;
use glimpse_registry::events::Report;
use http_body::{Body, Frame, SizeHint};

use crate::plane::DataPlane;

/// Who downloads how much of which image.
pub(super) struct DownloadEvent {
    pub(super) plane: Arc<DataPlane>,
    pub(super) image: Arc<Image>,
    pub(super) project: Option<String>,
    pub(super) user: Option<String>,
    pub(super) requested: u64,
    pub(super) sent: u64,
}

/// A body that counts the bytes that it hands to the connection.
pub(super) struct ReportedBody<B> {
    pub(super) body: B,
    pub(super) event: DownloadEvent,
}

impl<B: Body<Data = Bytes> + Unpin> Body for ReportedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            this.event.sent += frame.data_ref().map_or(0, |data| data.len() as u64);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for ReportedBody<B> {
    fn drop(&mut self) {
        let event = &self.event;
        let (project, user) = (event.project.as_deref(), event.user.as_deref());
        let is_complete = event.sent == event.requested;
        let report = Report::download(&event.image, project, user, event.sent, is_complete);
        let has_projects = event
            .plane
            .config
            .auth
            .enables_per_project_resource_limits();
        event
            .plane
            .registry
            .report_download(project.filter(|_| has_projects), report);
    }
}

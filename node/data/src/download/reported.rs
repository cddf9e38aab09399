//! Wraps the body of a download, to report the event `image.send` once the body is dropped.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::BoxError;
use bytes::Bytes;
use glimpse_auth::Context as Caller;
use glimpse_model::{events::IMAGE_SEND, image::Image};
use glimpse_registry::events::Report;
use http_body::{Body, Frame, SizeHint};

use crate::plane::DataPlane;

/// Makes the body of a response with `requested` bytes of an image. It reports the download if that event is wanted.
pub fn report_when_dropped<B>(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    caller: &Caller,
    requested: u64,
    body: B,
) -> axum::body::Body
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError>,
{
    if !plane.registry.records_event(IMAGE_SEND) {
        return axum::body::Body::new(body);
    }

    let event = DownloadEvent {
        plane: Arc::clone(plane),
        image: Arc::clone(image),
        project: caller.project_id.clone(),
        user: caller.user_id.clone(),
        requested,
        sent: 0,
    };
    axum::body::Body::new(ReportedBody { body, event })
}

/// Who downloads how much of which image.
struct DownloadEvent {
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    project: Option<String>,
    user: Option<String>,
    requested: u64,
    sent: u64,
}

/// A body that counts the bytes that it hands to the connection.
struct ReportedBody<B> {
    body: B,
    event: DownloadEvent,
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
        let project = if has_projects { project } else { None };
        event.plane.registry.report_download(project, report);
    }
}

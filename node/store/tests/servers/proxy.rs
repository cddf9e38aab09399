//! A proxy in front of a real server that injects faults into requests and responses.

use std::{collections::HashSet, mem, sync::Arc};

use bytes::Bytes;
use glimpse_tests::md5_hex;
use parking_lot::Mutex;

use crate::{
    clock,
    http_server::{self, Reply, Request, Response},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Responds with this status instead of the server's response, echoing the request's credentials in the body.
    Status(u16),
    /// Responds with 503 and a `Retry-After` of one second.
    RetryAfter,
    /// Closes the connection before the server receives the request.
    Dropped,
    /// Closes the connection after the server has received half of the request body.
    CutRequest,
    /// Closes the connection after the server has processed the request.
    LostAnswer,
    /// Never responds.
    Stall,
    /// Sends half of the response body and then stalls.
    StallInBody,
    /// Sends half of the response body and then closes the connection.
    Cut,
    /// Sends half of the response body, without a `Content-Length`, and then closes the connection.
    ShortBody,
    /// Sends a response body that is too long, without a `Content-Length`.
    LongBody,
    /// Declares half of the body's real length in `Content-Length`.
    WrongLength,
    /// Responds with 200 and a body that starts before the requested range.
    IgnoredRange,
    /// Responds with the requested number of bytes, but for a range at the start of the object.
    WrongRange,
    /// Flips a bit in the request body.
    FlippedBit,
    /// Reports success for data that the server never received.
    LostData,
    /// Makes the first page of a listing claim that there is more, and repeats it in place of the next page.
    RepeatedPage,
}

/// Which requests a fault hits.
#[derive(Clone, Copy)]
pub(crate) enum FaultTarget {
    /// A transient fault, which hits each distinct request the first time that it is made.
    Transient,
    /// A persistent fault, which hits the matching requests every time.
    Persistent(fn(&Request) -> bool),
}

#[derive(Default)]
struct State {
    fault: Option<(Fault, FaultTarget)>,
    faulted: HashSet<String>,
    first_page: Option<Response>,
}

#[derive(Clone)]
pub(crate) struct Proxy {
    server: String,
    state: Arc<Mutex<State>>,
}

impl Proxy {
    /// Starts a proxy in front of `server`, and returns it with the origin that it listens on.
    pub(crate) async fn start(server: String) -> (Self, String) {
        let state = Arc::default();
        let proxy = Self { server, state };
        (
            proxy.clone(),
            http_server::serve(None, |request| {
                clock::with_clock_stopped(proxy.reply(request))
            })
            .await,
        )
    }

    pub(crate) fn inject(&self, fault: Fault, target: FaultTarget) {
        self.state.lock().fault = Some((fault, target));
    }

    /// Clears the fault and returns whether it hit any request.
    pub(crate) fn clear_fault(&self) -> bool {
        !mem::take(&mut *self.state.lock()).faulted.is_empty()
    }

    fn select_fault(&self, request: &Request) -> Option<Fault> {
        let mut state = self.state.lock();
        let (fault, target) = state.fault?;
        // Spare login requests, because the driver does not retry a rejected password.
        if fault == Fault::Status(401) && request.headers().contains_key("x-auth-key") {
            return None;
        }
        let name = format!("{} {}", request.method(), request.uri());
        let applies = match target {
            FaultTarget::Transient => !state.faulted.contains(&name),
            FaultTarget::Persistent(is_target) => is_target(request),
        };
        state.faulted.extend(applies.then_some(name));
        applies.then_some(fault)
    }

    async fn reply(self, request: Request) -> Reply {
        match self.select_fault(&request) {
            None => Reply::Close(http_server::forward(&self.server, request).await),
            Some(fault @ (Fault::Stall | Fault::StallInBody)) => {
                Reply::Stall(self.faulty_response(fault, request).await)
            }
            Some(fault) => Reply::Close(self.faulty_response(fault, request).await),
        }
    }

    async fn faulty_response(&self, fault: Fault, request: Request) -> Option<Response> {
        let real = || http_server::forward(&self.server, request.clone());
        let half = |body: Bytes| body.slice(..body.len() / 2);
        let longer = |body: Bytes| Bytes::from([&body[..], b"more"].concat());
        let zeros = |len| Bytes::from(vec![0; len]);
        Some(match fault {
            Fault::Status(status) => {
                let quoted = format!("<Error><Code>{:?}</Code></Error>", request.headers());
                http_server::response(status, quoted)
            }
            Fault::RetryAfter => with_header(http_server::response(503, ""), "retry-after", 1),
            Fault::Dropped | Fault::Stall => return None,
            Fault::CutRequest => {
                http_server::send_half(&self.server, &request).await;
                return None;
            }
            Fault::LostAnswer => return real().await.and(None),
            Fault::Cut | Fault::StallInBody => real().await?.map(half),
            Fault::ShortBody => without_length(real().await?).map(half),
            Fault::LongBody => without_length(real().await?).map(longer),
            Fault::WrongLength => match real().await? {
                // Leave HEAD responses alone, since no client could detect a wrong length in them.
                response if response.body().is_empty() => response,
                response => with_header(
                    response.clone(),
                    "content-length",
                    response.body().len() / 2,
                ),
            },
            Fault::IgnoredRange | Fault::WrongRange => {
                let response = real().await?;
                let Some(told) = response.headers().get("content-range") else {
                    return Some(response);
                };
                let size = told.to_str().ok()?.rsplit('/').next()?.parse().ok()?;
                if fault == Fault::IgnoredRange {
                    let etag = response.headers().get("etag")?.to_str().ok()?;
                    return Some(with_header(
                        http_server::response(200, zeros(size)),
                        "etag",
                        etag,
                    ));
                }
                let other = format!("bytes 0-{}/{size}", response.body().len() - 1);
                with_header(response, "content-range", other).map(|body| zeros(body.len()))
            }
            Fault::FlippedBit => {
                let mut body = request.body().to_vec();
                body.iter_mut().take(1).for_each(|byte| *byte ^= 1);
                http_server::forward(&self.server, request.map(|_| body.into())).await?
            }
            Fault::LostData => with_header(
                http_server::response(200, ""),
                "etag",
                md5_hex(request.body()),
            ),
            Fault::RepeatedPage if request.uri().to_string().contains("marker=") => {
                self.state.lock().first_page.clone()?
            }
            Fault::RepeatedPage if request.method() == "GET" => {
                let page = without_length(real().await?).map(|page| {
                    let page = String::from_utf8_lossy(&page);
                    page.replace("<IsTruncated>false", "<IsTruncated>true")
                        .into()
                });
                self.state.lock().first_page.insert(page).clone()
            }
            Fault::RepeatedPage => real().await?,
        })
    }
}

fn with_header(mut response: Response, header: &'static str, value: impl ToString) -> Response {
    response
        .headers_mut()
        .insert(header, value.to_string().parse().unwrap());
    response
}

fn without_length(mut response: Response) -> Response {
    response.headers_mut().remove("content-length");
    response
}

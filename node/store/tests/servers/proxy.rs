//! Stands before a real server, and spoils what goes to it or comes from it.

use std::{collections::HashSet, mem, sync::Arc};

use bytes::Bytes;
use glimpse_tests::md5_hex;
use parking_lot::Mutex;

use crate::{
    clock,
    web::{self, Reply, Request, Response},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// In place of the server's answer, with the credentials of the request in its body.
    Status(u16),
    /// 503, and a second to wait.
    RetryAfter,
    /// The connection is closed before the server has heard of the request.
    Dropped,
    /// It is closed when the server has half of the data.
    CutRequest,
    /// It is closed after the server has acted.
    LostAnswer,
    /// No answer comes.
    Stall,
    /// Half of its body comes, and then nothing.
    StallInBody,
    /// Half of it comes, and the connection is closed.
    Cut,
    /// The same where no length was told.
    ShortBody,
    /// More comes, where no length was told.
    LongBody,
    /// Half of its length is told.
    WrongLength,
    /// 200, and a body that begins before the range.
    IgnoredRange,
    /// As many bytes as were asked for, from the start of the object.
    WrongRange,
    /// A bit of the data changes on its way to the server.
    FlippedBit,
    /// Success is told of what the server never got.
    LostData,
    /// The first page of a listing says that there is more, and comes again in place of that.
    RepeatedPage,
}

/// Which requests a fault strikes.
#[derive(Clone, Copy)]
pub(crate) enum Aim {
    /// Each when it is made for the first time.
    Passing,
    /// These, as often as they are made.
    Lasting(fn(&Request) -> bool),
}

#[derive(Default)]
struct State {
    fault: Option<(Fault, Aim)>,
    struck: HashSet<String>,
    first_page: Option<Response>,
}

#[derive(Clone)]
pub(crate) struct Proxy {
    server: String,
    state: Arc<Mutex<State>>,
}

impl Proxy {
    /// One before that server, and where it listens.
    pub(crate) async fn before(server: String) -> (Self, String) {
        let state = Arc::default();
        let proxy = Self { server, state };
        (
            proxy.clone(),
            web::serve(None, |request| clock::stands_for(proxy.reply(request))).await,
        )
    }

    pub(crate) fn spoil(&self, fault: Fault, aim: Aim) {
        self.state.lock().fault = Some((fault, aim));
    }

    /// Ends the fault, and says whether it has struck.
    pub(crate) fn mend(&self) -> bool {
        !mem::take(&mut *self.state.lock()).struck.is_empty()
    }

    fn fault_of(&self, request: &Request) -> Option<Fault> {
        let mut state = self.state.lock();
        let (fault, aim) = state.fault?;
        // A password that is refused is not tried again.
        if fault == Fault::Status(401) && request.headers().contains_key("x-auth-key") {
            return None;
        }
        let name = format!("{} {}", request.method(), request.uri());
        let strikes = match aim {
            Aim::Passing => !state.struck.contains(&name),
            Aim::Lasting(is_meant) => is_meant(request),
        };
        state.struck.extend(strikes.then_some(name));
        strikes.then_some(fault)
    }

    async fn reply(self, request: Request) -> Reply {
        match self.fault_of(&request) {
            None => Reply::Close(web::forward(&self.server, request).await),
            Some(fault @ (Fault::Stall | Fault::StallInBody)) => {
                Reply::Stall(self.spoiled(fault, request).await)
            }
            Some(fault) => Reply::Close(self.spoiled(fault, request).await),
        }
    }

    async fn spoiled(&self, fault: Fault, request: Request) -> Option<Response> {
        let real = || web::forward(&self.server, request.clone());
        let half = |body: Bytes| body.slice(..body.len() / 2);
        let longer = |body: Bytes| Bytes::from([&body[..], b"more"].concat());
        let zeros = |len| Bytes::from(vec![0; len]);
        Some(match fault {
            Fault::Status(status) => {
                let quoted = format!("<Error><Code>{:?}</Code></Error>", request.headers());
                web::response(status, quoted)
            }
            Fault::RetryAfter => with(web::response(503, ""), "retry-after", 1),
            Fault::Dropped | Fault::Stall => return None,
            Fault::CutRequest => {
                web::send_half(&self.server, &request).await;
                return None;
            }
            Fault::LostAnswer => return real().await.and(None),
            Fault::Cut | Fault::StallInBody => real().await?.map(half),
            Fault::ShortBody => without_length(real().await?).map(half),
            Fault::LongBody => without_length(real().await?).map(longer),
            Fault::WrongLength => match real().await? {
                // Nothing could tell that the length of an answer to HEAD is wrong.
                answer if answer.body().is_empty() => answer,
                answer => with(answer.clone(), "content-length", answer.body().len() / 2),
            },
            Fault::IgnoredRange | Fault::WrongRange => {
                let answer = real().await?;
                let Some(told) = answer.headers().get("content-range") else {
                    return Some(answer);
                };
                let size = told.to_str().ok()?.rsplit('/').next()?.parse().ok()?;
                if fault == Fault::IgnoredRange {
                    let etag = answer.headers().get("etag")?.to_str().ok()?;
                    return Some(with(web::response(200, zeros(size)), "etag", etag));
                }
                let other = format!("bytes 0-{}/{size}", answer.body().len() - 1);
                with(answer, "content-range", other).map(|body| zeros(body.len()))
            }
            Fault::FlippedBit => {
                let mut body = request.body().to_vec();
                body.iter_mut().take(1).for_each(|byte| *byte ^= 1);
                web::forward(&self.server, request.map(|_| body.into())).await?
            }
            Fault::LostData => with(web::response(200, ""), "etag", md5_hex(request.body())),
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

fn with(mut answer: Response, header: &'static str, value: impl ToString) -> Response {
    answer
        .headers_mut()
        .insert(header, value.to_string().parse().unwrap());
    answer
}

fn without_length(mut answer: Response) -> Response {
    answer.headers_mut().remove("content-length");
    answer
}

//! Uploads in parts ("Resumable Uploads for HTTP"): each request brings some more of the data, and what
//! the client is told of it is durable; the last one has the whole put into its store.
//!
//! The parts are collected in staging (`parts`), not in the store: that works for every kind of store, and
//! the whole then goes the way of any other upload, past inspector and hashes, without a state of theirs to
//! keep. The image is `saving` meanwhile, and the lease of its upload says until when the parts are kept:
//! it is renewed by each request, and the reaper ends what nobody goes on with.
//!
//! A part is taken in a task of its own, as a plain upload is. One request is at work at a time. Whoever
//! asks how much is here ends that request first: the client has most likely lost it.

use std::sync::Arc;

use axum::body::Body;
use glimpse_registry::{
    Registry,
    image::{Image, Timestamp, UploadId},
};
use glimpse_store::StoreError;
use http_body::Body as _;
use tokio::{
    io::AsyncWriteExt,
    sync::{oneshot, watch},
};
use tokio_util::sync::CancellationToken;

use super::{
    Expected, Job, UploadError, drain,
    lease::Lease,
    resolve::{Dead, Unresolved, resolve},
    task::Task,
};
use crate::{
    app::App,
    data::{
        objects,
        parts::{Part, State, Told},
        pipeline::{self, Bounds, Broken, Room},
        slots::Slot,
    },
    pace::Pace,
    signatures::Signature,
};

/// What one request says of the data that it brings.
pub struct Append {
    /// Whether the client waits for `100 Continue`.
    pub expects_continue: bool,
    /// Where it goes on.
    pub offset: u64,
    /// Whether the data is whole with it.
    pub complete: bool,
    /// Bytes of the whole, where the client says so.
    pub length: Option<u64>,
    /// Bytes of this part, where it says so.
    pub coming: Option<u64>,
    /// What the whole must fit, if the image is signed.
    pub signature: Option<Arc<Signature>>,
    /// What it must hash to, if the client says so.
    pub expected: Option<Expected>,
    /// Whether the data is what a delta comes to.
    pub is_delta: bool,
    /// How clients are told of errors: that is not known here.
    pub tell: fn(UploadError) -> Told,
}

/// What a request came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// So many bytes are here, and more are to come.
    Open(u64),
    /// The upload is over: the image is active, or its data was refused and is gone.
    Ended(Told),
    /// The request failed. What came of it is kept.
    Failed(Told),
    /// Another request is at work, or has taken this one's place.
    Busy,
    /// The data goes on elsewhere, at this offset.
    Elsewhere(u64),
    /// It brings more than one request may. What came of it until there is kept.
    TooMuch,
    /// The client has told another length before, or sends more or less than it told.
    Length,
    /// It is the last part of an upload that [needs hashes](State::needs_hashes), and tells none.
    NoHashes,
    /// Nothing can be appended: the data is whole.
    Over,
    /// There is no such upload any more.
    Gone,
}

/// An upload that is asked for, or what it came to.
pub enum Found {
    /// More may come.
    Open(Arc<Part>),
    /// It is over.
    Ended(State),
}

/// The upload in parts to an image: this one, or where none is named that which it has, or had its data by.
pub async fn find(
    app: &App,
    image: &Image,
    upload: Option<UploadId>,
) -> Result<Option<Found>, UploadError> {
    let parts = &app.staging.parts;
    let asked = |found| upload.is_none_or(|upload| upload == found);
    if let Some(part) = parts.get(image.id) {
        let view = app.registry.read().await.map_err(Broken::from)?;
        let image = view.image(part.image).map_err(Broken::from)?;
        let row = image.as_ref().and_then(|image| image.upload.as_ref());
        if row.is_some_and(|row| row.id == part.upload) {
            return Ok(asked(part.upload).then_some(Found::Open(part)));
        }
        // Its end was not written down, or is just now.
        let settled = parts.settle(&part, image.as_deref()).await;
        settled.map_err(Broken::from)?;
    }
    let ended = parts.ended(image.id).await;
    // One that was refused is nobody's who does not name it: the image waits for another.
    let meant = |state: &State| match upload {
        Some(upload) => upload == state.upload,
        None => state.ended == Some(Told::done()),
    };
    Ok(ended.filter(meant).map(Found::Ended))
}

/// Begins an upload to a queued image: takes the image, and room for `length` bytes where that is known.
/// `registry` has the conditions of the request.
pub async fn begin(
    app: Arc<App>,
    registry: Registry,
    image: Arc<Image>,
    store: String,
    length: Option<u64>,
) -> Result<Arc<Part>, UploadError> {
    let (answer, begun) = oneshot::channel();
    let tasks = app.data.tasks.clone();
    // Not left half done by a client that goes away.
    tasks.spawn(
        async move { drop(answer.send(take(&app, &registry, &image, store, length).await)) },
    );
    begun.await.unwrap_or(Err(UploadError::Unknown))
}

/// Goes on with an upload.
pub async fn append(
    app: Arc<App>,
    part: Arc<Part>,
    request: Append,
    body: Body,
    slot: Slot,
) -> Result<Outcome, UploadError> {
    let (answer, outcome) = oneshot::channel();
    let tasks = app.data.tasks.clone();
    tasks.spawn(async move {
        let outcome = Work { app, part, request }.run(body, slot).await;
        drop(answer.send(outcome));
    });
    outcome.await.map_err(|_| UploadError::Unknown)
}

/// What is here of an upload. A request that is at work ends before.
pub async fn look(part: &Part) -> State {
    let mut moving = part.moving.subscribe();
    let whole = async {
        let moving = moving.wait_for(Option::is_some).await;
        moving.ok().and_then(|length| *length)
    };
    tokio::select! {
        state = part.take() => state.clone(),
        // Its store may take long to have it all.
        length = whole => State {
            upload: part.upload,
            owner: part.owner.clone(),
            store: String::new(),
            length,
            offset: length.unwrap_or(0),
            needs_hashes: false,
            crc32: None,
            ended: None,
        },
    }
}

/// Gives an upload up, with all that came; `false`: it had come to its end before.
pub async fn cancel(app: &App, part: &Part) -> Result<bool, UploadError> {
    app.data.end_upload(part.upload);
    let state = part.take().await;
    if state.ended.is_some() {
        return Ok(false);
    }
    match end(app, part, &state).await {
        Ok(_) => Ok(true),
        Err(Unresolved::Registry(error)) => Err(Broken::from(error).into()),
        Err(Unresolved::Store(error)) => Err(Broken::from(error).into()),
    }
}

async fn end(app: &App, part: &Part, state: &State) -> Result<bool, Unresolved> {
    let mut dead = Dead {
        image: part.image,
        upload: part.upload,
        lease_until: Timestamp(u64::MAX),
        store: state.store.clone(),
        has_object: true,
    };
    let image = app.registry.image_local(part.image)?;
    // Otherwise the upload has ended already, and the object may be the image's.
    if image.is_some_and(|image| image.locations.is_empty()) {
        dead.quarantine(app).await?;
    }
    resolve(app, &dead, None).await
}

/// An id that says which node has the parts.
fn new_id(node: u64) -> UploadId {
    UploadId(u128::from(node) << 64 | u128::from(rand::random::<u64>()))
}

/// The node that began an upload in parts.
pub fn node_of(upload: UploadId) -> u64 {
    (upload.0 >> 64) as u64
}

async fn take(
    app: &App,
    registry: &Registry,
    image: &Image,
    store: String,
    length: Option<u64>,
) -> Result<Arc<Part>, UploadError> {
    let (id, upload) = (image.id, new_id(registry.node()));
    let allowed = app.allowed(image.attributes.owner.as_deref()).await;
    let allowed = allowed.map_err(UploadError::Quota)?;
    // Longer ones with the parts: should the answer be lost, nobody would ask for them.
    let limits = &app.config.limits;
    let lease = limits.upload_lease.min(limits.resumable_max_age);
    let registry = registry.within(allowed.bounds).leasing(lease);
    let reserve = length.unwrap_or(0);
    let begun = registry.begin_upload(id, upload, store.clone(), reserve, allowed.bytes);
    begun.await.map_err(UploadError::Begin)?;
    let owner = image.attributes.owner.clone();
    let state = State {
        upload,
        owner,
        store,
        length,
        offset: 0,
        crc32: Some(0),
        needs_hashes: false,
        ended: None,
    };
    match app.staging.parts.begin(id, state).await {
        Ok(part) => Ok(part),
        Err(error) => {
            // What this does not undo is the reaper's.
            drop(app.registry.abort_upload(id, upload).await);
            Err(Broken::from(error).into())
        }
    }
}

/// One request at work.
struct Work {
    app: Arc<App>,
    part: Arc<Part>,
    request: Append,
}

impl Work {
    /// `slot` is held until the outcome.
    async fn run(self, mut body: Body, slot: Slot) -> Outcome {
        let outcome = self.work(&mut body, slot).await;
        if !self.request.expects_continue && !body.is_end_stream() {
            drain(&self.app, body);
        }
        outcome
    }

    async fn work(&self, body: &mut Body, slot: Slot) -> Outcome {
        let (app, part) = (Arc::clone(&self.app), Arc::clone(&self.part));
        // Who asks what the whole came to waits until that is known.
        let awaited = self.request.complete && part.moving.borrow().is_some();
        if app.data.is_live(part.upload) && !awaited {
            return Outcome::Busy;
        }
        let mut state = part.state.lock().await;
        if let Some(refused) = self.refused(&state) {
            return refused;
        }
        let live = Live::new(&app, &part);
        state.length = state.length.or(self.request.length);
        state.needs_hashes |= self.request.is_delta;
        let (image, lease) = match self.lease(live.lost.clone()).await {
            Ok(Some(found)) => found,
            Ok(None) => return Outcome::Gone,
            Err(error) => return self.failed(&mut state, error).await,
        };
        match self.receive(body, &mut state, &lease).await {
            Err(broken) => return self.failed(&mut state, broken.into()).await,
            Ok(Came::Less) => return Outcome::Busy,
            Ok(Came::More) => return Outcome::TooMuch,
            Ok(Came::All) if !self.request.complete => return Outcome::Open(state.offset),
            Ok(Came::All) if state.length.is_some_and(|length| length != state.offset) => {
                return Outcome::Length;
            }
            Ok(Came::All) => state.length = Some(state.offset),
        }
        part.moving.send_replace(state.length);
        let stored = self.store(image, &state, slot).await;
        part.moving.send_replace(None);
        if let Err(error) = stored {
            return self.failed(&mut state, error).await;
        }
        state.ended = Some(Told::done());
        let parts = &app.staging.parts;
        let ended = match parts.end(&part, &state).await {
            Ok(()) => parts.forget(part.image, part.upload).await,
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            tracing::warn!(image.id = %part.image, %error, "the parts of an upload stay for now");
        }
        Outcome::Ended(Told::done())
    }

    /// Why the request cannot go on from this state.
    fn refused(&self, state: &State) -> Option<Outcome> {
        let request = &self.request;
        if request.offset != state.offset || state.ended.is_some() {
            return Some(again(request, state));
        }
        let held = self.app.staging.parts.holds(self.part.image, state.upload);
        if held != Some(false) {
            return Some(Outcome::Gone);
        }
        let needs_hashes = state.needs_hashes || request.is_delta;
        if needs_hashes && request.complete && request.expected.is_none() {
            return Some(Outcome::NoHashes);
        }
        let length = state.length.or(request.length)?;
        let end = state.offset.saturating_add(request.coming.unwrap_or(0));
        let agree = request.length.is_none_or(|told| told == length) && end <= length;
        (!agree).then_some(Outcome::Length)
    }

    /// The image and the lease of its upload, renewed; `None`: it is not ours any more.
    /// `lost` tells its task.
    async fn lease(
        &self,
        lost: CancellationToken,
    ) -> Result<Option<(Arc<Image>, Lease)>, UploadError> {
        let view = self.app.registry.read().await.map_err(Broken::from)?;
        let image = view.image(self.part.image).map_err(Broken::from)?;
        let Some((image, row)) = image.and_then(|image| {
            let row = image.upload.clone()?;
            (row.id == self.part.upload).then_some((image, row))
        }) else {
            return Ok(None);
        };
        let allowed = self.app.allowed(image.attributes.owner.as_deref()).await;
        let allowed = allowed.map_err(UploadError::Quota)?;
        let lease = Lease::new(&self.app, &image, row.id, row.reserved)
            .lasting(self.app.config.limits.resumable_max_age, lost)
            .on(&image, allowed.bytes, None);
        lease.renew().await?;
        Ok(Some((image, lease)))
    }

    /// Takes what comes. Whatever ends it, what came before is kept, and `state` says how much.
    async fn receive(
        &self,
        body: &mut Body,
        state: &mut State,
        lease: &Lease,
    ) -> Result<Came, Broken> {
        let (app, image) = (Arc::clone(&self.app), self.part.image);
        let (parts, limits) = (&app.staging.parts, &app.config.limits);
        let bounds = Bounds {
            declared: state.length,
            cap: limits.image_size_cap,
            idle: limits.upload_idle_timeout,
            min_rate: limits.upload_min_rate,
            window: limits.upload_window,
            // Of the whole, when it goes to its store.
            algorithm: None,
            signature: None,
        };
        let begun = state.offset;
        let mut file = parts.writer(image, begun).await?;
        let mut pace = Pace::default();
        let mut wanted = self.part.wanted.subscribe();
        // What was written down last, and bytes that there is room for.
        let (mut saved, mut room) = ((begun, state.crc32), begun);
        let copied = async {
            loop {
                let received = state.offset.saturating_sub(begun);
                let next = tokio::select! {
                    next = pipeline::next(body, received, &bounds, &mut pace) => next,
                    () = lease.lost.cancelled() => Err(Broken::Lost),
                    () = is_wanted(&mut wanted) => return Ok(Came::Less),
                };
                let Some(data) = next? else {
                    return Ok(Came::All);
                };
                let bytes = data.len() as u64;
                if received.saturating_add(bytes) > limits.resumable_max_append {
                    return Ok(Came::More);
                }
                let end = state.offset.saturating_add(bytes);
                bounds.check(end)?;
                if end > room {
                    room = state
                        .length
                        .unwrap_or(end.saturating_add(limits.reserve_step));
                    parts.reserve(image, room, state.offset).await?;
                }
                if end.saturating_sub(saved.0) > limits.reserve_step {
                    parts.save(image, &mut file, state).await?;
                    saved = (state.offset, state.crc32);
                    lease.renew().await?;
                }
                lease.reserve(end).await?;
                let written = file.write_all(&data).await;
                written.map_err(|error| StoreError::from_io(&error))?;
                state.advance(&data);
            }
        };
        let copied = copied.await;
        if let Err(error) = parts.save(image, &mut file, state).await {
            (state.offset, state.crc32) = saved;
            return Err(error.into());
        }
        // What was taken ahead; to take less never fails for want of room.
        let room = state.length.unwrap_or(state.offset);
        drop(parts.reserve(image, room, room).await);
        copied
    }

    /// Puts the whole into its store and makes the image active.
    async fn store(&self, image: Arc<Image>, state: &State, slot: Slot) -> Result<(), UploadError> {
        let (app, key) = (&self.app, image.id.to_string());
        let named = app.stores.get(&state.store).ok_or_else(|| {
            let text = format!("store {:?} is not configured", state.store);
            Broken::Store(StoreError::Unavailable(text))
        })?;
        if !app
            .staging
            .parts
            .is_intact(image.id, state)
            .await
            .map_err(Broken::from)?
        {
            let text = "the received parts are damaged on the node's disk: cancel the upload and start it again";
            return Err(Broken::Store(StoreError::Unavailable(text.to_owned())).into());
        }
        // What a process that was killed has put there.
        if !app
            .quarantine(named, image.id)
            .await
            .map_err(Broken::from)?
        {
            return Err(Broken::Store(StoreError::Exists).into());
        }
        let removed = objects::remove_key(named, &key).await;
        removed.map_err(Broken::from)?;
        let data = app.staging.parts.read(image.id, state.offset).await;
        let job = Job {
            image,
            registry: app.registry.clone(),
            store: named.clone(),
            declared: Some(state.offset),
            signature: self.request.signature.clone(),
            expected: self.request.expected.clone(),
            body: Body::from_stream(data.map_err(Broken::from)?),
            expects_continue: true,
            in_parts: true,
        };
        let (answer, outcome) = oneshot::channel();
        Task::new(Arc::clone(app), job, answer).run(slot).await;
        match outcome.await.unwrap_or(Err(UploadError::Unknown)) {
            // It is not the client that has sent too little here.
            Err(UploadError::Broken(broken @ (Broken::Cut { .. } | Broken::Idle(_)))) => {
                Err(Broken::Store(StoreError::Unavailable(broken.to_string())).into())
            }
            other => other,
        }
    }

    /// What an error means: the client may go on where it, the network or this node failed; data that
    /// must not be kept is not.
    async fn failed(&self, state: &mut State, error: UploadError) -> Outcome {
        let kept = matches!(
            error,
            UploadError::Broken(Broken::Cut { .. } | Broken::Idle(_) | Broken::Lost)
        );
        let told = (self.request.tell)(error);
        if kept || told.status >= 500 {
            return Outcome::Failed(told);
        }
        state.ended = Some(told.clone());
        let (app, part) = (&self.app, &self.part);
        if let Err(error) = app.staging.parts.end(part, state).await {
            tracing::warn!(image.id = %part.image, %error, "the parts of an upload stay for now");
        }
        // The reaper tries again.
        if let Err(error) = end(app, part, state).await {
            tracing::warn!(image.id = %part.image, %error, "a refused upload stays for now");
        }
        Outcome::Ended(told)
    }
}

/// What a request is told that comes once an upload is over: its outcome, if that is what it asks for.
pub fn again(request: &Append, state: &State) -> Outcome {
    match &state.ended {
        _ if request.offset != state.offset => Outcome::Elsewhere(state.offset),
        Some(told) if request.complete && request.coming == Some(0) => Outcome::Ended(told.clone()),
        Some(_) => Outcome::Over,
        None => Outcome::Gone,
    }
}

/// How much of a request came.
enum Came {
    /// All of it.
    All,
    /// More than it may bring.
    More,
    /// Somebody wants the state before the rest comes.
    Less,
}

async fn is_wanted(wanted: &mut watch::Receiver<usize>) {
    // The sender is the part's.
    if wanted.wait_for(|wanted| *wanted > 0).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Says that a task of this process has the upload, for as long as it is there.
struct Live<'a> {
    app: &'a App,
    upload: UploadId,
    lost: CancellationToken,
}

impl<'a> Live<'a> {
    fn new(app: &'a App, part: &Part) -> Self {
        let lost = CancellationToken::new();
        let live = (part.image, lost.clone());
        app.data.live.lock().insert(part.upload, live);
        Self {
            app,
            upload: part.upload,
            lost,
        }
    }
}

impl Drop for Live<'_> {
    fn drop(&mut self) {
        self.app.data.live.lock().remove(&self.upload);
    }
}

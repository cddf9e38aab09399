//! One chunk, read by its owner for all.

use std::{future::ready, io, pin::pin, sync::Arc};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::{Either, select},
    stream::{self, FuturesUnordered},
};
use glimpse_cache::{CHUNK_SIZE, ChunkName, Error, Permit, Source, Turn, Work};
use glimpse_registry::image::{Image, ImageId};
use http::{HeaderName, Request, StatusCode};
use tokio::time::{sleep, timeout};

use crate::{
    app::App,
    cluster::{Cluster, Messages, Peer, Purpose, messages},
    data::{
        locations::Locations,
        once::line::Line,
        places::{Class, Places, Reader},
        source::ChunkSource,
    },
};

/// In an answer: the id of the node to ask.
const NODE: HeaderName = HeaderName::from_static("node");
/// Another node is asked besides after this part of the time that an owner may be silent.
const HEDGE: u32 = 4;
/// Nodes that are asked at most whether they hold a chunk.
const MOST_ASKED: usize = 2;
/// Nodes that try in vain to read a chunk for all.
const MOST_TRIED: usize = 2;

/// A chunk that a node asks another one for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// Its name.
    pub(crate) name: ChunkName,
    /// Its bytes.
    pub(crate) length: u32,
    /// What may be done for it.
    pub(crate) effort: Effort,
    /// For whom it is read.
    pub(crate) reader: Reader,
}

/// What a node may do for a chunk that another one wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// To look.
    Held,
    /// To wait if it is on its way. Only for whom the owner has sent: others it may be waiting for.
    Coming,
    /// To read it from where this image has it.
    Read {
        /// The image.
        image: ImageId,
        /// The chunk's place in it.
        offset: u64,
        /// Who asks is not sent to another node: it was there.
        insists: bool,
    },
}

/// What another node gave.
pub(in crate::data) struct Given {
    pub(in crate::data) pieces: Vec<Bytes>,
    /// `node.name`
    pub(in crate::data) by: String,
}

impl Wanted {
    fn with(&self, effort: Effort) -> Self {
        Self {
            effort,
            ..self.clone()
        }
    }

    /// As it stands in a request.
    fn uri(&self) -> String {
        let effort = match self.effort {
            Effort::Held => "held".to_owned(),
            Effort::Coming => "coming".to_owned(),
            Effort::Read {
                image,
                offset,
                insists,
            } => {
                let how = if insists { "insist" } else { "read" };
                format!("{how}/{image}/{offset}")
            }
        };
        let (name, length, reader) = (hex::encode(self.name.0), self.length, self.reader.path());
        format!("/chunks/{name}/{length}/{effort}/{reader}")
    }

    /// Reads what [`Wanted::uri`] writes behind `/chunks/`.
    pub(crate) fn parse(mut parts: impl Iterator<Item = String>) -> Option<Self> {
        let name = blake3::Hash::from_hex(parts.next()?).ok()?;
        let length = parts.next()?.parse().ok()?;
        let effort = parts.next()?;
        let effort = match effort.as_str() {
            "held" => Effort::Held,
            "coming" => Effort::Coming,
            "read" | "insist" => Effort::Read {
                image: parts.next()?.parse().ok()?,
                offset: parts.next()?.parse().ok()?,
                insists: effort == "insist",
            },
            _ => return None,
        };
        Some(Self {
            name: ChunkName(*name.as_bytes()),
            length,
            effort,
            reader: Reader::parse(parts),
        })
    }
}

/// Asks those who are to read it before this node does: the next one whenever one does not answer, or is late, and the
/// first chunk wins. Where they take their time, another node may have it.
pub(in crate::data) async fn from_owners(
    app: &Arc<App>,
    owners: &[Peer],
    wanted: &Wanted,
    line: &Line,
) -> Option<Given> {
    let cluster = app.cluster.as_ref()?;
    let asked = pin!(async {
        let mut asked = FuturesUnordered::new();
        let (mut left, mut tried) = (owners.iter(), 0);
        loop {
            if let Some(node) = left.next() {
                line.asks(node);
                asked.push(async move { (node, ask(cluster, node, wanted).await) });
            }
            let told = if left.len() == 0 {
                asked.next().await
            } else {
                let turn = pin!(line.turn(owners.len() - left.len()));
                let Either::Left((told, _)) = select(asked.next(), turn).await else {
                    continue;
                };
                told
            };
            let (node, told) = told?;
            let laggard = line.heard(node);
            match told {
                Ok(Some(given)) => {
                    was_late(app, laggard, wanted);
                    return Some(given);
                }
                // It has tried. Another does for all, since failures pass, and then each node for itself.
                Ok(None) => tried += 1,
                Err(_) => {}
            }
            if tried == MOST_TRIED {
                return None;
            }
        }
    });
    let another = pin!(async {
        sleep(cluster.peer_timeout() / HEDGE).await;
        from_holder(app, wanted, false, line).await
    });
    match select(asked, another).await {
        Either::Left((given, _)) => given,
        Either::Right((Some(given), _)) => Some(given),
        Either::Right((None, asked)) => asked.await,
    }
}

/// Notes that a chunk came sooner from one who was asked for it after this one.
pub(in crate::data) fn was_late(app: &App, node: Option<Peer>, wanted: &Wanted) {
    // What nobody waits for gives way to others wherever it is asked for.
    if wanted.reader.class == Class::Prefetch {
        return;
    }
    if let (Some(cluster), Some(node)) = (&app.cluster, node) {
        cluster.was_late(&node);
    }
}

/// Asks those who seem to hold it. `was_learned`: one node has read the whole image for all, and may have it still.
pub(in crate::data) async fn from_holder(
    app: &Arc<App>,
    wanted: &Wanted,
    was_learned: bool,
    line: &Line,
) -> Option<Given> {
    let cluster = app.cluster.as_ref()?;
    let mut nodes = Vec::new();
    if let Effort::Read { image, .. } = wanted.effort
        && was_learned
    {
        nodes.extend(cluster.owners(&image.0).into_iter().next());
    }
    let others = app.data.holders.of(app, wanted.name).await;
    nodes.extend(
        others
            .into_iter()
            .filter(|node| !nodes.contains(node))
            .collect::<Vec<_>>(),
    );
    nodes.truncate(MOST_ASKED);
    let held = wanted.with(Effort::Held);
    for node in nodes {
        if let Ok(Ok(Some(given))) = timeout(line.patience(), ask(cluster, &node, &held)).await {
            return Some(given);
        }
    }
    None
}

/// A chunk that no store gives any more, from the cache of this node or of one of these.
pub(crate) async fn held_anywhere(
    app: &Arc<App>,
    name: ChunkName,
    length: u32,
    nodes: &[u64],
) -> Option<Vec<Bytes>> {
    let wanted = Wanted {
        name,
        length,
        effort: Effort::Held,
        reader: Reader {
            class: Class::Prefetch,
            ..Reader::default()
        },
    };
    if let Ok(bytes) = find(app, &wanted).await {
        return Some(vec![bytes]);
    }
    let cluster = app.cluster.as_ref()?;
    for node in cluster.others(None) {
        if nodes.contains(&node.raft_id)
            && let Ok(Ok(Some(given))) =
                timeout(cluster.patience(), ask(cluster, &node, &wanted)).await
        {
            return Some(given.pieces);
        }
    }
    None
}

/// `None`: it has no such chunk, and cannot read it. An error: it does not answer.
async fn ask(cluster: &Arc<Cluster>, node: &Peer, wanted: &Wanted) -> io::Result<Option<Given>> {
    let told = ask_once(cluster, node, wanted).await?;
    let Told::Ask(other) = told else {
        return Ok(told.given(node));
    };
    let others = cluster.others(None);
    if let Some(other) = others.into_iter().find(|peer| peer.raft_id == other)
        && let Ok(told) = ask_once(cluster, &other, &wanted.with(Effort::Coming)).await
        && let Some(given) = told.given(&other)
    {
        return Ok(Some(given));
    }
    let Effort::Read { image, offset, .. } = wanted.effort else {
        return Ok(None);
    };
    let insisted = wanted.with(Effort::Read {
        image,
        offset,
        insists: true,
    });
    Ok(ask_once(cluster, node, &insisted).await?.given(node))
}

/// What a node answers.
enum Told {
    Chunk(Vec<Bytes>),
    Nothing,
    /// The node with this id has it.
    Ask(u64),
}

impl Told {
    fn given(self, by: &Peer) -> Option<Given> {
        match self {
            Self::Chunk(pieces) => Some(Given {
                pieces,
                by: by.name.clone(),
            }),
            Self::Nothing | Self::Ask(_) => None,
        }
    }
}

async fn ask_once(cluster: &Arc<Cluster>, node: &Peer, wanted: &Wanted) -> io::Result<Told> {
    let asked = async {
        let request = Request::get(wanted.uri()).body(Body::empty());
        let request = request.map_err(io::Error::other)?;
        let answer = cluster.call(node.raft_id, Purpose::Chunk, request).await?;
        match answer.status() {
            StatusCode::OK => {}
            StatusCode::SEE_OTHER => {
                let other = answer.headers().get(NODE).and_then(|id| id.to_str().ok());
                let other = other.and_then(|id| id.parse().ok());
                return Ok(Told::Ask(other.ok_or(io::ErrorKind::InvalidData)?));
            }
            _ => return Ok(Told::Nothing),
        }
        let mut messages = Messages::new(answer.into_body(), cluster.peer_timeout());
        let Some(pieces) = messages.next(CHUNK_SIZE as usize).await? else {
            return Ok(Told::Nothing);
        };
        messages.end().await?;
        io::Result::Ok(Told::Chunk(pieces))
    };
    let told = asked.await;
    cluster.heard(node, told.as_ref().err());
    told
}

/// The answer to the node `from`: the chunk, or nothing, or where to ask.
pub(crate) fn answer(app: &Arc<App>, wanted: Wanted, from: u64) -> Response {
    if matches!(wanted.effort, Effort::Read { insists: false, .. })
        && let Some(other) = app.data.holders.refer(wanted.name, from)
        && app.cache.has_or_gets(wanted.name)
    {
        let mut answer = Response::new(Body::empty());
        *answer.status_mut() = StatusCode::SEE_OTHER;
        answer.headers_mut().insert(NODE, other.into());
        return answer;
    }
    Response::new(give(app, wanted))
}

fn give(app: &Arc<App>, wanted: Wanted) -> Body {
    let app = Arc::clone(app);
    let chunk = async move {
        let found = find(&app, &wanted).await;
        let found = found.inspect_err(|error| {
            tracing::debug!(chunk = ?wanted.name, error, "another node does not get a chunk");
        });
        let bytes = found.ok()?;
        app.data.counters.bytes_to_nodes.add(bytes.len() as u64);
        Some(bytes)
    };
    messages::body(stream::once(chunk).filter_map(ready))
}

async fn find(app: &Arc<App>, wanted: &Wanted) -> Result<Bytes, String> {
    if let Some(bytes) = app.cache.get(wanted.name) {
        return Ok(bytes);
    }
    let (name, length) = (wanted.name, wanted.length);
    // Its disk may hang, or it may still be on its way here; who asks has other ways.
    let here = async || {
        let nowhere = Nowhere {
            checks: Arc::clone(&app.data.checks),
            reader: wanted.reader.clone(),
        };
        let held = app.cache.chunk(name, length, Arc::new(nowhere), Turn::Due);
        let held = timeout(app.config.cache.peer_timeout, held).await;
        held.map_err(|_| "it is not at hand yet".to_owned())
    };
    let read = async |image: Arc<Image>, offset| {
        let locations = Locations::of(&image, &app.stores, &[]);
        let locations = Arc::new(locations.wanted_by(wanted.reader.clone()));
        let source = ChunkSource::for_another(Arc::clone(app), locations, name, offset);
        app.cache
            .chunk(name, length, Arc::new(source), Turn::Due)
            .await
    };
    let found = match wanted.effort {
        Effort::Held if app.cache.count_held(&[name]) > 0 => here().await?,
        Effort::Coming if app.cache.has_or_gets(name) => here().await?,
        Effort::Held | Effort::Coming => return Err("it is not held".to_owned()),
        Effort::Read { image, offset, .. } => {
            let known = app.registry.read_local().image(image).ok().flatten();
            let mut found = match &known {
                Some(known) => read(Arc::clone(known), offset).await,
                None => Err(Error::Source("there is no such image".to_owned())),
            };
            if found.is_err()
                && let Some(now) = newer(app, image, known.as_deref()).await
            {
                found = read(now, offset).await;
            }
            found
        }
    };
    Ok(found.map_err(|error| error.to_string())?.bytes)
}

/// The record as it is now, if this node had not heard of it, or of where its data lies now.
async fn newer(app: &App, id: ImageId, known: Option<&Image>) -> Option<Arc<Image>> {
    let now = app.registry.read().await.ok()?.image(id).ok()??;
    let is_news = known.is_none_or(|known| known.locations != now.locations);
    is_news.then_some(now)
}

/// For a chunk that is wanted only if it is held.
struct Nowhere {
    checks: Arc<Places>,
    reader: Reader,
}

impl Source for Nowhere {
    async fn permit(&self, work: Work) -> Option<Permit> {
        match work {
            Work::Check => Some(Box::new(self.checks.take(&self.reader).await)),
            Work::Read => None,
        }
    }

    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        Err("it is not held any more".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_for_is_read_as_it_was_written() {
        let (image, offset) = (ImageId([7; 16]), 1 << 40);
        for effort in [
            Effort::Held,
            Effort::Coming,
            Effort::Read {
                image,
                offset,
                insists: false,
            },
            Effort::Read {
                image,
                offset,
                insists: true,
            },
        ] {
            let wanted = Wanted {
                name: ChunkName([3; 32]),
                length: 17,
                effort,
                reader: Reader::default(),
            };
            let uri = wanted.uri();
            let parts = uri.split('/').skip(2).map(str::to_owned);
            assert_eq!(Wanted::parse(parts), Some(wanted), "{uri}");
        }
        for wrong in ["", "ab/1", &format!("{}/1/read", "0".repeat(64))] {
            assert_eq!(Wanted::parse(wrong.split('/').map(str::to_owned)), None);
        }
    }
}

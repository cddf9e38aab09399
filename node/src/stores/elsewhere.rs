//! A store of files in a cluster. Its directory may be one that all nodes mount, or each node has its own: what is
//! not in this one's is asked for from the others, first from the one that a location names.

use std::{io, ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use glimpse_replication::planted::is_planted;
use glimpse_store::{Capabilities, Listed, Result, Stat, Store, StoreError, Write};
use http::{HeaderName, Method, Request, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use crate::cluster::{Cluster, Peer, Purpose};

/// In an answer: the bytes of an object,
pub(crate) const SIZE: HeaderName = HeaderName::from_static("object-size");
/// and whether the store found it in its directory (1).
pub(crate) const FOREIGN: HeaderName = HeaderName::from_static("object-foreign");

/// How long another node's disk may take where the store has no `timeout`.
const SLOW_DISK: Duration = Duration::from_secs(60);

/// The other nodes, as far as a store needs them. The simulation has its own.
#[async_trait]
pub(crate) trait Peers: Send + Sync {
    /// Of this node.
    fn name(&self) -> String;
    /// The one of that name first.
    fn others(&self, first: Option<&str>) -> Vec<Peer>;
    /// Whether that one answers, as far as is known.
    fn answers(&self, peer: &Peer) -> bool;
    /// One request, which `cluster::answering` answers there.
    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response>;
}

#[async_trait]
impl Peers for Arc<Cluster> {
    fn name(&self) -> String {
        Cluster::name(self)
    }

    fn others(&self, first: Option<&str>) -> Vec<Peer> {
        Cluster::others(self, first)
    }

    fn answers(&self, peer: &Peer) -> bool {
        Cluster::answers(self, peer)
    }

    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response> {
        Cluster::call(self, node, Purpose::Data, request).await
    }
}

/// The store as the cluster has it.
#[derive(Clone)]
pub struct Elsewhere {
    name: String,
    own: Arc<dyn Store>,
    cluster: Arc<dyn Peers>,
    /// How long a node may take to begin an answer, its disk included.
    patience: Duration,
    /// Who is asked first.
    holder: Option<String>,
    /// Nobody else is.
    is_exact: bool,
    /// Whose part is not looked at, this node's or another one's.
    without: Option<String>,
}

impl Elsewhere {
    /// `own` is this node's part; its calls take `timeout` at most, where there is one, and so do those of the
    /// others, who are reached within `patience`.
    pub(crate) fn new(
        name: &str,
        own: Arc<dyn Store>,
        cluster: Arc<dyn Peers>,
        timeout: Option<Duration>,
        patience: Duration,
    ) -> Self {
        Self {
            name: name.to_owned(),
            own,
            patience: timeout.unwrap_or(SLOW_DISK) + patience,
            cluster,
            holder: None,
            is_exact: false,
            without: None,
        }
    }

    /// This node's part.
    pub fn own(&self) -> &Arc<dyn Store> {
        &self.own
    }

    /// The name of this node, for locations.
    pub fn node(&self) -> String {
        self.cluster.name()
    }

    /// The same for who looks for what that node has put there.
    pub fn held_by(&self, node: &str) -> Self {
        Self {
            holder: Some(node.to_owned()),
            ..self.clone()
        }
    }

    /// That node's part alone. Of one that is no member any more it is empty.
    pub fn part_of(&self, node: &str) -> Arc<dyn Store> {
        if node == self.node() {
            return Arc::clone(&self.own);
        }
        Arc::new(Self {
            is_exact: !is_planted("one node's copy is taken for another's"),
            without: Some(self.node())
                .filter(|_| !is_planted("one node's copy is taken for another's")),
            ..self.held_by(node)
        })
    }

    /// Whether that node is known not to answer.
    pub fn is_silent(&self, node: &str) -> bool {
        let others = self.cluster.others(None);
        others
            .iter()
            .any(|peer| peer.name == node && !self.cluster.answers(peer))
    }

    /// The same without this node's part, for who was given something else there than the holder has put; `None`: that
    /// is this node.
    pub fn away(&self, holder: &str) -> Option<Self> {
        (holder != self.node()).then(|| Self {
            without: Some(self.node()),
            ..self.held_by(holder)
        })
    }

    /// Whether there is an object at `url` for those who do without that node.
    pub async fn is_there_without(&self, node: &str, url: &str) -> Result<bool> {
        let others = Self {
            without: Some(node.to_owned()),
            ..self.clone()
        };
        match others.stat(url).await {
            Ok(_) => Ok(true),
            Err(StoreError::NotFound | StoreError::BadLocation) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes what other nodes have put under a key, as far as they can be reached. What is left is an orphan
    /// there.
    pub async fn remove_key(&self, key: &str) {
        for node in self.cluster.others(None) {
            let removed = self.ask(node.raft_id, Method::DELETE, "keys", key, None);
            match removed.await {
                Ok(_) | Err(StoreError::NotFound) => {}
                Err(error) => {
                    tracing::info!(store = self.name, key, peer.name = node.name, %error, "what was put may stay");
                }
            }
        }
    }

    /// Whether this node's part is the one that is left out.
    fn is_away(&self) -> bool {
        let without = self.without.as_ref();
        without.is_some_and(|name| *name == self.node())
    }

    /// Asks the others one after the other. `own`: why this node cannot do it.
    async fn find(
        &self,
        own: StoreError,
        method: Method,
        url: &str,
        range: Option<&Range<u64>>,
    ) -> Result<Response> {
        let mut failure = match own {
            StoreError::BadLocation => StoreError::NotFound,
            StoreError::NotFound | StoreError::Unavailable(_) | StoreError::Denied(_) => own,
            StoreError::Exists
            | StoreError::Full
            | StoreError::KeptFree
            | StoreError::Unsupported(_)
            | StoreError::InUse
            | StoreError::Damaged(_) => return Err(own),
        };
        let mut others = self.cluster.others(self.holder.as_deref());
        others.retain(|node| Some(&node.name) != self.without.as_ref());
        others.retain(|node| !self.is_exact || Some(&node.name) == self.holder.as_ref());
        for node in others {
            let asked = self.ask(node.raft_id, method.clone(), "objects", url, range);
            match asked.await {
                Ok(response) => return Ok(response),
                Err(StoreError::NotFound) => {}
                Err(error) => {
                    failure = StoreError::Unavailable(format!("node {}: {error}", node.name));
                }
            }
        }
        Err(failure)
    }

    async fn ask(
        &self,
        node: u64,
        method: Method,
        kind: &str,
        what: &str,
        range: Option<&Range<u64>>,
    ) -> Result<Response> {
        let escaped = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let mut uri = format!("/{kind}/{}/{}", escaped(&self.name), escaped(what));
        if let Some(Range { start, end }) = range {
            uri.push_str(&format!("?{start}-{end}"));
        }
        let request = Request::builder().method(method).uri(uri);
        let request = request
            .body(Body::empty())
            .map_err(|_| StoreError::BadLocation)?;
        let asked = timeout(self.patience, self.cluster.call(node, request));
        let response = asked.await.unwrap_or_else(|late| Err(late.into()));
        let response =
            response.map_err(|error: io::Error| StoreError::Unavailable(error.to_string()))?;
        match response.status() {
            StatusCode::OK => Ok(response),
            other => Err(error(other)),
        }
    }
}

/// How a node is told why it does not get something.
pub(crate) fn status(error: &StoreError) -> StatusCode {
    match error {
        StoreError::NotFound | StoreError::BadLocation => StatusCode::NOT_FOUND,
        StoreError::Denied(_) => StatusCode::FORBIDDEN,
        StoreError::InUse => StatusCode::CONFLICT,
        StoreError::Damaged(_) => StatusCode::UNPROCESSABLE_ENTITY,
        StoreError::Unsupported(_) => StatusCode::BAD_REQUEST,
        StoreError::Exists
        | StoreError::Full
        | StoreError::KeptFree
        | StoreError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn error(status: StatusCode) -> StoreError {
    let text = || format!("it answers {status}");
    match status {
        StatusCode::NOT_FOUND => StoreError::NotFound,
        StatusCode::FORBIDDEN => StoreError::Denied(text()),
        StatusCode::CONFLICT => StoreError::InUse,
        StatusCode::UNPROCESSABLE_ENTITY => StoreError::Damaged(text()),
        _ => StoreError::Unavailable(text()),
    }
}

#[async_trait]
impl Store for Elsewhere {
    fn kind(&self) -> &'static str {
        self.own.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.own.capabilities()
    }

    fn problem(&self) -> Option<String> {
        self.own.problem()
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.own.urls(key)
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        self.own.put(key, size).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        let own = match self.is_away() {
            true => StoreError::NotFound,
            false => match self.own.get(url, range.clone()).await {
                Ok(data) => return Ok(data),
                Err(error) => error,
            },
        };
        let response = self.find(own, Method::GET, url, Some(&range)).await?;
        let (data, patience) = (response.into_body().into_data_stream(), self.patience);
        // A body that is cut short is an error: its length was announced.
        let pieces = stream::try_unfold(data, move |mut data| async move {
            let broken = |error: String| StoreError::Unavailable(error);
            match timeout(patience, data.next()).await {
                Ok(Some(Ok(piece))) => Ok(Some((piece, data))),
                Ok(Some(Err(error))) => Err(broken(error.to_string())),
                Ok(None) => Ok(None),
                Err(late) => Err(broken(late.to_string())),
            }
        });
        Ok(pieces.boxed())
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let own = match self.is_away() {
            true => StoreError::NotFound,
            false => match self.own.stat(url).await {
                Ok(stat) => return Ok(stat),
                Err(error) => error,
            },
        };
        let response = self.find(own, Method::HEAD, url, None).await?;
        let number = |name| crate::http::fields::integer(response.headers(), &name);
        Ok(Stat {
            size: number(SIZE).ok_or(StoreError::NotFound)?,
            foreign: number(FOREIGN) == Some(1),
            parts: None,
        })
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let own = match self.is_away() {
            true => Err(StoreError::NotFound),
            false => self.own.delete(url).await,
        };
        match own {
            Ok(()) => Ok(()),
            Err(own) => self.find(own, Method::DELETE, url, None).await.map(drop),
        }
    }

    /// This node's part.
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        self.own.list().await
    }

    /// In this node's part.
    async fn remove_unfinished(&self) -> Result<u64> {
        self.own.remove_unfinished().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_means_the_same_on_both_sides() {
        for told in [
            StoreError::NotFound,
            StoreError::InUse,
            StoreError::Denied(String::new()),
            StoreError::Damaged(String::new()),
            StoreError::Unavailable(String::new()),
        ] {
            let heard = error(status(&told));
            assert_eq!(
                std::mem::discriminant(&heard),
                std::mem::discriminant(&told),
                "{told:?}"
            );
        }
        // Another directory than this one's.
        assert!(matches!(
            error(status(&StoreError::BadLocation)),
            StoreError::NotFound
        ));
    }
}

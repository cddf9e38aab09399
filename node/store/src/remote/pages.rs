//! Streams a server's paginated listing of objects or uploads. Each page gives the marker at which the next one starts.

use std::{collections::HashSet, hash::Hash};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

use crate::{Result, StoreError, layers::Retry};

/// The items of one page, and the marker of the next page if there is one.
pub(crate) type Page<T, M> = (Vec<T>, Option<M>);

/// Streams the items of all pages, starting with the empty marker. A page that returns an already seen marker is
/// retried like a failed request, so no item appears twice and the listing cannot loop forever.
pub(crate) fn stream_paginated_listing<T, M, F>(
    retry: Retry,
    page: impl Fn(M) -> F + Send + Sync + 'static,
) -> BoxStream<'static, Result<T>>
where
    T: Send + 'static,
    M: Default + Clone + Eq + Hash + Send + Sync + 'static,
    F: Future<Output = Result<Page<T, M>>> + Send + 'static,
{
    let first = (page, HashSet::new(), Some(M::default()));
    let pages = stream::try_unfold(first, move |(page, mut seen, marker)| async move {
        let Some(marker) = marker else {
            return Ok(None);
        };
        seen.insert(marker.clone());
        let new = retry.run(|| async {
            match page(marker.clone()).await? {
                (_, Some(next)) if seen.contains(&next) => {
                    Err(StoreError::unavailable("its listing repeats a page"))
                }
                new => Ok(new),
            }
        });
        let (items, next) = new.await?;
        Ok::<_, StoreError>(Some((stream::iter(items).map(Ok), (page, seen, next))))
    });
    pages.try_flatten().boxed()
}

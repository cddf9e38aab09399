//! A listing that comes page by page, each after a marker that the one before gave.

use std::{collections::HashSet, hash::Hash};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

use crate::{Result, StoreError, layers::Retry};

/// Items, and the marker of the next page if there is one.
pub(crate) type Page<T, M> = (Vec<T>, Option<M>);

/// The items of all pages, from that after the empty marker on. A page that came before is asked for again, as one that
/// failed is: no item comes twice, and no listing goes round for ever.
pub(crate) fn all<T, M, F>(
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

//! Creates the images of a run through the standard Image API and removes them afterwards. The images are identified by
//! their tags.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use reqwest::Method;
use serde_json::json;
use tokio::{task::JoinSet, time::timeout};

use super::{
    content::Content,
    origin::Origin,
    progress,
    request::{Failure, Image, RequestTimings},
    target::Target,
};

/// The tag on every image that the harness creates.
pub(crate) const TAG: &str = "glimpse-bench";

/// Number of images that are created, read or removed concurrently.
const CONCURRENCY: usize = 4;

/// Minimum speed of a setup upload or download, in bytes per second. Slower transfers time out.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

/// Timeout for a short request, and the base timeout for a transfer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates images that carry the tags of one run.
#[derive(Clone)]
pub(crate) struct ImageFactory {
    /// The tag that is unique to this run.
    pub(crate) tag: String,
    seed: u64,
    target: Arc<Target>,
}

impl ImageFactory {
    pub(crate) fn new(target: &Arc<Target>, seed: u64) -> Self {
        // The tag selects the images to remove, so it must differ between runs even if the seed is the same.
        let run = uuid::Uuid::new_v4().simple().to_string();
        Self {
            tag: format!("{TAG}-{}", &run[..12]),
            seed,
            target: Arc::clone(target),
        }
    }

    /// Creates an image record without data. The image's content is derived from the seed and `number`.
    pub(crate) async fn create(&self, number: u64, size: u64) -> Result<Image, Failure> {
        let body = json!({
            "name": format!("{}-{number}", self.tag),
            "disk_format": "raw",
            "container_format": "bare",
            "visibility": "private",
            "tags": [TAG, self.tag],
        });
        let answer = self
            .target
            .call(Method::POST, "/v2/images", Some(&body))
            .await?;
        let id = answer["id"].as_str().ok_or_else(|| Failure::new("no id"))?;
        Ok(Image {
            id: id.to_owned(),
            size,
            content: Content(
                self.seed
                    .wrapping_add(number)
                    .wrapping_mul(0xD6E8_FEB8_6659_FD93),
            ),
        })
    }

    /// Creates all images of a run. If `size` is 0 they get no data. Otherwise each gets a location at `origin` if
    /// there is one, or else its data is uploaded.
    pub(crate) async fn populate(
        &self,
        count: u32,
        size: u64,
        origin: Option<&Arc<Origin>>,
    ) -> Result<Vec<Image>> {
        let bar = progress::step_bar("creating images", count.into());
        let all = run_concurrently(0..count, |number| {
            let maker = self.clone();
            let origin = origin.cloned();
            let bar = bar.clone();
            async move {
                let image = timeout(REQUEST_TIMEOUT, maker.create(number.into(), size)).await??;
                match origin {
                    _ if size == 0 => {}
                    Some(origin) => {
                        add_location(&maker.target, &image, &origin.url(&image)).await?
                    }
                    None => timeout(transfer_timeout(size), maker.target.upload(&image)).await??,
                }
                bar.inc(1);
                anyhow::Ok((number, image))
            }
        });
        let mut all = all.await.context("creating an image")?;
        bar.finish_and_clear();
        all.sort_by_key(|(number, _)| *number);
        Ok(all.into_iter().map(|(_, image)| image).collect())
    }

    /// Removes all images that this run created.
    pub(crate) async fn remove_all(&self) -> Result<()> {
        remove(&self.target, &self.tag).await.map(drop)
    }
}

/// Reads and verifies every image once.
pub(crate) async fn read_all(target: &Arc<Target>, images: &[Image]) -> Result<()> {
    let bar = progress::step_bar("reading each image once", images.len() as u64);
    run_concurrently(images.to_vec(), |image| {
        let target = Arc::clone(target);
        let bar = bar.clone();
        async move {
            let mut watch = RequestTimings::from_due_time(Instant::now());
            timeout(
                transfer_timeout(image.size),
                target.read(&image, None, &mut watch),
            )
            .await??;
            bar.inc(1);
            anyhow::Ok(())
        }
    })
    .await
    .context("reading an image before the run")?;
    bar.finish_and_clear();
    Ok(())
}

/// Counts the existing images that the harness created, up to one page of 1000.
pub(crate) async fn count_leftovers(target: &Target) -> Result<usize> {
    Ok(list_tagged(target, TAG).await?.len())
}

/// Removes all images with `tag` and returns how many were removed.
pub(crate) async fn remove(target: &Arc<Target>, tag: &str) -> Result<usize> {
    let mut removed = 0;
    // Always fetch the first page of the image list: once its images are deleted, the next ones move up to it.
    loop {
        let ids = list_tagged(target, tag).await?;
        if ids.is_empty() {
            return Ok(removed);
        }
        let bar = progress::step_bar("removing images", ids.len() as u64);
        let outcomes = run_concurrently(ids, |id| {
            let target = Arc::clone(target);
            let bar = bar.clone();
            async move {
                let path = format!("/v2/images/{id}");
                let done =
                    timeout(REQUEST_TIMEOUT, target.call(Method::DELETE, &path, None)).await?;
                bar.inc(1);
                // An image that is already gone counts as removed.
                anyhow::Ok(done.err().filter(|failure| failure.kind != "status 404"))
            }
        });
        let outcomes = outcomes.await?;
        bar.finish_and_clear();
        let tried = outcomes.len();
        let failures: Vec<Failure> = outcomes.into_iter().flatten().collect();
        // Give up only if every deletion on this page failed. Otherwise the failed images are listed again and retried.
        if let Some(failure) = failures.first()
            && failures.len() == tried
        {
            bail!("{tried} images could not be removed: {failure}");
        }
        removed += tried - failures.len();
    }
}

async fn list_tagged(target: &Target, tag: &str) -> Result<Vec<String>> {
    let path = format!("/v2/images?tag={tag}&limit=1000");
    let page = timeout(REQUEST_TIMEOUT, target.call(Method::GET, &path, None)).await??;
    let images = page["images"]
        .as_array()
        .context("the response has no image list")?;
    let ids = images.iter().filter_map(|image| image["id"].as_str());
    Ok(ids.map(str::to_owned).collect())
}

/// Adds `url` as the image's location and waits until the image is active. Tries the older `PATCH` call first and falls
/// back to the newer `POST` to `locations`.
async fn add_location(target: &Target, image: &Image, url: &str) -> Result<()> {
    let path = format!("/v2/images/{}", image.id);
    let value = json!({"url": url, "metadata": {}});
    let older = json!([{"op": "add", "path": "/locations/-", "value": value}]);
    let done = timeout(
        REQUEST_TIMEOUT,
        target.call(Method::PATCH, &path, Some(&older)),
    )
    .await?;
    if let Err(refused) = done {
        let newer = json!({"url": url});
        let path = format!("{path}/locations");
        let done = timeout(
            REQUEST_TIMEOUT,
            target.call(Method::POST, &path, Some(&newer)),
        )
        .await?;
        done.with_context(|| {
            format!("the service rejected the location {url}: PATCH: {refused}; POST")
        })?;
    }
    let end = Instant::now() + transfer_timeout(image.size);
    loop {
        let record = timeout(REQUEST_TIMEOUT, target.call(Method::GET, &path, None)).await??;
        match record["status"].as_str() {
            Some("active") if record["size"] == image.size => return Ok(()),
            Some("active") => bail!("the service reports the wrong size for {url}"),
            _ => ensure!(
                Instant::now() < end,
                "the image did not become active: {record}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn transfer_timeout(size: u64) -> Duration {
    REQUEST_TIMEOUT + Duration::from_secs(size / MIN_BYTES_PER_SECOND)
}

/// Runs `work` on every item with limited concurrency, and stops at the first error.
async fn run_concurrently<I, T, F>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> F,
) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut done = Vec::new();
    for item in items {
        if running.len() >= CONCURRENCY
            && let Some(one) = running.join_next().await
        {
            done.push(one??);
        }
        running.spawn(work(item));
    }
    while let Some(one) = running.join_next().await {
        done.push(one??);
    }
    Ok(done)
}

//! Creates the images of a run through the standard Image API. `cleanup` finds them again by their names and tags.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use reqwest::Method;
use serde_json::json;
use tokio::{task::JoinSet, time::timeout};

use super::{
    content::{DataKind, ImageData, derive_key},
    origin::Origin,
    progress,
    request::{Failure, Image, NewImage, RequestTimings},
    target::Target,
};

/// The tag on every image that the harness creates.
pub(crate) const TAG: &str = "glimpse-bench";

/// Number of hexadecimal digits that follow [`TAG`] in the tag of a run.
pub(crate) const RUN_ID_DIGITS: usize = 12;

/// Number of images that are created, read or removed concurrently.
const CONCURRENCY: usize = 4;

/// Minimum speed of a setup upload or download, in bytes per second. Slower transfers time out.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

/// Timeout for a short request, and the base timeout for a transfer.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates images that carry the tags of one run.
#[derive(Clone)]
pub(crate) struct ImageFactory {
    /// The tag that is unique to this run.
    pub(crate) tag: String,
    seed: u64,
    kind: DataKind,
    target: Arc<Target>,
}

impl ImageFactory {
    pub(crate) fn new(target: &Arc<Target>, seed: u64, kind: DataKind) -> Self {
        // The tag selects the images to remove, so it must differ between runs even if the seed is the same.
        let run = uuid::Uuid::new_v4().simple().to_string();
        Self {
            tag: format!("{TAG}-{}", &run[..RUN_ID_DIGITS]),
            seed,
            kind,
            target: Arc::clone(target),
        }
    }

    /// Gives the images that are created from now on other data than the earlier ones with the same numbers.
    pub(crate) fn change_data(&mut self) {
        self.seed = derive_key(self.seed, u64::MAX);
    }

    /// Creates an image record without data, and returns its ID. Its name is the run's tag and `suffix`.
    pub(crate) async fn create_record(
        &self,
        suffix: &str,
        further_tag: Option<&str>,
    ) -> Result<String, Failure> {
        let mut tags = vec![TAG, self.tag.as_str()];
        tags.extend(further_tag);
        let body = json!({
            "name": format!("{}-{suffix}", self.tag),
            "disk_format": "raw",
            "container_format": "bare",
            "visibility": "private",
            "tags": tags,
        });
        let answer = self
            .target
            .call(Method::POST, "/v2/images", Some(&body))
            .await?;
        let id = answer["id"].as_str().ok_or_else(|| Failure::new("no id"))?;
        Ok(id.to_owned())
    }

    /// Creates an image without uploading its data, which is derived from the seed and `number`.
    pub(crate) async fn create(&self, number: u64, size: u64) -> Result<NewImage, Failure> {
        let id = self.create_record(&number.to_string(), None).await?;
        let data = ImageData {
            key: derive_key(self.seed, number),
            kind: self.kind,
        };
        Ok(NewImage { id, size, data })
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
        Ok(all.into_iter().map(|(_, image)| image.into()).collect())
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

/// Adds `url` as the image's location and waits until the image is active. Tries the older `PATCH` call first and falls
/// back to the newer `POST` to `locations`.
async fn add_location(target: &Target, image: &NewImage, url: &str) -> Result<()> {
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
pub(crate) async fn run_concurrently<I, T, F>(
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

//! Measures the CPU and memory use of the service, from `/proc` for local processes or from its metrics endpoint.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{login::Connection, process, target::redact_url};

/// Where one server's CPU and memory use is read from.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    /// A local process and its descendants, given as a PID or as the path of a PID file.
    Process(String),
    /// The URL of metrics in the Prometheus text format.
    Metrics(String),
}

/// The metric names to look for, with the standard name first.
const CPU_METRICS: [&str; 1] = ["process_cpu_seconds_total"];
const RSS_METRICS: [&str; 2] = ["process_resident_memory_bytes", "process_resident_bytes"];

/// Tracks the combined CPU and memory use of the servers.
pub(crate) struct Usage {
    sources: Vec<Source>,
    client: reqwest::Client,
    /// The CPU seconds of each source at its last reading.
    last: Vec<Option<f64>>,
    /// Total CPU seconds used since the first reading, or `None` if no source reports CPU time.
    pub(crate) cpu_seconds: Option<f64>,
    pub(crate) resident_bytes: Option<u64>,
}

impl Usage {
    /// `connection` supplies the trusted CA certificates.
    pub(crate) fn from_sources(sources: Vec<Source>, connection: &Connection) -> Result<Self> {
        let urls = sources.iter().filter_map(|source| match source {
            Source::Metrics(url) => Some(url.clone()),
            Source::Process(_) => None,
        });
        let client = connection.client(&urls.collect::<Vec<_>>())?;
        let client = client.timeout(Duration::from_secs(2));
        Ok(Self {
            last: vec![None; sources.len()],
            sources,
            client: client.build()?,
            cpu_seconds: None,
            resident_bytes: None,
        })
    }

    /// Fails if any source cannot be read.
    pub(crate) async fn check(&self) -> Result<()> {
        for source in &self.sources {
            let read = source.read(&self.client).await;
            read.with_context(|| source.to_string())?;
        }
        Ok(())
    }

    /// Takes a new reading. If a CPU counter has decreased, the server is assumed to have restarted from 0.
    pub(crate) async fn refresh(&mut self) {
        let mut resident = None;
        for (source, last) in self.sources.iter().zip(&mut self.last) {
            // The server may be down temporarily.
            let Ok((cpu, bytes)) = source.read(&self.client).await else {
                continue;
            };
            if let Some(now) = cpu {
                let used = last.map_or(0.0, |last| if now >= last { now - last } else { now });
                *self.cpu_seconds.get_or_insert(0.0) += used;
                *last = Some(now);
            }
            if let Some(bytes) = bytes {
                *resident.get_or_insert(0) += bytes as u64;
            }
        }
        self.resident_bytes = resident;
    }
}

impl Source {
    /// Returns the CPU seconds and resident bytes. At least one of them is present.
    async fn read(&self, client: &reqwest::Client) -> Result<(Option<f64>, Option<f64>)> {
        match self {
            Self::Process(name) => {
                let pid = process_id(name)?;
                let resident = process::rss(pid) as f64;
                Ok((Some(process::cpu_seconds(pid)), Some(resident)))
            }
            Self::Metrics(url) => {
                let answer = client.get(url).send().await?.error_for_status()?;
                let text = answer.text().await?;
                let found = (
                    find_metric(&text, &CPU_METRICS),
                    find_metric(&text, &RSS_METRICS),
                );
                let cpu = CPU_METRICS[0];
                let resident = RSS_METRICS[0];
                ensure!(
                    found != (None, None),
                    "the metrics have neither {cpu} nor {resident}"
                );
                Ok(found)
            }
        }
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Process(name) => write!(f, "--pid {name}"),
            Self::Metrics(url) => write!(f, "--metrics {}", redact_url(url)),
        }
    }
}

/// Resolves a PID or the path of a PID file, and checks that the process exists.
fn process_id(name: &str) -> Result<u32> {
    let pid = match name.parse() {
        Ok(pid) => pid,
        Err(_) => {
            let text = std::fs::read_to_string(name)?;
            text.trim()
                .parse()
                .context("the file does not contain a process ID")?
        }
    };
    let runs = Path::new(&format!("/proc/{pid}")).exists();
    ensure!(runs, "there is no process {pid}");
    Ok(pid)
}

/// Returns the value of the first of `names` that appears in `text` without labels.
fn find_metric(text: &str, names: &[&str]) -> Option<f64> {
    names.iter().find_map(|name| {
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.split(' ').next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_match_by_full_name() {
        let text = "# TYPE process_resident_bytes gauge\nprocess_resident_bytes_x 1\nprocess_resident_bytes 42\n\
                    process_cpu_seconds_total 1.5 1700000000\n";
        assert_eq!(find_metric(text, &RSS_METRICS), Some(42.0));
        assert_eq!(find_metric(text, &CPU_METRICS), Some(1.5));
        assert_eq!(find_metric("", &CPU_METRICS), None);
    }
}

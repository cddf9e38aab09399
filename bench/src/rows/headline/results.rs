//! The saved results of one binary on one kind of machine: a file for each row, in `headline/HASH`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::Figure;
use crate::process;

/// The number of hexadecimal digits of its SHA-256 that name a binary, here and in `tests/cloud/run.sh`.
const HASH_DIGITS: usize = 16;

pub(super) struct Results {
    pub(super) dir: PathBuf,
    /// The output of `glimpse --version`, which names the commit.
    pub(super) version: String,
    pub(super) processor: String,
}

#[derive(Deserialize, Serialize)]
struct SavedRow {
    processor: String,
    figures: Vec<Figure>,
}

impl Results {
    pub(super) fn open(bench_dir: &Path, binary: &Path) -> Result<Self> {
        let dir = bench_dir.join("headline").join(hash_binary(binary)?);
        fs::create_dir_all(&dir)?;
        println!("results: {}", dir.display());
        let version = process::output(Command::new(binary).arg("--version"))?;
        Ok(Self {
            dir,
            version: version.trim().to_owned(),
            processor: describe_processor()?,
        })
    }

    pub(super) fn save(&self, id: &str, figures: &[Figure]) -> Result<()> {
        let row = SavedRow {
            processor: self.processor.clone(),
            figures: figures.to_vec(),
        };
        let partial = self.dir.join("partial");
        fs::write(&partial, serde_json::to_vec_pretty(&row)?)?;
        Ok(fs::rename(partial, self.dir.join(format!("{id}.json")))?)
    }

    /// Returns the figures of a row. There are none unless it was measured on this kind of processor.
    pub(super) fn load(&self, id: &str) -> Result<Vec<Figure>> {
        let file = self.dir.join(format!("{id}.json"));
        if !file.exists() {
            return Ok(Vec::new());
        }
        let row: SavedRow = serde_json::from_slice(&fs::read(&file)?)
            .with_context(|| file.display().to_string())?;
        Ok(if row.processor == self.processor {
            row.figures
        } else {
            Vec::new()
        })
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.load(id).is_ok_and(|figures| !figures.is_empty())
    }
}

pub(super) fn hash_binary(binary: &Path) -> Result<String> {
    let line = process::output(Command::new("sha256sum").stdin(fs::File::open(binary)?))?;
    Ok(line.chars().take(HASH_DIGITS).collect())
}

/// Returns the number of cores and their model, in the same words as `tests/cloud/bench.py`.
fn describe_processor() -> Result<String> {
    let info = fs::read_to_string("/proc/cpuinfo")?;
    let cores = info
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name\t: "));
    Ok(format!(
        "{cores} cores of {}",
        model.unwrap_or(std::env::consts::ARCH)
    ))
}

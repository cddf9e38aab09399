//! An edge: this program before another Image API, with a cache and without a registry (`ops/EDGE.md`).
//!
//! | module | what lives there |
//! | --- | --- |
//! | `run`, `service`, `admin` | the listeners, and which way a request takes |
//! | `proxy` | all that is not answered here |
//! | `upstream` | its addresses, whether they are there, and the link to them |
//! | `caller`, `rights` | who may download what, as the upstream has said |
//! | `data` | the images that are known, their chunks, and the proof of those without a manifest |
//! | `download`, `offline`, `prefetch` | what is answered here |
//! | `nbd` | images as block devices, for `crate::nbd` |
//! | `site` | the other edges |
//! | `boots` | what the first minutes of an image read |
//! | `keeper` | what outlives the process |

mod admin;
mod boots;
mod caller;
mod data;
mod documents;
mod download;
mod failure;
mod keeper;
mod nbd;
mod offline;
mod prefetch;
mod proxy;
mod rights;
mod run;
mod service;
mod site;
mod upstream;

use std::sync::Arc;

use glimpse_cache::Cache;

pub(crate) use self::{failure::Failure, run::Running, upstream::trust};
use crate::{config::Config, data::slots::Slots, metrics::Metrics, overload::Overload};

/// The parts of an edge.
pub(crate) struct Edge {
    pub(crate) config: Config,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cache: Arc<Cache>,
    /// What it calls itself in `Via`; no other process does.
    pseudonym: String,
    upstream: upstream::Upstream,
    site: Option<site::Site>,
    rights: rights::Rights,
    images: data::Images,
    boots: boots::Boots,
    documents: documents::Documents,
    /// Who verifies tokens while the link is cut.
    doorman: Option<rights::Doorman>,
    downloads: Arc<Slots>,
    encoder: crate::data::batch::Encoder,
    overload: Overload,
}

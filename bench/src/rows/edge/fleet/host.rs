//! A compute host of the fleet.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result};

use super::{Sharing, mounts::ScratchDir};
use crate::{
    Options, glimpse,
    process::Process,
    rows::edge::{network::Host, nodes::Node},
};

/// The length of a SHA-1 in hex, which is how Nova names a cached image.
const ENTRY_NAME_LENGTH: usize = 40;

/// The fields are dropped in order, so the directory goes after the processes that use it.
pub(super) struct ComputeHost {
    _mount: Process,
    _edge: Node,
    instances: ScratchDir,
}

impl ComputeHost {
    /// Starts an edge and its mount. They have the settings of the Ansible role, except that there is no login, and
    /// that the cache is smaller.
    pub(super) fn start(
        options: &Options,
        number: usize,
        host: Host,
        upstream: &Node,
        sharing: Sharing,
    ) -> Result<Self> {
        let name = format!("fleet-{number}");
        let instances = ScratchDir::new(options, &name)?;
        fs::create_dir(instances.path.join("_base"))?;
        let mut settings = format!(
            "[edge.nova]\ninstances_path = {:?}\nnova_config = \"\"\n[cache]\nsize = \"96MiB\"\n",
            instances.path
        );
        if sharing == Sharing::On {
            settings += "[edge.sharing]\nlisten = \"0.0.0.0:9394\"\n";
        }

        let edge = Node::start_edge(options, &name, host.clone(), upstream.address(), &settings)?;
        let command = glimpse::command(options, &["mount", "--nova"], &edge.config_file());
        Ok(Self {
            _mount: host.enter(|| instances.mount(command, ".glimpse/view"))?,
            _edge: edge,
            instances,
        })
    }

    /// Returns the path of the only image in Nova's image cache, without following its link. Fails if there is none.
    pub(super) fn entry(&self) -> Result<PathBuf> {
        let mut entries = fs::read_dir(self.instances.path.join("_base"))?.flatten();
        let entry = entries.find(|entry| entry.file_name().len() == ENTRY_NAME_LENGTH);
        Ok(entry.context("the image is not in _base")?.path())
    }
}

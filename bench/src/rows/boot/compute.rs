//! A compute host whose edge offers one image in Nova's image cache. The edge's cache and the instances directory are
//! new for each host.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};

use super::{guest::Placement, images::FileImage, mounts::ScratchDir};
use crate::{
    Options, glimpse,
    process::Process,
    rows::edge::{network::Host, nodes::Node, wait_until},
};

/// The length of a SHA-1 in hex, which is how Nova names a cached image.
const BASE_NAME_LENGTH: usize = 40;

/// The fields are dropped in order, so the directory goes after the processes that use it.
pub(super) struct ComputeHost {
    _mount: Option<Process>,
    pub(super) edge: Node,
    instances: ScratchDir,
}

impl ComputeHost {
    /// Starts an edge and its mount, and waits until Nova's image cache has a link for `image`.
    pub(super) fn start_lazy(
        options: &Options,
        host: Host,
        upstream: &Node,
        image: &FileImage,
    ) -> Result<Self> {
        let mut compute = Self::start_edge(options, host, upstream, image, "lazy")?;
        let command = glimpse::command(options, &["mount", "--nova"], &compute.edge.config_file());
        compute._mount = Some(compute.instances.mount(command, ".glimpse/view")?);
        wait_until("the link in _base", || {
            Ok(compute
                .base_image_path()
                .is_ok_and(|path| path.is_symlink()))
        })?;
        Ok(compute)
    }

    /// Starts an edge, and waits until Nova's image cache has all of `image`.
    pub(super) fn start_seeded(
        options: &Options,
        host: Host,
        upstream: &Node,
        image: &FileImage,
    ) -> Result<Self> {
        let compute = Self::start_edge(options, host, upstream, image, "seed")?;
        wait_until("the file in _base", || {
            Ok(compute.base_image_path().is_ok())
        })?;
        Ok(compute)
    }

    fn start_edge(
        options: &Options,
        host: Host,
        upstream: &Node,
        image: &FileImage,
        mode: &str,
    ) -> Result<Self> {
        let instances = ScratchDir::new(options, "instances")?;
        fs::create_dir(instances.path.join("_base"))?;
        // The short interval only shortens the wait for the mount to be noticed.
        let settings = format!(
            "[edge.nova]\ninstances_path = {:?}\npoll_interval = \"2s\"\n\
             [[edge.nova.images]]\nmode = {mode:?}\nname = {:?}\n",
            instances.path, image.name
        );
        Ok(Self {
            _mount: None,
            edge: Node::start_edge(options, "nova", host, upstream.address(), &settings)?,
            instances,
        })
    }

    /// Returns the path of the image in Nova's image cache. Fails if it is not there yet.
    pub(super) fn base_image_path(&self) -> Result<PathBuf> {
        let mut entries = fs::read_dir(self.instances.path.join("_base"))?.flatten();
        let entry = entries.find(|entry| entry.file_name().len() == BASE_NAME_LENGTH);
        Ok(entry.context("the image is not in _base")?.path())
    }

    pub(super) fn placement(&self) -> Placement<'_> {
        Placement {
            host: &self.edge.host,
            instances: &self.instances.path,
            image_api: self.edge.api.address(),
        }
    }
}

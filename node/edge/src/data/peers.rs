//! The other edges with which this one exchanges chunks.

use glimpse_config::Config;

use super::{membership::Peer, sharing::Group, site::Site};

/// An edge has a hand-made site or a sharing group, or neither.
pub(crate) enum Peers {
    None,
    /// Edges that trust each other. Each chunk has an owner, which fetches it for all of them.
    Site(Box<Site>),
    /// Compute hosts that the upstream refers to each other. Nothing but a chunk's digest protects against them.
    Group(Box<Group>),
}

impl Peers {
    /// A site takes precedence over the group that `config` may turn on.
    pub(crate) fn new(site: Option<Site>, config: &Config) -> Result<Self, String> {
        if let Some(site) = site {
            return Ok(Self::Site(Box::new(site)));
        }
        Ok(Group::new(config)?.map_or(Self::None, |group| Self::Group(Box::new(group))))
    }

    pub(crate) fn site(&self) -> Option<&Site> {
        match self {
            Self::Site(site) => Some(site),
            Self::None | Self::Group(_) => None,
        }
    }

    pub(crate) fn group(&self) -> Option<&Group> {
        match self {
            Self::Group(group) => Some(group),
            Self::None | Self::Site(_) => None,
        }
    }

    pub(crate) fn is_site(&self) -> bool {
        matches!(self, Self::Site(_))
    }

    pub(crate) fn is_group(&self) -> bool {
        matches!(self, Self::Group(_))
    }

    /// Returns the other edges of the site, if there is one.
    pub(crate) fn site_members(&self) -> impl Iterator<Item = Peer> {
        self.site().into_iter().flat_map(Site::other_peers)
    }
}

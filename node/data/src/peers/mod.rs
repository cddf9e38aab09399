//! Cluster-wide single flight: one node reads a chunk, or an image that has no manifest yet, on behalf of all nodes, so
//! that the store is read only once.
//!
//! Rendezvous hashing ranks the nodes as owners of each chunk or image
//! ([`Cluster::owners`](glimpse_cluster::Cluster::owners)). A node asks the first owner, then the next if that one is
//! unresponsive or slow (`hedge`), and finally the store. A node that receives a chunk request never forwards it to
//! another owner, but it does look for a peer that already has the chunk. Data from peers is verified like any other.
//!
//! For copies on the nodes' own disks, and for S3, Swift and RBD, the owner does not read the chunk. It only tells a node
//! whether to read the store or to `follow` a node that asked earlier.

mod chunk_server;
pub mod chunks;
pub(crate) mod digest_stream;
mod filter_exchange;
pub(crate) mod follow;
pub(crate) mod hedge;
pub(crate) mod inventories;
pub mod peer_server;
pub mod reports;
pub(crate) mod requests;
pub mod sole_data;
pub(crate) mod tracker;

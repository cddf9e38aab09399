//! A range of the raw disk, and the clusters that it is made from.

use std::ops::Range;

use bytes::Bytes;

use super::{CHUNK_SIZE, Qcow2Error, compression::Compression};

/// A cluster that has data in the file, or the part of it that is in an [`Extent`].
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The bytes of the raw chunk that the cluster fills.
    pub target: Range<usize>,
    /// Where those bytes are in the file. A part of a compressed cluster needs all of its data.
    pub source: Range<u64>,
    /// Whether the data in the file is compressed.
    pub is_compressed: bool,
}

/// A range within one raw chunk, with the clusters that have data for it. The rest of it is zeros.
#[derive(Debug, Clone)]
pub struct Extent {
    pub(super) range: Range<u64>,
    pub(super) clusters: Vec<Cluster>,
    pub(super) cluster_size: usize,
    pub(super) compression: Compression,
}

impl Extent {
    /// Adds the part of a cluster that is in the range.
    pub(super) fn add(&mut self, mut cluster: Cluster) {
        let wanted = self.range_in_chunk();
        let target = cluster.target.start.max(wanted.start)..cluster.target.end.min(wanted.end);
        if !cluster.is_compressed {
            let start = cluster.source.start + (target.start - cluster.target.start) as u64;
            cluster.source = start..start + target.len() as u64;
        }
        cluster.target = target;
        self.clusters.push(cluster);
    }

    /// Returns the range of the disk.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Returns the index of the raw chunk.
    pub fn chunk_index(&self) -> u32 {
        (self.range.start / CHUNK_SIZE) as u32
    }

    /// Returns the bytes of the raw chunk that the extent covers.
    pub fn range_in_chunk(&self) -> Range<usize> {
        let start = (self.range.start % CHUNK_SIZE) as usize;
        start..start + (self.range.end - self.range.start) as usize
    }

    /// Returns the clusters that have data, in the order of the disk.
    pub fn clusters(&self) -> &[Cluster] {
        &self.clusters
    }

    /// Returns true if a cluster is compressed.
    pub fn is_compressed(&self) -> bool {
        self.clusters.iter().any(|cluster| cluster.is_compressed)
    }

    /// Leaves out the clusters that are not compressed, as if they were zeros.
    pub fn into_compressed(mut self) -> Self {
        self.clusters.retain(|cluster| cluster.is_compressed);
        self
    }

    /// Returns the range of the file that each cluster needs.
    pub fn sources(&self) -> Vec<Range<u64>> {
        Vec::from_iter(self.clusters.iter().map(|cluster| cluster.source.clone()))
    }

    /// Makes the extent's bytes from those at its [sources](Self::sources). Takes milliseconds of CPU time if it
    /// [is compressed](Self::is_compressed).
    pub fn assemble(&self, stored: &[Bytes]) -> Result<Bytes, Qcow2Error> {
        const WRONG_LENGTH: Qcow2Error = Qcow2Error::Invalid("length");
        if stored.len() != self.clusters.len() {
            return Err(WRONG_LENGTH);
        }

        let wanted = self.range_in_chunk();
        let mut bytes = vec![0; wanted.len()];
        for (cluster, data) in self.clusters.iter().zip(stored) {
            let output = &mut bytes[cluster.target.start - wanted.start..][..cluster.target.len()];
            if data.len() as u64 != cluster.source.end - cluster.source.start {
                return Err(WRONG_LENGTH);
            }

            if !cluster.is_compressed {
                output.copy_from_slice(data);
            } else if output.len() == self.cluster_size {
                self.compression.decompress(data, output)?;
            } else {
                // A compressed cluster is whole even if the range or the disk ends within it.
                let mut whole = vec![0; self.cluster_size];
                self.compression.decompress(data, &mut whole)?;
                let skipped = cluster.target.start % self.cluster_size;
                output.copy_from_slice(&whole[skipped..][..cluster.target.len()]);
            }
        }
        Ok(bytes.into())
    }
}

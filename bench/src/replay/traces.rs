//! Generates synthetic traces of chunk reads for the eviction benchmark. Each of four workloads models a day in a
//! cloud, and is determined by its parameters and a seed. The parameters were fixed before any policy was tuned against
//! them.

use glimpse_base::random::Random;

use super::ChunkRead;

/// Capacity of the simulated cache in chunks.
pub(crate) const SLOTS: u32 = 4_000;
/// Number of concurrent clients. They take turns reading one chunk each.
const CONCURRENT_CLIENTS: usize = 8;
/// Percentage of image reads that are boots. A boot always reads the same quarter of the image; every other read covers
/// the whole image.
const BOOT_PERCENT: u64 = 70;
const BOOT_SHARE: u32 = 4;

/// The parameters of one synthetic workload.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    images: u32,
    /// Minimum and maximum image size in chunks. Sizes are distributed log-uniformly.
    size: (f64, f64),
    /// Exponent of the Zipf distribution of image popularity.
    skew: f64,
    /// Number of image reads in the trace.
    reads: usize,
    /// Number of image reads between scans that read every image in full, or 0 for no scans.
    scan: usize,
    /// Number of image reads between releases of a new image that becomes the most popular, or 0 for no releases.
    release: usize,
}

/// The workloads that are replayed.
pub(crate) const WORKLOADS: [Workload; 4] = [
    Workload {
        name: "boots",
        images: 200,
        size: (50.0, 1000.0),
        skew: 1.0,
        reads: 10_000,
        scan: 0,
        release: 0,
    },
    Workload {
        name: "nightly scan",
        images: 200,
        size: (50.0, 1000.0),
        skew: 1.0,
        reads: 10_000,
        scan: 2_000,
        release: 0,
    },
    Workload {
        name: "release days",
        images: 200,
        size: (50.0, 1000.0),
        skew: 1.0,
        reads: 10_000,
        scan: 0,
        release: 400,
    },
    Workload {
        name: "many tenants",
        images: 2_000,
        size: (20.0, 400.0),
        skew: 0.8,
        reads: 20_000,
        scan: 0,
        release: 0,
    },
];

/// A sequence of chunk reads.
pub(crate) struct Trace {
    pub(crate) reads: Vec<ChunkRead>,
    /// Size of each image in chunks.
    pub(crate) sizes: Vec<u32>,
}

/// A simulated client that reads every `step`th chunk in `chunks`.
struct SimulatedClient {
    number: u32,
    image: u32,
    chunks: std::ops::Range<u32>,
    step: u32,
}

/// Returns a random number that is at least 0 and less than 1.
fn random_fraction(numbers: &mut Random) -> f64 {
    (numbers.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
}

impl Trace {
    pub(crate) fn from_workload(shape: &Workload) -> Self {
        let mut numbers = Random::new(shape.name.len() as u64);
        let (least, most) = shape.size;
        let size =
            |numbers: &mut Random| (least * (most / least).powf(random_fraction(numbers))) as u32;
        let mut sizes: Vec<u32> = (0..shape.images).map(|_| size(&mut numbers)).collect();
        // The images in order of popularity, most popular first.
        let mut ranks: Vec<u32> = (0..shape.images).collect();
        let weights = (1..=shape.images).map(|rank| f64::from(rank).powf(-shape.skew));
        let mut sum = 0.0;
        let mut sums: Vec<f64> = Vec::new();
        for weight in weights {
            sum += weight;
            sums.push(sum);
        }
        let mut reads = Vec::new();
        let mut at_work: Vec<SimulatedClient> = Vec::new();
        let mut clients = 0..;
        let mut client = |image: u32, size: u32, step| SimulatedClient {
            number: clients.next().unwrap_or_default(),
            image,
            chunks: 0..size,
            step,
        };
        for number in 1..=shape.reads {
            if shape.release > 0 && number.is_multiple_of(shape.release) {
                ranks.insert(0, sizes.len() as u32);
                ranks.pop();
                sizes.push(size(&mut numbers));
            }
            if shape.scan > 0 && number.is_multiple_of(shape.scan) {
                for image in &ranks {
                    at_work.push(client(*image, sizes[*image as usize], 1));
                }
            }
            let wanted = random_fraction(&mut numbers) * sum;
            let rank = sums
                .partition_point(|sum| *sum < wanted)
                .min(ranks.len() - 1);
            let image = ranks[rank];
            let step = if numbers.below(100) < BOOT_PERCENT {
                BOOT_SHARE
            } else {
                1
            };
            at_work.push(client(image, sizes[image as usize], step));
            while at_work.len() >= CONCURRENT_CLIENTS {
                advance_clients(&mut at_work, &mut reads);
            }
        }
        while !at_work.is_empty() {
            advance_clients(&mut at_work, &mut reads);
        }
        Self { reads, sizes }
    }
}

/// Lets the first `CONCURRENT_CLIENTS` clients in the queue read one chunk each, and removes those that have finished.
fn advance_clients(at_work: &mut Vec<SimulatedClient>, reads: &mut Vec<ChunkRead>) {
    for client in at_work.iter_mut().take(CONCURRENT_CLIENTS) {
        reads.push(ChunkRead {
            image: client.image,
            chunk: client.chunks.start,
            client: client.number,
        });
        client.chunks.start += client.step;
    }
    at_work.retain(|client| !client.chunks.is_empty());
}

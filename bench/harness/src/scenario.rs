//! The named scenarios. Each defines a mix of requests and the defaults for their arrival pattern and images.

use std::time::Duration;

use anyhow::{Context, Result};
use glimpse_base::random::Random;

use super::arrivals::{Arrival, random_fraction};

/// One operation to perform. A `u32` field is the index of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Downloads a whole image.
    Download(u32),
    /// Downloads a whole image as part of a scan that reads every image once.
    Scan(u32),
    /// Reads a range, given as image index, offset and length.
    Range(u32, u64, u64),
    /// Replays the reads that a guest makes while it boots from an image.
    Boot(u32),
    /// Creates an image and uploads its data. The image is deleted afterwards.
    Upload,
    /// Fetches one page of the image list.
    List,
    /// Fetches the metadata of an image.
    Show(u32),
    /// Changes a property of an image.
    Update(u32),
    /// Creates an image without data. The image is deleted afterwards.
    Create,
}

impl Operation {
    /// Returns the name under which this operation's latencies are recorded.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Download(_) => "download",
            Self::Scan(_) => "scan",
            Self::Range(..) => "range",
            Self::Boot(_) => "boot",
            Self::Upload => "upload",
            Self::List => "list",
            Self::Show(_) => "show",
            Self::Update(_) => "update",
            Self::Create => "create",
        }
    }

    /// The names of all operations.
    pub(crate) const NAMES: [&'static str; 9] = [
        "download", "scan", "range", "boot", "upload", "list", "show", "update", "create",
    ];
}

/// The fault that is injected during a run, using the operator's stop and start commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// The first server is stopped after one third of the run and restarted after two thirds.
    Kill,
    /// Each server in turn is stopped and restarted.
    Rolling,
}

/// The images that are created before the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Images {
    /// The given number of images with data.
    WithData(u32),
    /// One image per burst, so that every burst reads an image that the service has not cached.
    OneForEachBurst,
    /// The given number of images without data.
    MetadataOnly(u32),
}

/// A named workload and its default parameters.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// The description that `glimpse-bench scenarios` prints.
    pub(crate) description: &'static str,
    /// Whether requests arrive in bursts instead of independently.
    pub(crate) bursts: bool,
    pub(crate) rate: f64,
    pub(crate) burst: u32,
    pub(crate) duration: Duration,
    pub(crate) images: Images,
    /// Size of each image in bytes.
    pub(crate) size: u64,
    /// Whether every image is read once before the run, to warm the caches.
    pub(crate) warm: bool,
    /// Whether an extra client downloads every image once, in order, during the middle third of the run.
    pub(crate) scan: bool,
    pub(crate) fault: Fault,
    /// Whether requests change properties of the images.
    updates: bool,
    choose: fn(&mut ChoiceInputs<'_>) -> Operation,
}

/// The inputs from which a scenario chooses a request.
pub(crate) struct ChoiceInputs<'a> {
    pub(crate) arrival: Arrival,
    pub(crate) images: u32,
    /// Size of each image in bytes.
    pub(crate) size: u64,
    pub(crate) rng: &'a mut Random,
}

impl ChoiceInputs<'_> {
    /// Picks an image uniformly at random.
    fn uniform_image(&mut self) -> u32 {
        self.rng.below(self.images.into()) as u32
    }

    /// Picks an image by Zipf's law with exponent 1, so that a few images get most requests. Uses the inverse of the
    /// continuous distribution function.
    fn zipf_image(&mut self) -> u32 {
        let all = f64::from(self.images) + 1.0;
        (all.powf(random_fraction(self.rng)) - 1.0) as u32 % self.images
    }

    /// Picks a range of a random image. It is `length` bytes long, or the whole image if that is shorter, and is
    /// aligned to its length.
    fn random_range(&mut self, length: u64) -> Operation {
        let length = length.min(self.size);
        let offset = self.rng.below(self.size / length) * length;
        Operation::Range(self.uniform_image(), offset, length)
    }
}

impl Scenario {
    /// Chooses the next request.
    pub(crate) fn next_operation(&self, choice: &mut ChoiceInputs<'_>) -> Operation {
        (self.choose)(choice)
    }

    /// Returns whether an existing image can replace the scenario's own: it neither changes them nor needs them cold.
    pub(crate) fn only_reads_its_images(&self) -> bool {
        self.warm && !self.updates
    }

    /// Looks up a scenario by name.
    pub(crate) fn find(name: &str) -> Result<&'static Self> {
        let found = SCENARIOS.iter().find(|scenario| scenario.name == name);
        found.context("no such scenario")
    }
}

const RANGES: Scenario = Scenario {
    name: "ranges",
    description: "Random 64 KiB ranges of images that were read before, as block devices over HTTP request them.",
    bursts: false,
    rate: 200.0,
    burst: 1,
    duration: Duration::from_secs(30),
    images: Images::WithData(8),
    size: 64 << 20,
    warm: true,
    scan: false,
    fault: Fault::None,
    updates: false,
    choose: |choice| choice.random_range(64 << 10),
};

/// All scenarios.
pub(crate) const SCENARIOS: [Scenario; 11] = [
    // Results of different versions are compared, so this mix must not change.
    Scenario {
        name: "standard",
        description: "A light mix that Glance can serve too, for comparing two services: 30 % of the requests show an \
            image, 20 % list a page, 10 % change a property, 25 % download an image, 15 % upload one.",
        rate: 5.0,
        duration: Duration::from_secs(120),
        size: 16 << 20,
        updates: true,
        choose: |choice| match choice.rng.below(100) {
            0..30 => Operation::Show(choice.uniform_image()),
            30..50 => Operation::List,
            50..60 => Operation::Update(choice.uniform_image()),
            60..85 => Operation::Download(choice.zipf_image()),
            _ => Operation::Upload,
        },
        ..RANGES
    },
    Scenario {
        name: "cold-storm",
        description: "Bursts of downloads, each of an image that was never read, as when many machines start at once. \
            With --origin the harness serves the image data and counts the bytes read.",
        bursts: true,
        rate: 4.0,
        burst: 16,
        images: Images::OneForEachBurst,
        warm: false,
        choose: |choice| Operation::Download(choice.arrival.burst % choice.images),
        ..RANGES
    },
    Scenario {
        name: "warm-storm",
        description: "Bursts of downloads of images that were read before.",
        bursts: true,
        rate: 8.0,
        burst: 16,
        images: Images::WithData(4),
        choose: |choice| Operation::Download(choice.arrival.burst % choice.images),
        ..RANGES
    },
    Scenario {
        name: "mixed",
        description: "Downloads by popularity (Zipf), plus a scan that reads every image once in the middle third of \
            the run. The scan should not slow the other downloads.",
        rate: 5.0,
        images: Images::WithData(24),
        scan: true,
        choose: |choice| Operation::Download(choice.zipf_image()),
        ..RANGES
    },
    Scenario {
        name: "boot",
        description: "Replayed boots. Each makes the reads of a booting guest (or of --boot-trace) in sequence.",
        rate: 2.0,
        images: Images::WithData(4),
        choose: |choice| Operation::Boot(choice.zipf_image()),
        ..RANGES
    },
    Scenario {
        name: "upload-download",
        description: "Half of the requests upload a new image, which is then deleted; half download one.",
        rate: 4.0,
        images: Images::WithData(4),
        choose: |choice| match choice.rng.below(2) {
            0 => Operation::Upload,
            _ => Operation::Download(choice.uniform_image()),
        },
        ..RANGES
    },
    RANGES,
    Scenario {
        name: "metadata",
        description: "Metadata only: 60 % of the requests show an image, 20 % list a page, 10 % change a property, \
            10 % create an image and delete it.",
        rate: 100.0,
        images: Images::MetadataOnly(200),
        updates: true,
        warm: false,
        choose: |choice| match choice.rng.below(100) {
            0..60 => Operation::Show(choice.uniform_image()),
            60..80 => Operation::List,
            80..90 => Operation::Update(choice.uniform_image()),
            _ => Operation::Create,
        },
        ..RANGES
    },
    Scenario {
        name: "node-kill",
        description: "1 MiB ranges from several endpoints, while --stop and --start take the first one down for the \
            middle third of the run. The longest silence is the outage that clients saw.",
        rate: 50.0,
        fault: Fault::Kill,
        choose: |choice| choice.random_range(1 << 20),
        ..RANGES
    },
    Scenario {
        name: "rolling-restart",
        description: "1 MiB ranges while each endpoint is restarted in turn, once the previous one responds again.",
        rate: 50.0,
        fault: Fault::Rolling,
        choose: |choice| choice.random_range(1 << 20),
        ..RANGES
    },
    Scenario {
        name: "cache-full",
        description: "Downloads of all images equally. Set --images and --size to exceed the service's cache, so \
            that it must evict data that is requested again.",
        rate: 4.0,
        images: Images::WithData(48),
        choose: |choice| Operation::Download(choice.uniform_image()),
        ..RANGES
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_requests_stay_within_image_bounds() {
        let mut numbers = Random::new(1);
        for scenario in &SCENARIOS {
            for (images, size) in [(1, 1), (3, 100 << 10), (24, 5 << 20)] {
                for burst in 0..200 {
                    let due = Duration::ZERO;
                    let arrival = Arrival { due, burst };
                    let ask = scenario.next_operation(&mut ChoiceInputs {
                        arrival,
                        images,
                        size,
                        rng: &mut numbers,
                    });
                    assert!(Operation::NAMES.contains(&ask.name()));
                    assert!(scenario.updates || !matches!(ask, Operation::Update(_)));
                    match ask {
                        Operation::Range(image, offset, length) => {
                            assert!(image < images && length > 0 && offset + length <= size);
                        }
                        Operation::Download(image)
                        | Operation::Scan(image)
                        | Operation::Boot(image)
                        | Operation::Show(image)
                        | Operation::Update(image) => assert!(image < images),
                        Operation::Upload | Operation::List | Operation::Create => {}
                    }
                }
            }
        }
    }

    #[test]
    fn image_popularity_follows_zipf_distribution() {
        let mut numbers = Random::new(1);
        let due = Duration::ZERO;
        let mut choice = ChoiceInputs {
            arrival: Arrival { due, burst: 0 },
            images: 100,
            size: 1,
            rng: &mut numbers,
        };
        let mut counts = [0_u32; 100];
        (0..100_000).for_each(|_| counts[choice.zipf_image() as usize] += 1);
        // The expected shares are ln 2 / ln 101 and ln (11 / 10) / ln 101.
        assert!((14_500..15_500).contains(&counts[0]), "{}", counts[0]);
        assert!((1_900..2_230).contains(&counts[9]), "{}", counts[9]);
    }
}

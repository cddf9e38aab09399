//! Chooses everything in a sequence before it starts, so that the timing of a run cannot change it.

use std::time::Duration;

use glimpse_tests::Random;

use crate::{gateway::CHUNKS, host::MIB};

/// The project of the edge's login.
pub(super) const HOSTS: &str = "hosts";
pub(super) const VISIBILITIES: [&str; 4] = ["public", "community", "shared", "private"];
pub(super) const READ_BYTES: usize = 4096;

/// The `api.hold_ttl` of the sequences with a pause. It stands for the default of some days, because a node does not let
/// a jump of its clock end a hold.
pub(super) const SHORT_HOLD_TTL: Duration = Duration::from_secs(20);

const RANDOM_EVENTS: usize = 6;
/// The longest time for which a waiting read delays the next event.
const MAX_WAIT_MILLIS: usize = 2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    /// Has a rule for all visibilities, and completes each image at once.
    Member,
    /// Has no rules.
    ImageHost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Raw,
    Qcow2,
    Compressed,
    /// A compressed qcow2 image that was uploaded with a cluster that cannot be decompressed.
    DamagedCluster,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ImagePlan {
    pub(super) format: Format,
    pub(super) visibility: &'static str,
    /// The image belongs to the project of the edge's login, and not to a tenant.
    pub(super) is_own: bool,
    pub(super) is_damaged_behind_glance: bool,
    pub(super) is_hold_refused: bool,
}

impl ImagePlan {
    fn new(random: &mut Random) -> Self {
        let format = if random.one_in(8) {
            Format::DamagedCluster
        } else {
            *random.pick(&[Format::Raw, Format::Qcow2, Format::Compressed])
        };
        Self {
            format,
            visibility: VISIBILITIES[random.below(VISIBILITIES.len())],
            is_own: random.one_in(3),
            is_damaged_behind_glance: random.one_in(2),
            is_hold_refused: random.one_in(10),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    Upload(ImagePlan),
    /// The edge gets the time to offer the images.
    Offer,
    ProxyFails(u16),
    SwitchUpstream,
    ChangePassword,
    KillEdge,
    WipeEdge,
    Deactivate,
    ChangeVisibility(&'static str),
    Delete,
    /// The proxy and the password work again, and the images are reactivated.
    Repair,
    /// The host is silent for a long time, during which the image may be deleted.
    Pause {
        deletes: bool,
    },
    Backup,
    Restore,
    Confirm,
}

impl Event {
    fn random(random: &mut Random, has_short_holds: bool) -> Self {
        let mut events = vec![
            Self::KillEdge,
            Self::WipeEdge,
            Self::Deactivate,
            Self::ChangeVisibility(VISIBILITIES[random.below(VISIBILITIES.len())]),
            Self::Delete,
            Self::Delete,
            Self::Repair,
            Self::Repair,
        ];
        // These faults can last for several steps. With short holds, that would stand for an outage of weeks.
        if !has_short_holds {
            let status = *random.pick(&[200, 400, 401, 403, 410, 500, 503]);
            events.extend([
                Self::ProxyFails(404),
                Self::ProxyFails(status),
                Self::SwitchUpstream,
                Self::ChangePassword,
            ]);
        }
        *random.pick(&events)
    }

    /// Returns the name of the variant.
    pub(super) fn name(self) -> String {
        let text = format!("{self:?}");
        text.split(['(', ' ']).next().unwrap().to_owned()
    }
}

/// An event, after which a guest boots from the image if it has none yet, and reads.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) event: Event,
    pub(super) image: usize,
    pub(super) offset: usize,
    /// How long the read may delay the next step.
    pub(super) wait: Duration,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) login: Login,
    pub(super) starts_behind_glance: bool,
    pub(super) has_short_holds: bool,
    pub(super) steps: Vec<Step>,
}

impl Plan {
    pub(super) fn new(random: &mut Random) -> Self {
        let has_short_holds = random.one_in(6);
        let mut events = vec![
            Event::Upload(ImagePlan::new(random)),
            Event::Upload(ImagePlan::new(random)),
            Event::Offer,
        ];
        let after_first_boot = events.len();
        events.extend((0..RANDOM_EVENTS).map(|_| Event::random(random, has_short_holds)));

        // The pause and the restore come early, because most copies are complete by the end.
        if has_short_holds {
            let deletes = random.one_in(2);
            events.insert(after_first_boot + random.below(2), Event::Pause { deletes });
        }
        if random.one_in(2) {
            let restore = after_first_boot + random.below(4);
            events.insert(restore + random.below(3), Event::Confirm);
            events.insert(restore, Event::Restore);
            events.insert(random.below(restore + 1), Event::Backup);
        }

        let steps = events.into_iter().map(|event| Step {
            event,
            // The newer image boots first, so the other one is offered too.
            image: usize::from(matches!(event, Event::Offer) || !random.one_in(3)),
            offset: MIB + random.below((CHUNKS - 1) * MIB - READ_BYTES),
            wait: Duration::from_millis(random.below(MAX_WAIT_MILLIS) as u64),
        });
        let steps = steps.collect();
        Self {
            // Few events happen during a member's copy.
            login: if random.one_in(4) {
                Login::Member
            } else {
                Login::ImageHost
            },
            starts_behind_glance: !has_short_holds && random.one_in(6),
            has_short_holds,
            steps,
        }
    }
}

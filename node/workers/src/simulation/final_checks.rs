//! The final checks of a simulation run.
//!
//! Every node must have the same state, equal to that of replaying the whole log command by command. Indexes must agree
//! with the records, the responses to clients must form a possible history, and active images must have their data.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Image, Member},
    status::Status,
};
use glimpse_registry::{
    View,
    outcome::Outcome,
    store::{Remember, Store},
    testing::{assert_same_state, bytes, image_id, oracle, random_query},
};
use glimpse_replication::{StateMachine as _, testing::SimDisk};
use glimpse_tests::history::Name;

use super::{Summary, uploads::FIRST_UPLOAD_IMAGE, world::World};

/// The number of random queries whose indexed results are compared with a full scan.
const QUERIES: usize = 20;

/// Runs the final checks on a cluster whose nodes are idle.
pub(super) fn check_final_state(world: &mut World) -> Summary {
    let views: Vec<View> = world
        .hosts
        .values()
        .map(|host| host.running.as_ref().unwrap().registry.read_local())
        .collect();
    let state = bytes(&views[0]);
    for view in &views[1..] {
        assert_same_state(&bytes(view), &state);
    }
    let history = world.invariants.history();
    let mut again =
        Store::open_on(&SimDisk::default(), "tables", 1 << 20, Remember::STANDARD).unwrap();
    let mut names = BTreeSet::new();
    let mut statuses = BTreeMap::new();
    for entry in &history {
        for outcome in again.apply(std::slice::from_ref(entry)).unwrap() {
            if let Outcome::Image(image) = outcome {
                names.extend(name(&image));
                check_status_transition(&mut statuses, &image);
            }
        }
    }
    assert_same_state(&bytes(&again.reader().view()), &state);
    compare_lists(world, &views[0]);
    check_data_exists(world, &views[0]);
    let told = std::mem::take(&mut *world.shared.history.lock());
    let answers = told.responses;
    told.check(Some(&names));
    Summary {
        trace: world.trace(),
        entries: history.len() as u64,
        responses: answers,
    }
}

fn name(image: &Image) -> Option<Name> {
    image.attributes.name.as_ref()?.parse().ok()
}

fn check_status_transition(statuses: &mut BTreeMap<ImageId, Status>, image: &Image) {
    let before = statuses.insert(image.id, image.status);
    let now = image.status;
    let Some(before) = before.filter(|before| *before != now) else {
        return;
    };
    // Allow one intermediate status, set by a command that does not return the image.
    let between = |by: &Status| before.may_become(*by) && by.may_become(now);
    let lawful = before.may_become(now) || Status::ALL.iter().any(between);
    assert!(lawful, "image {} went from {before:?} to {now:?}", image.id);
}

fn compare_lists(world: &mut World, view: &View) {
    let images = view.images_from(0, usize::MAX).unwrap();
    let member = |id: ImageId, member: &str| -> Option<Member> { view.member(id, member).unwrap() };
    let oracle = oracle::Oracle {
        images: images.iter().map(|image| &**image).collect(),
        member: &member,
    };
    for _ in 0..QUERIES {
        let query = random_query(&mut world.rng, 60, view.time().0);
        let page = view.list(&query).ok();
        let page = page.map(|page| page.iter().map(|image| image.id).collect::<Vec<_>>());
        assert_eq!(page, oracle.list(&query), "{query:?}");
    }
}

fn check_data_exists(world: &World, view: &View) {
    let mut objects = world.shared.objects.all();
    for image in view.images_from(0, usize::MAX).unwrap() {
        // Check only the uploaders' images. The other simulated clients never put data in the store.
        if image.id >= image_id(FIRST_UPLOAD_IMAGE) {
            let object = objects.remove(&image.id);
            let expected = if image.status == Status::Active {
                image.size
            } else {
                None
            };
            assert!(
                expected.is_none() || object == expected,
                "image {} lost its data",
                image.id
            );
        }
    }
}

//! Tests the sweep, the redating and the search for undecodable records, with the kinds of this crate.

use glimpse_registry::note::Flag;

use super::*;
use crate::{
    records::table::{BOOTS, KINDS, REMOVED_LOCATIONS, WRONG_DATA},
    testing::{Fixture, config, registry_with_clock_behind},
};

const HOUR: Duration = Duration::from_hours(1);

fn config_with_retention() -> Config {
    let mut config = config();
    config.workers.reaper.keep_deleted = HOUR;
    config
}

fn names(registry: &Registry, kind: &dyn AnyKind) -> Vec<String> {
    let view = registry.read_local();
    let found = records(&view, kind, "").unwrap();
    found.map(|record| record.unwrap().0).collect()
}

#[tokio::test]
async fn removed_location_from_the_future_is_retained_for_one_period_after_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, id) = registry_with_clock_behind(&dir).await;
    let note = REMOVED_LOCATIONS.note(format!("{id}/local"));
    note.put(&registry, &registry.shared_clock()).await.unwrap();

    registry.rewind_time().await.unwrap();
    let (config, reset_at) = (config_with_retention(), registry.clock());
    for kind in KINDS {
        redate(&registry, &config, *kind).await.unwrap();
    }
    let removed_at = note.get(&registry.read_local()).unwrap().unwrap();
    assert!((reset_at..reset_at.plus(HOUR)).contains(&removed_at));
}

#[tokio::test]
async fn sweep_removes_ended_records_on_every_page_and_spares_the_others() {
    let fixture = Fixture::open();
    let (registry, config) = (&fixture.services.registry, config_with_retention());
    let (id, now) = (fixture.image().await, registry.shared_clock());
    let old = now.minus(2 * HOUR);
    for store in 0..PAGE {
        let note = REMOVED_LOCATIONS.note(format!("{id}/old{store}"));
        note.put(registry, &old).await.unwrap();
    }
    let recent = REMOVED_LOCATIONS.note(format!("{id}/recent"));
    recent.put(registry, &now).await.unwrap();
    let damaged = REMOVED_LOCATIONS.note(format!("{id}/damaged"));
    let garbage = Some("{".to_owned());
    registry.put_note(damaged.key(), garbage).await.unwrap();

    let next = sweep(registry, &config, &REMOVED_LOCATIONS, "").await;
    let next = next.unwrap().unwrap();
    let last = sweep(registry, &config, &REMOVED_LOCATIONS, &next).await;
    assert_eq!(last.unwrap(), None);
    let left = [format!("{id}/damaged"), format!("{id}/recent")];
    assert_eq!(names(registry, &REMOVED_LOCATIONS), left);

    let found = find_undecodable(&registry.read_local(), KINDS).unwrap();
    let images = Vec::from_iter(found.iter().map(|finding| finding.image));
    assert_eq!(images, [Some(id)]);
}

#[tokio::test]
async fn records_end_with_their_image_or_its_data() {
    let fixture = Fixture::open();
    let (registry, id) = (&fixture.services.registry, fixture.image().await);
    let boots = Default::default();
    BOOTS.note(id).put(registry, &boots).await.unwrap();
    WRONG_DATA.note(id).put(registry, &Flag {}).await.unwrap();
    let sweep_and_count = async || {
        for kind in KINDS {
            sweep(registry, &config(), *kind, "").await.unwrap();
        }
        (
            names(registry, &BOOTS).len(),
            names(registry, &WRONG_DATA).len(),
        )
    };

    assert_eq!(sweep_and_count().await, (0, 1));
    registry.delete_image(id, None).await.unwrap();
    assert_eq!(sweep_and_count().await, (0, 0));
}

#[tokio::test]
async fn single_record_is_not_confused_with_longer_keys() {
    let fixture = Fixture::open();
    let (registry, id) = (&fixture.services.registry, fixture.image().await);
    let now = registry.clock();
    let single = Kind::new("used", Lifetime::Forever);
    let by_image = Kind::new("used/", Lifetime::Forever);
    single.single().put(registry, &now).await.unwrap();
    by_image.note(id).put(registry, &now).await.unwrap();
    assert_eq!(names(registry, &single), [""]);
}

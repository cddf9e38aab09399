//! Conformance tests that every metadata backend must pass, run through the registry API. The expected results come
//! from the state machine running alone on its own tables.
//!
//! The MySQL tests need `MARIADB_PORTS` and the `mariadb` client, which the `database` stages provide.

#![allow(
    clippy::unwrap_used,
    reason = "what tests call has to panic as they do"
)]

use std::{
    process::Command as Program,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_base::{Timestamp, clock::Clock};
use glimpse_model::{
    image::{Bounds, ManifestRef},
    metadef::{Kind, MetadefCommand},
};
use glimpse_registry::{
    Error, Registry, View,
    command::{Command, CommandId, CopyCommand, Envelope, ImageData},
    events::{EventSettings, Report},
    mirror::Mirror,
    outcome::{Outcome, Rejection},
    testing::{
        PROJECTS, SECOND, attributes, begin, finish, image_id, random_command, random_query,
    },
};
use glimpse_replication::{Beginning, Unavailable};
use glimpse_sql::{Cipher, Export, Target};
use rand::{SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;

macro_rules! on_every_backend {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            use super::TestStorage;

            #[tokio::test]
            async fn replicated() {
                super::$name(TestStorage::new(None).await).await;
            }

            #[tokio::test]
            async fn sqlite() {
                super::$name(TestStorage::sqlite().await).await;
            }

            #[tokio::test]
            #[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
            async fn mysql() {
                super::$name(TestStorage::mysql().await).await;
            }
        }
    )*};
}

on_every_backend!(
    outcomes_match_state_machine_across_restarts,
    concurrent_commands_are_serialized,
    only_one_node_replaces_a_record,
    oversized_or_late_commands_are_refused,
    closed_registry_refuses_requests,
    events_persist_until_acknowledged,
    new_manifest_keeps_update_time_only_in_a_database,
);

/// A clock whose time the test sets, in microseconds.
#[derive(Default)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn wall(&self) -> Duration {
        Duration::from_micros(self.0.load(Ordering::Relaxed))
    }

    fn monotonic(&self) -> Duration {
        self.wall()
    }
}

/// The storage of a registry under test: a directory, and a database unless the backend is the replicated one.
struct TestStorage {
    folder: TempDir,
    database: Option<glimpse_sql::Config>,
    clock: Arc<ManualClock>,
}

impl TestStorage {
    async fn sqlite() -> Self {
        Self::new(Some(&|folder| format!("sqlite:///{folder}/glance.db"))).await
    }

    async fn mysql() -> Self {
        let ports = std::env::var("MARIADB_PORTS").unwrap();
        let port = ports.split(' ').next().unwrap();
        let name = format!("image_{:x}", rand::random::<u64>());
        let mut make = Program::new("mariadb");
        make.args(["--no-defaults", "-uroot", "-h127.0.0.1", "-P", port, "-e"]);
        assert!(
            make.arg(format!("CREATE DATABASE {name}"))
                .status()
                .unwrap()
                .success()
        );
        Self::new(Some(&|_| {
            format!("mysql://image:imagepass@127.0.0.1:{port}/{name}")
        }))
        .await
    }

    async fn new(url: Option<&dyn Fn(&str) -> String>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let database = url.map(|url| glimpse_sql::Config {
            target: Target::parse(&url(folder.path().to_str().unwrap()), None).unwrap(),
            replica: None,
            cipher: Cipher::new(&[7; 16]),
            causal_reads: true,
            timeout: Duration::from_secs(60),
            retries: 50,
            retry_interval: Duration::from_millis(500),
            poll_interval: Duration::from_secs(1),
            page: 5,
            history: 1 << 20,
            self_url: Some("http://node".to_owned()),
            progress: Arc::new(|_, _| ()),
        });
        if let Some(database) = &database {
            glimpse_sql::migrate(database, false).await.unwrap();
        }
        Self {
            folder,
            database,
            clock: Arc::new(ManualClock(AtomicU64::new(1_700_000_000 * SECOND))),
        }
    }

    async fn execute_in_sqlite(&self, sql: &'static str) {
        use sqlx::Connection as _;
        let url = format!("sqlite://{}/glance.db", self.folder.path().display());
        let mut database = sqlx::SqliteConnection::connect(&url).await.unwrap();
        sqlx::raw_sql(sql).execute(&mut database).await.unwrap();
    }

    /// Opens the registry as the node called `node`.
    async fn open(&self, node: &str) -> Registry {
        let config = glimpse_registry::Config {
            dir: self.folder.path().join(node),
            replication: glimpse_replication::Config {
                raft_id: 1,
                beginning: Beginning::Group(vec![1]),
                tick: Duration::from_millis(100),
                election_ticks: 10,
                heartbeat_ticks: 2,
                queue: 1024,
                max_batch: 64,
                max_batch_bytes: 1 << 20,
                max_command_bytes: 1 << 16,
                timeout: Duration::from_secs(60),
                checkpoint_bytes: 1 << 20,
                checkpoint_interval: Duration::from_millis(50),
                keep_entries: 0,
                keep_bytes: 0,
                segment_bytes: 1 << 20,
            },
            upload_lease: Duration::from_secs(60),
            table_cache_bytes: 1 << 20,
            incarnation: rand::random(),
        };
        std::fs::create_dir_all(&config.dir).unwrap();
        let Some(database) = &self.database else {
            return Registry::open(config, self.clock.clone()).unwrap();
        };
        let cluster_id = glimpse_sql::identify(database).await.unwrap();
        let keys = glimpse_sql::S3Keys::default();
        glimpse_sql::open(database, &cluster_id, &config, self.clock.clone(), keys).unwrap()
    }
}

const IDS: u128 = 40;
/// A placeholder for an image's current version, which differs between backends.
const CURRENT: u64 = u64::MAX - 1;

/// Adapts a generated command to the registry that `view` shows, by filling in its expected versions.
fn with_current_versions(mut command: Command, view: &View) -> Command {
    if let Command::UpdateImage { id, expected, .. }
    | Command::SetData { id, expected, .. }
    | Command::DeleteImage {
        id,
        expected: Some(expected),
    } = &mut command
    {
        let current = view.image(*id).unwrap();
        let current = if *expected == CURRENT { current } else { None };
        *expected = current.map_or(u64::MAX, |image| image.version);
    }
    if let Command::Metadef(
        MetadefCommand::UpdateNamespace { expected, .. }
        | MetadefCommand::DeleteNamespace { expected, .. }
        | MetadefCommand::UpdateDefinition { expected, .. }
        | MetadefCommand::RemoveDefinition { expected, .. },
    ) = &mut command
    {
        *expected = expected.map(|_| u64::MAX);
    }
    // The API never renames a resource type association, and the state machine would not create the type for the new
    // name.
    if let Command::Metadef(MetadefCommand::UpdateDefinition {
        name, definition, ..
    }) = &mut command
        && definition.kind == Kind::ResourceType
    {
        definition.name.clone_from(name);
    }
    command
}

fn without_versions(value: impl std::fmt::Debug) -> String {
    let text = format!("{value:?}").replace("current: ", "version: ");
    let parts = text.split("version: ");
    parts
        .map(|part| part.trim_start_matches(|character: char| character.is_ascii_digit()))
        .collect()
}

/// Returns the whole contents of a view as text, one line per item.
fn dump_view(view: &View) -> Vec<String> {
    let mut all = vec![format!(
        "{:?} {}",
        view.pending_deletes(0, 1000),
        view.image_count()
    )];
    all.push(format!(
        "{:?} {:?}",
        view.uploads(None, 1000),
        view.resource_types()
    ));
    all.extend(PROJECTS.map(|project| format!("{:?}", view.usage_counters(project))));
    for id in (0..IDS).map(image_id) {
        all.push(format!(
            "{:?} {:?} {:?}",
            view.image(id),
            view.members(id),
            view.deleted_at(id)
        ));
    }
    for namespace in view.namespaces().unwrap() {
        let definitions = Kind::ALL.map(|kind| view.definitions(namespace.id, kind));
        all.push(format!(
            "{:?} {definitions:?}",
            view.namespace(&namespace.attributes.name)
        ));
    }
    let mut random = StdRng::seed_from_u64(0);
    for _ in 0..30 {
        let page = view.list(&random_query(
            &mut random,
            IDS,
            view.time().0 / 1000 / SECOND * 1000 * SECOND,
        ));
        all.push(format!(
            "{:?}",
            page.map(|page| Vec::from_iter(page.iter().map(|image| image.id)))
        ));
    }
    all
}

fn seeded_rng() -> StdRng {
    let seed = std::env::var("GLIMPSE_MODEL_SEED")
        .map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("GLIMPSE_MODEL_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// Generates a random command that is often valid for `view` after it has been passed through
/// [`with_current_versions`].
fn next_command(random: &mut StdRng, view: &View, now: u64) -> Command {
    let known = |id| {
        let upload = view
            .image(id)
            .unwrap()?
            .upload
            .as_ref()
            .map(|upload| upload.id);
        Some((CURRENT, upload))
    };
    let pending = view.pending_deletes(0, 9).unwrap();
    let pending = Vec::from_iter(pending.iter().map(|delete| delete.sequence));
    random_command(random, IDS, now, known, &pending)
}

async fn new_manifest_keeps_update_time_only_in_a_database(storage: TestStorage) {
    let registry = storage.open("first").await;
    for (number, checksum) in [(1, None), (2, Some("a".repeat(32)))] {
        let id = image_id(number);
        let before = registry.create_image(id, attributes()).await.unwrap();
        storage.clock.0.fetch_add(5 * SECOND, Ordering::Relaxed);

        let keeps_time = storage.database.is_some() && checksum.is_none();
        let data = ImageData {
            checksum,
            manifest: Some(ManifestRef {
                name: [1; 32],
                length: 0,
                chunk_size: 1 << 20,
            }),
            ..ImageData::from_image(&before)
        };
        let set = registry.set_data(id, before.version, attributes(), data, None);
        let after = set.await.unwrap();
        assert!(after.manifest.is_some() && after.version > before.version);
        assert_eq!(after.updated_at == before.updated_at, keeps_time);
    }
    registry.stop().await.unwrap();
}

fn event_settings() -> EventSettings {
    EventSettings {
        destinations: ["broker".to_owned()].into(),
        max_events: 100,
        max_bytes: 1 << 20,
        ..EventSettings::default()
    }
}

async fn events_persist_until_acknowledged(storage: TestStorage) {
    let events = |view: View| view.events(0, 100, usize::MAX).unwrap();
    let registry = storage.open("first").await;
    registry.require_event_settings(event_settings(), Vec::new());
    for id in [1, 2].map(image_id) {
        registry.create_image(id, attributes()).await.unwrap();
    }
    let recorded = events(registry.read().await.unwrap());
    assert_eq!(recorded.len(), 2);
    registry.stop().await.unwrap();
    drop(registry);

    // With a database, another node takes over.
    let node = match storage.database {
        Some(_) => "second",
        None => "first",
    };
    let registry = storage.open(node).await;
    assert_eq!(events(registry.read().await.unwrap()), recorded);
    let acknowledged = registry.acknowledge_events(vec![("broker".to_owned(), 1)]);
    acknowledged.await.unwrap();
    registry.delete_image(image_id(1), None).await.unwrap();
    let left = events(registry.read().await.unwrap());
    let left = Vec::from_iter(
        left.iter()
            .map(|event| (event.sequence, event.event_type.as_str())),
    );
    assert_eq!(left, [(2, "image.create"), (3, "image.delete")]);
    registry.stop().await.unwrap();
}

#[tokio::test]
async fn download_event_batch_consumes_several_database_versions() {
    let storage = TestStorage::sqlite().await;
    let registry = storage.open("first").await;
    registry.require_event_settings(event_settings(), Vec::new());
    let image = registry
        .create_image(image_id(1), attributes())
        .await
        .unwrap();
    for _ in 0..100 {
        registry.report(Report::download(&image, None, None, 4, true));
    }
    let deleted = registry.delete_image(image.id, None);
    deleted.await.unwrap();
    let view = registry.read().await.unwrap();
    assert_eq!(view.event_queue().unwrap().last, 102);
    assert!(view.applied_index() > image.version + 25);
    registry.stop().await.unwrap();
}

#[tokio::test]
async fn glance_changes_produce_no_events() {
    let storage = TestStorage::sqlite().await;
    let registry = storage.open("first").await;
    let id = image_id(1);
    registry.require_event_settings(event_settings(), Vec::new());
    registry.create_image(id, attributes()).await.unwrap();

    let rename = "UPDATE images SET name = 'renamed'";
    storage.execute_in_sqlite(rename).await;

    let view = registry.read().await.unwrap();
    let image = view.image(id).unwrap().unwrap();
    assert_eq!(image.attributes.name.as_deref(), Some("renamed"));
    assert_eq!(view.event_queue().unwrap().last, 1);
    registry.stop().await.unwrap();
}

async fn outcomes_match_state_machine_across_restarts(storage: TestStorage) {
    let machine = Mirror::open(&storage.folder.path().join("machine"), 1 << 20).unwrap();
    let mut random = seeded_rng();
    let mut machine = machine.draft().unwrap();
    let mut follower = None;
    if storage.database.is_some() {
        follower = Some(storage.open("follower").await);
    }
    for _ in 0..4 {
        let registry = storage.open("first").await;
        for sequence in 0..250 {
            let now = storage.clock.0.fetch_add(400_000, Ordering::Relaxed) + 400_000;
            let view = machine.view();
            let command = next_command(&mut random, &view, now);
            let envelope = Envelope {
                id: CommandId {
                    client: 0,
                    sequence,
                },
                proposer: 1,
                time: Timestamp(now),
                command: with_current_versions(command.clone(), &view),
                bounds: Bounds::default(),
                only_at: None,
            };
            let outcome = match registry
                .propose(with_current_versions(command, &registry.read_local()))
                .await
            {
                Err(Error::Rejected(rejection)) => Outcome::Rejected(rejection),
                outcome => outcome.unwrap(),
            };
            let wanted = machine.decide(&envelope).unwrap().0;
            assert_eq!(
                without_versions(outcome),
                without_versions(wanted),
                "{envelope:?}"
            );
        }
        let kept = dump_view(&registry.read().await.unwrap());
        for (kept, wanted) in kept.iter().zip(dump_view(&machine.view())) {
            assert_eq!(without_versions(kept), without_versions(wanted));
        }
        if let (Some(follower), Some(database)) = (&follower, &storage.database) {
            assert_eq!(dump_view(&follower.read().await.unwrap()), kept);
            let scratch = tempfile::tempdir().unwrap();
            let scratch = Mirror::open(&scratch.path().join("mirror"), 1 << 20).unwrap();
            let findings = glimpse_sql::check(database, scratch, storage.clock.clone());
            assert_eq!(findings.await.unwrap(), []);
        }
        registry.stop().await.unwrap();
    }
}

async fn concurrent_commands_are_serialized(storage: TestStorage) {
    let registry = storage.open("first").await;
    let id = image_id(1);
    let version = registry
        .create_image(id, attributes())
        .await
        .unwrap()
        .version;
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..64 {
        let registry = registry.clone();
        let own = image_id(100 + number);
        calls.spawn(async move {
            let won = registry.update_image(id, version, attributes()).await;
            let (made, deleted) = tokio::join!(
                registry.create_image(own, attributes()),
                registry.delete_image(own, None)
            );
            made.unwrap();
            assert!(registry.read().await.unwrap().id_taken(own).unwrap());
            registry
                .add_member(id, number.to_string(), None)
                .await
                .unwrap();
            assert!(matches!(
                won,
                Ok(_) | Err(Error::Rejected(Rejection::VersionConflict { .. }))
            ));
            (u64::from(won.is_ok()), u64::from(deleted.is_err()))
        });
    }
    let (wins, left): (Vec<_>, Vec<_>) = calls.join_all().await.into_iter().unzip();

    let view = registry.read().await.unwrap();
    assert_eq!(wins.iter().sum::<u64>(), 1);
    assert_eq!(view.image_count(), 1 + left.iter().sum::<u64>());
    assert_eq!(view.members(id).unwrap().len(), 64);
    if let Some(database) = &storage.database {
        let scratch = Mirror::open(&storage.folder.path().join("check"), 1 << 20).unwrap();
        assert_eq!(
            glimpse_sql::check(database, scratch, storage.clock.clone())
                .await
                .unwrap(),
            []
        );
    }
}

async fn only_one_node_replaces_a_record(storage: TestStorage) {
    // Only a database is shared by two registries that are opened on their own.
    let first = storage.open("first").await;
    let second = match storage.database {
        Some(_) => storage.open("second").await,
        None => first.clone(),
    };

    for round in 0..10 {
        let before = first.read().await.unwrap().note("key").unwrap();
        let values = [format!("first {round}"), format!("second {round}")];
        let (by_first, by_second) = tokio::join!(
            first.replace_note("key", before.as_deref(), Some(&values[0])),
            second.replace_note("key", before.as_deref(), Some(&values[1])),
        );
        let after = first.read().await.unwrap().note("key").unwrap().unwrap();
        assert!(values.contains(&after));
        assert_eq!(by_first.unwrap(), after == values[0]);
        assert_eq!(by_second.unwrap(), after == values[1]);
    }
}

async fn oversized_or_late_commands_are_refused(storage: TestStorage) {
    let registry = storage.open("first").await;
    let refused = registry.put_note("large", Some("n".repeat(1 << 16))).await;
    assert!(matches!(
        refused,
        Err(Error::Unavailable(Unavailable::TooLarge { .. }))
    ));
    registry
        .put_note("small", Some("n".to_owned()))
        .await
        .unwrap();

    registry.stop().await.unwrap();
    assert!(registry.status().stopped.is_some());
    let refused = registry.create_image(image_id(1), attributes()).await;
    assert!(matches!(
        refused,
        Err(Error::Unavailable(Unavailable::Stopped(_)))
    ));
    drop(registry);
    let view = storage.open("first").await.read().await.unwrap();
    assert_eq!(
        (view.note("small").unwrap().as_deref(), view.image_count()),
        (Some("n"), 0)
    );
}

async fn closed_registry_refuses_requests(storage: TestStorage) {
    let mut registry = storage.open("first").await;
    registry.set_closed(Some("moved".to_owned())).await.unwrap();
    for _ in 0..2 {
        registry.set_closed(Some("moved".to_owned())).await.unwrap();
        assert!(
            registry
                .set_closed(Some("elsewhere".to_owned()))
                .await
                .is_err()
        );
        let made = registry
            .create_image(image_id(1), attributes())
            .await
            .map(drop);
        for refused in [made, registry.read().await.map(drop)] {
            let has_reason = matches!(&refused, Err(Error::Unavailable(Unavailable::Backend(why))) if &**why == "moved");
            assert!(has_reason, "{refused:?}");
        }
        registry.stop().await.unwrap();
        drop(registry);
        registry = storage.open("first").await;
    }
    registry.set_closed(None).await.unwrap();
    registry
        .create_image(image_id(1), attributes())
        .await
        .unwrap();
    registry.stop().await.unwrap();
}

/// Each round starts a new export that resumes the previous one and then follows the source's changes.
async fn any_replicated_state_can_be_exported(storage: TestStorage) {
    let from = TestStorage::new(None).await;
    let database = storage.database.as_ref().unwrap();
    let source = from.open("source").await;
    let mut random = seeded_rng();
    let mut change = async |commands| {
        for _ in 0..commands {
            let now = from.clock.0.fetch_add(400_000, Ordering::Relaxed) + 400_000;
            let view = source.read_local();
            let done = source
                .propose(with_current_versions(
                    next_command(&mut random, &view, now),
                    &view,
                ))
                .await;
            assert!(matches!(done, Ok(_) | Err(Error::Rejected(_))));
        }
    };
    for round in 0..3 {
        change(150).await;
        let (follower, view) = (source.follow(1000).unwrap(), source.read().await.unwrap());
        let scratch = storage.folder.path().join(format!("scratch-{round}"));
        let begun = Export::begin(
            database,
            "cluster",
            &view,
            (&scratch, 1 << 20),
            storage.clock.clone(),
        );
        let mut export = begun.await.unwrap();
        export.copy(&view).await.unwrap();
        assert_eq!(export.compare(&view).await.unwrap(), []);
        for _ in 0..4 {
            change(40).await;
            export.store_batch(follower.next(3).unwrap()).await.unwrap();
        }
        export
            .store_batch(follower.next(1000).unwrap())
            .await
            .unwrap();
        assert_eq!(export.refused(), []);
        assert_eq!(export.compare(&source.read_local()).await.unwrap(), []);
        if round == 2 {
            export.open().await.unwrap();
        }
    }
    let there = storage.open("there").await;
    assert_eq!(
        dump_view(&there.read().await.unwrap()),
        dump_view(&source.read_local())
    );
    there.stop().await.unwrap();
    source.stop().await.unwrap();
}

#[tokio::test]
async fn any_replicated_state_exports_to_sqlite() {
    any_replicated_state_can_be_exported(TestStorage::sqlite().await).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn any_replicated_state_exports_to_mysql() {
    any_replicated_state_can_be_exported(TestStorage::mysql().await).await;
}

#[tokio::test]
async fn database_counts_as_full_until_a_change_is_committed() {
    let storage = TestStorage::sqlite().await;
    let registry = storage.open("first").await;
    let id = image_id(1);
    // SQLite reports a table that has run out of IDs as a full database.
    let fill = "CREATE TABLE spent (id INTEGER PRIMARY KEY AUTOINCREMENT); \
                INSERT INTO spent VALUES (9223372036854775807); \
                CREATE TRIGGER fill BEFORE INSERT ON images BEGIN INSERT INTO spent VALUES (NULL); END";
    storage.execute_in_sqlite(fill).await;
    assert!(registry.create_image(id, attributes()).await.is_err());

    // The health is updated after the response, so only the second response shows that the first is done.
    for _ in 0..2 {
        let deleted = registry.delete_image(id, None).await;
        assert!(matches!(deleted, Err(Error::Rejected(_))), "{deleted:?}");
    }
    assert!(registry.write_refusal().is_some());

    storage.execute_in_sqlite("DROP TRIGGER fill").await;
    registry.create_image(id, attributes()).await.unwrap();
    assert_eq!(registry.write_refusal(), None);
    registry.stop().await.unwrap();
}

#[tokio::test]
async fn reopening_reads_no_image_records() {
    let storage = TestStorage::sqlite().await;
    let registry = storage.open("first").await;
    let created = registry.create_image(image_id(1), attributes());
    created.await.unwrap();
    registry.set_closed(Some("moved".to_owned())).await.unwrap();
    registry.stop().await.unwrap();
    let damage = "UPDATE glimpse_records SET record = x'00' WHERE name LIKE 'image/%'";
    storage.execute_in_sqlite(damage).await;

    let database = storage.database.as_ref().unwrap();
    let scratch = storage.folder.path().join("scratch");
    let clock = Arc::clone(&storage.clock);
    let reopened = glimpse_sql::reopen(database, (&scratch, 1 << 20), clock, |_| Ok(None));
    reopened.await.unwrap();

    assert_eq!(glimpse_sql::closed(database).await.unwrap(), None);
}

#[tokio::test]
async fn superseded_export_writes_nothing() {
    let storage = TestStorage::sqlite().await;
    let from = TestStorage::new(None).await;
    let source = from.open("source").await;
    let database = storage.database.as_ref().unwrap();
    source
        .create_image(image_id(1), attributes())
        .await
        .unwrap();
    let view = source.read().await.unwrap();
    let begin = async |name: &str| {
        let scratch = storage.folder.path().join(name);
        let begun = Export::begin(
            database,
            "cluster",
            &view,
            (&scratch, 1 << 20),
            storage.clock.clone(),
        );
        begun.await.unwrap()
    };
    let (mut slow, mut quick) = (begin("slow").await, begin("quick").await);

    assert!(matches!(
        slow.copy(&view).await,
        Err(glimpse_sql::Error::InTheWay(_))
    ));
    assert!(!slow.is_still_held().await && quick.is_still_held().await);
    assert!(slow.open().await.is_err());
    assert!(glimpse_sql::closed(database).await.unwrap().is_some());
    source.stop().await.unwrap();
}

#[tokio::test]
async fn moving_deleted_image_copy_updates_sql_location_rows() {
    use sqlx::Connection as _;
    let storage = TestStorage::sqlite().await;
    let registry = storage.open("first").await;
    let id = image_id(1);
    registry.create_image(id, attributes()).await.unwrap();
    for command in [
        begin(1, 1, 4, None, Timestamp(u64::MAX)),
        finish(1, 1, 4, None),
    ] {
        registry.propose(command).await.unwrap();
    }
    registry.delay_delete(id, None).await.unwrap();
    let kept = registry.image_local(id).unwrap().unwrap();
    let mut locations = kept.locations.clone();
    locations[0].url = "file:///elsewhere/1".to_owned();
    let set = CopyCommand::SetKept {
        id,
        expected: kept.version,
        locations,
        discarded: kept.locations.clone(),
    };
    registry.propose(Command::Copies(set)).await.unwrap();
    registry.stop().await.unwrap();

    let url = format!("sqlite://{}/glance.db", storage.folder.path().display());
    let mut database = sqlx::SqliteConnection::connect(&url).await.unwrap();
    let rows =
        sqlx::query_scalar("SELECT status || ' ' || deleted FROM image_locations ORDER BY id");
    let rows: Vec<String> = rows.fetch_all(&mut database).await.unwrap();
    assert_eq!(rows, ["deleted 1", "pending_delete 1"]);
}

#[tokio::test]
async fn migration_retries_while_sqlite_is_locked() {
    use sqlx::Connection as _;
    let storage = TestStorage::sqlite().await;
    let url = format!("sqlite://{}/glance.db", storage.folder.path().display());
    let mut rival = sqlx::SqliteConnection::connect(&url).await.unwrap();
    let lock = "INSERT INTO images (id, status, created_at, deleted, min_disk, min_ram) \
                VALUES ('a', 'queued', '2020-01-01 00:00:00', 0, 0, 0); BEGIN IMMEDIATE";
    sqlx::raw_sql(lock).execute(&mut rival).await.unwrap();
    // Each attempt reports its progress once, before it needs the lock.
    let (sender, mut attempts) = tokio::sync::mpsc::unbounded_channel();
    let config = glimpse_sql::Config {
        timeout: Duration::from_secs(10),
        progress: Arc::new(move |_, count| sender.send(count).unwrap()),
        ..storage.database.clone().unwrap()
    };
    let migrate = async { glimpse_sql::migrate(&config, true).await.unwrap() };
    let unlock = async {
        attempts.recv().await;
        attempts.recv().await;
        sqlx::raw_sql("ROLLBACK").execute(&mut rival).await.unwrap();
    };

    let (migrated, ()) = tokio::join!(migrate, unlock);

    assert_eq!(migrated.to_adopt, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_migration_tolerates_concurrent_writes() {
    use sqlx::Connection as _;
    let storage = TestStorage::sqlite().await;
    let url = format!("sqlite://{}/glance.db", storage.folder.path().display());
    let execute = move |sql: &'static str| {
        let write = async {
            let mut glance = sqlx::SqliteConnection::connect(&url).await.unwrap();
            sqlx::raw_sql(sql).execute(&mut glance).await.unwrap();
        };
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(write));
    };
    execute(
        "WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < 60) \
         INSERT INTO images (id, status, created_at, deleted, min_disk, min_ram) \
         SELECT i, 'queued', '2020-01-01 00:00:00', 0, 0, 0 FROM n; DELETE FROM glimpse_inbox",
    );
    let config = glimpse_sql::Config {
        page: 2,
        // At this count, the migration has committed its first entries.
        progress: Arc::new(move |_, count| {
            if count >= 30 {
                execute("UPDATE images SET min_ram = min_ram + 1 WHERE id = '1'");
            }
        }),
        ..storage.database.clone().unwrap()
    };

    let migrated = glimpse_sql::migrate(&config, true).await.unwrap();

    assert_eq!(migrated.to_adopt, Some(60));
}

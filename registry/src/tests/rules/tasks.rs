//! Tests staging and import tasks.

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Bounds, Image, Location, ManifestRef, UploadId},
    import::{STAGING, Staged, TaskId},
    status::Status,
};

use super::{abort, delete, update};
use crate::{
    command::{Command, ImageData, UploadedData},
    outcome::{CountedThing, Outcome, Rejection},
    task::{ImageChange, NewTask, Plan, Source, Step, Task, TaskCommand, TaskKind, TaskStatus},
    tests::fixture::{Node, SECOND, attributes, image, image_id, rejection},
};

const HOUR: u64 = 3600 * SECOND;
pub(super) const PROCESS: u128 = 77;

fn task_id(id: u8) -> TaskId {
    TaskId([id; 16])
}

fn location(store: &str) -> Location {
    Location {
        url: format!("file:///{store}/1"),
        store: store.to_owned(),
        metadata: [("store".to_owned(), store.to_owned())].into(),
    }
}

fn manifest(length: u64) -> ManifestRef {
    ManifestRef {
        name: [9; 32],
        length,
        chunk_size: 1 << 20,
    }
}

fn data(store: &str, size: u64) -> UploadedData {
    UploadedData {
        size,
        virtual_size: None,
        checksum: "md5".to_owned(),
        os_hash_algo: "sha512".to_owned(),
        os_hash_value: "hash".to_owned(),
        manifest: manifest(size),
        location: location(store),
    }
}

impl Node {
    fn command(&mut self, task: u8, command: TaskCommand) -> Outcome {
        let id = task_id(task);
        let outcome = self.run(Command::Task { id, command });
        let mut flaws = self.audit_findings();
        flaws.retain(|flaw| !flaw.wrong.contains("not configured"));
        assert_eq!(flaws, []);
        outcome
    }

    /// Creates an image and stages `size` bytes for it.
    pub(super) fn stage(&mut self, id: u128, size: u64) {
        self.create(id, attributes());
        let lease_until = Timestamp(self.clock + 60 * SECOND);
        image(self.run(Command::BeginUpload {
            id: image_id(id),
            upload: UploadId(id),
            node: 1,
            incarnation: PROCESS,
            store: STAGING.to_owned(),
            reserve: 0,
            quota: None,
            lease_until,
        }));
        image(self.run(Command::FinishUpload {
            id: image_id(id),
            upload: UploadId(id),
            data: data(STAGING, size),
            quota: None,
        }));
    }

    fn import(&mut self, task: u8, id: u128, source: Source, stores: &[&str]) -> Outcome {
        self.import_with_options(task, id, source, stores, true, None)
    }

    pub(super) fn import_with_options(
        &mut self,
        task: u8,
        id: u128,
        source: Source,
        stores: &[&str],
        must_succeed: bool,
        quota: Option<u64>,
    ) -> Outcome {
        let new = NewTask {
            kind: TaskKind::ApiImageImport,
            owner: Some("p".to_owned()),
            user: None,
            request: None,
            input: "{}".to_owned(),
            plan: Plan {
                source,
                stores: stores.iter().map(|&store| store.to_owned()).collect(),
                must_succeed,
                inject: true,
                keep: 48 * HOUR,
            },
        };
        let begin = TaskCommand::Begin {
            image: image_id(id),
            task: Box::new(new),
            quota,
            steal_after: HOUR,
            most: 3,
        };
        self.command(task, begin)
    }

    pub(super) fn claim_task(&mut self, id: u8, node: u64, incarnation: u128) -> Outcome {
        let lease_until = Timestamp(self.clock + 60 * SECOND);
        let claim = TaskCommand::Claim {
            node,
            incarnation,
            lease_until,
        };
        self.command(id, claim)
    }

    pub(super) fn step_task(&mut self, task: u8, step: Step) -> Outcome {
        let lease_until = Timestamp(self.clock + 60 * SECOND);
        let step = TaskCommand::Step {
            incarnation: PROCESS,
            lease_until,
            step,
        };
        self.command(task, step)
    }

    pub(super) fn report_stored(&mut self, task: u8, store: &str, size: u64) -> Outcome {
        let data = Box::new(data(store, size));
        self.step_task(task, Step::Stored { data })
    }

    pub(super) fn end_task(&mut self, task: u8, success: bool) -> Outcome {
        let end = TaskCommand::End {
            incarnation: PROCESS,
            success,
            message: "why".to_owned(),
        };
        self.command(task, end)
    }

    fn usage(&self) -> (u64, u64) {
        self.view().usage("p").unwrap()
    }
}

fn task(outcome: Outcome) -> Task {
    match outcome {
        Outcome::Task(task) => *task,
        other => panic!("no task: {other:?}"),
    }
}

fn stores(image: &Image) -> Vec<&str> {
    image.locations.iter().map(|l| l.store.as_str()).collect()
}

fn progress(image: &Image) -> (String, String) {
    let progress = image.import.as_ref().unwrap().progress.as_ref().unwrap();
    (progress.importing.join(","), progress.failed.join(","))
}

#[test]
fn staged_data_reserves_quota_until_deletion() {
    let mut node = Node::new();
    node.stage(1, 40);
    let staged = node.image(1);
    assert_eq!((staged.status, staged.size), (Status::Uploading, Some(40)));
    assert_eq!(staged.locations, []);
    assert_eq!(node.usage(), (0, 40));
    image(node.run(update(&node, 1, |a| a.owner = Some("q".to_owned()))));
    assert_eq!(node.usage(), (0, 0));
    assert_eq!(node.view().usage("q").unwrap(), (0, 40));
    assert_eq!(node.run(delete(1)), Outcome::Done);
    assert_eq!(node.view().usage("q").unwrap(), (0, 0));
    let queue = node.view().pending_deletes(0, 9).unwrap();
    assert_eq!(queue[0].location, location(STAGING));
}

#[test]
fn aborted_staging_requeues_image() {
    let mut node = Node::new();
    let without_formats = glimpse_model::image::Attributes {
        disk_format: None,
        ..attributes()
    };
    node.create(1, without_formats);
    let lease_until = Timestamp(node.clock + 60 * SECOND);
    let begun = image(node.run(Command::BeginUpload {
        id: image_id(1),
        upload: UploadId(5),
        node: 1,
        incarnation: PROCESS,
        store: STAGING.to_owned(),
        reserve: 7,
        quota: None,
        lease_until,
    }));
    assert_eq!(begun.status, Status::Uploading);
    assert_eq!(begun, node.image(1));
    // The import cannot start until staging has finished.
    let refused = rejection(node.import(1, 1, Source::Staged, &["a"]));
    assert_eq!(
        refused,
        Rejection::ForbiddenMove {
            from: Status::Uploading,
            to: Status::Importing
        }
    );
    assert_eq!(node.run(abort(1, 5)), Outcome::Done);
    assert_eq!(node.image(1).status, Status::Queued);
    assert_eq!(node.usage(), (0, 0));
}

#[test]
fn all_stores_import_activates_image_at_task_end() {
    let mut node = Node::new();
    node.stage(1, 40);
    let begun = task(node.import(1, 1, Source::Staged, &["a", "b"]));
    assert_eq!(begun.status, TaskStatus::Pending);
    let importing = node.image(1);
    assert_eq!(importing.status, Status::Importing);
    assert_eq!(progress(&importing), ("a,b".to_owned(), String::new()));
    assert_eq!(node.usage(), (0, 80));
    assert_eq!(
        task(node.claim_task(1, 1, PROCESS)).status,
        TaskStatus::Processing
    );
    task(node.report_stored(1, "a", 40));
    let half = node.image(1);
    assert_eq!((half.status, stores(&half)), (Status::Importing, vec![]));
    assert_eq!(progress(&half), ("b".to_owned(), String::new()));
    let later = task(node.report_stored(1, "b", 40));
    assert_eq!(later.remaining().count(), 0);
    let ended = task(node.end_task(1, true));
    assert_eq!(ended.status, TaskStatus::Success);
    assert_eq!(
        ended.expires_at,
        Some(Timestamp(ended.updated_at.0 + 48 * HOUR))
    );
    let active = node.image(1);
    assert_eq!((active.status, active.size), (Status::Active, Some(40)));
    assert_eq!(stores(&active), ["a", "b"]);
    assert_eq!(progress(&active), (String::new(), String::new()));
    let import = active.import.unwrap();
    assert_eq!(
        (import.task, import.staged, import.failure),
        (None, None, None)
    );
    assert_eq!(node.usage(), (80, 0));
    assert_eq!(node.view().open_tasks().unwrap(), []);
    assert_eq!(rejection(node.end_task(1, true)), Rejection::TaskLost);
}

#[test]
fn rejected_remote_location_is_dropped_without_deletion() {
    let mut node = Node::new();
    node.create(1, attributes());
    let mut location = location("ceph");
    location.url = "rbd://fsid/images/of-another/snap".to_owned();
    let data = Box::new(ImageData {
        status: Status::Importing,
        size: Some(40),
        locations: vec![location.clone()],
        ..ImageData::from_image(&node.image(1))
    });
    task(node.import(
        1,
        1,
        Source::Location {
            location,
            hash: None,
        },
        &[],
    ));
    task(node.claim_task(1, 1, PROCESS));
    task(node.step_task(1, Step::Located { data, quota: None }));
    assert_eq!(stores(&node.image(1)), ["ceph"]);
    task(node.end_task(1, false));
    assert_eq!(stores(&node.image(1)), [""; 0]);
    assert!(!node.view().is_leaving(node.image(1).id, "ceph").unwrap());
}

#[test]
fn failed_import_requeues_image_with_reason() {
    let mut node = Node::new();
    node.stage(1, 40);
    task(node.import(1, 1, Source::Staged, &["a", "b"]));
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "a", 40));
    task(node.step_task(
        1,
        Step::StoreFailed {
            store: "b".to_owned(),
        },
    ));
    assert_eq!(task(node.end_task(1, false)).status, TaskStatus::Failure);
    let queued = node.image(1);
    assert_eq!((queued.status, queued.size), (Status::Queued, None));
    assert_eq!((stores(&queued), node.usage()), (vec![], (0, 0)));
    assert_eq!(progress(&queued), (String::new(), "b".to_owned()));
    let import = queued.import.unwrap();
    assert_eq!((import.task, import.staged), (None, None));
    assert_eq!(import.failure.as_deref(), Some("why"));
}

#[test]
fn web_import_reserves_quota_once_size_is_known() {
    let mut node = Node::new();
    node.create(1, attributes());
    let web = Source::Web {
        uri: "http://a/b".to_owned(),
    };
    task(node.import(1, 1, web, &["a"]));
    task(node.claim_task(1, 1, PROCESS));
    let sized = |quota| Step::Sized { size: 40, quota };
    assert!(matches!(
        rejection(node.step_task(1, sized(Some(39)))),
        Rejection::StorageQuota { .. }
    ));
    assert_eq!(node.usage(), (0, 0));
    task(node.step_task(1, sized(Some(40))));
    // Repeat the step, as if the first response had been lost.
    task(node.step_task(1, sized(Some(40))));
    assert_eq!(node.usage(), (0, 40));
    task(node.report_stored(1, "a", 40));
    task(node.end_task(1, true));
    let image = node.image(1);
    assert_eq!((image.status, image.size), (Status::Active, Some(40)));
    assert_eq!(node.usage(), (40, 0));
}

#[test]
fn image_copy_counts_towards_owner_transfer_usage() {
    let mut node = Node::new();
    node.create_active(1, attributes(), 50);
    let has = |node: &Node| {
        let has = node.view().usage_counters("p").unwrap();
        (has.transfers, has.staged)
    };
    assert_eq!(has(&node), (0, 0));
    task(node.import(1, 1, Source::Store, &["b"]));
    assert_eq!(has(&node), (1, 50));
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "b", 50));
    task(node.end_task(1, true));
    assert_eq!(has(&node), (0, 0));
}

#[test]
fn best_effort_import_activates_image_at_first_store() {
    let mut node = Node::new();
    node.stage(1, 40);
    task(node.import_with_options(1, 1, Source::Staged, &["a", "b"], false, None));
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "a", 40));
    let active = node.image(1);
    assert_eq!(
        (active.status, stores(&active)),
        (Status::Active, vec!["a"])
    );
    assert_eq!(node.usage(), (40, 40));
    task(node.step_task(
        1,
        Step::StoreFailed {
            store: "b".to_owned(),
        },
    ));
    task(node.end_task(1, true));
    assert_eq!(node.usage(), (40, 0));
    assert_eq!(progress(&node.image(1)), (String::new(), "b".to_owned()));
}

#[test]
fn import_without_data_cannot_succeed() {
    let mut node = Node::new();
    node.stage(1, 40);
    task(node.import_with_options(1, 1, Source::Staged, &["a"], false, None));
    task(node.claim_task(1, 1, PROCESS));
    assert!(matches!(
        rejection(node.end_task(1, true)),
        Rejection::ForbiddenMove { .. }
    ));
}

#[test]
fn pending_delete_blocks_copy_to_same_store() {
    let mut node = Node::new();
    node.create_active(1, attributes(), 50);
    task(node.import(1, 1, Source::Store, &["b"]));
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "b", 50));
    task(node.end_task(1, true));
    let image = node.image(1);
    let mut data = crate::command::ImageData::from_image(&image);
    data.locations.retain(|location| location.store != "b");
    crate::tests::fixture::image(node.run(Command::SetData {
        id: image.id,
        expected: image.version,
        attributes: image.attributes.clone(),
        data,
        quota: None,
    }));
    assert_eq!(
        rejection(node.import(2, 1, Source::Store, &["b"])),
        Rejection::StoreLeaving("b".to_owned())
    );
    task(node.import(3, 1, Source::Store, &["c"]));
    task(node.claim_task(3, 1, PROCESS));
    task(node.end_task(3, false));
    let left = node.view().pending_deletes(0, 9).unwrap();
    let sequences = left.iter().map(|pending| pending.sequence).collect();
    assert_eq!(node.run(Command::DataReaped { sequences }), Outcome::Done);
    task(node.import(4, 1, Source::Store, &["b"]));
}

#[test]
fn image_stays_active_during_copy() {
    let mut node = Node::new();
    node.create_active(1, attributes(), 50);
    let here = node.image(1).locations[0].store.clone();
    assert_eq!(
        rejection(node.import(1, 1, Source::Store, &["b", &here])),
        Rejection::StoreHolds(here.clone())
    );
    task(node.import(1, 1, Source::Store, &["b"]));
    assert_eq!(node.image(1).status, Status::Active);
    assert_eq!(node.usage(), (50, 50));
    assert_eq!(
        rejection(node.import(2, 1, Source::Store, &["c"])),
        Rejection::ImportLocked
    );
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "b", 50));
    task(node.end_task(1, true));
    let image = node.image(1);
    assert_eq!(stores(&image), [here.as_str(), "b"]);
    assert_eq!(image.checksum.as_deref(), node.image(1).checksum.as_deref());
    assert_eq!(node.usage(), (100, 0));
}

#[test]
fn import_quota_covers_every_store() {
    let mut node = Node::new();
    node.stage(1, 40);
    let over = |used, requested| Rejection::StorageQuota {
        used,
        requested,
        limit: 100,
    };
    let three = ["a", "b", "c"];
    let refused = node.import_with_options(1, 1, Source::Staged, &three, true, Some(100));
    assert_eq!(rejection(refused), over(0, 120));
    assert_eq!(node.image(1).status, Status::Uploading);
    node.create(2, attributes());
    let web = Source::Web {
        uri: "http://x".to_owned(),
    };
    task(node.import_with_options(2, 2, web, &["a", "b"], true, Some(100)));
    task(node.claim_task(2, 1, PROCESS));
    let staged = |length| Step::Staged {
        staged: Some(Staged {
            node: 1,
            location: location(STAGING),
            manifest: manifest(length),
        }),
        plugins: 0,
        change: ImageChange::default(),
        quota: Some(100),
    };
    assert_eq!(rejection(node.step_task(2, staged(31))), over(40, 62));
    task(node.step_task(2, staged(30)));
    assert_eq!(node.usage(), (0, 100));
    assert_eq!(node.image(2).size, Some(30));
}

#[test]
fn staged_bytes_are_limited() {
    let mut node = Node::new();
    let staged = |node: &Node, owner: &str| node.view().usage_counters(owner).unwrap().staged;
    let within = |most| Bounds {
        staged: Some(most),
        ..Bounds::default()
    };
    let lease_until = Timestamp(node.clock + 60 * SECOND);
    let begin = |reserve| Command::BeginUpload {
        id: image_id(1),
        upload: UploadId(1),
        node: 1,
        incarnation: PROCESS,
        store: STAGING.to_owned(),
        reserve,
        quota: None,
        lease_until,
    };
    let finish = Command::FinishUpload {
        id: image_id(1),
        upload: UploadId(1),
        data: data(STAGING, 40),
        quota: None,
    };
    let over = |attempted, limit| Rejection::CountQuota {
        what: CountedThing::StagedByte,
        attempted,
        limit,
    };
    node.create(1, attributes());
    assert_eq!(
        rejection(node.run_with_limits(begin(31), within(30))),
        over(31, 30)
    );
    image(node.run_with_limits(begin(30), within(30)));
    image(node.run(update(&node, 1, |a| a.owner = Some("q".to_owned()))));
    assert_eq!((staged(&node, "p"), staged(&node, "q")), (0, 30));
    assert_eq!(
        rejection(node.run_with_limits(finish.clone(), within(39))),
        over(40, 39)
    );
    image(node.run_with_limits(finish, within(40)));
    task(node.import(1, 1, Source::Staged, &["a", "b"]));
    assert_eq!(staged(&node, "q"), 40);
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "a", 40));
    task(node.report_stored(1, "b", 40));
    task(node.end_task(1, true));
    assert_eq!(staged(&node, "q"), 0);
    task(node.import(2, 1, Source::Store, &["c"]));
    assert_eq!(staged(&node, "q"), 40);
    task(node.claim_task(2, 1, PROCESS));
    task(node.end_task(2, false));
    assert_eq!(staged(&node, "q"), 0);
}

#[test]
fn deleted_image_task_stays_open_until_rollback() {
    let mut node = Node::new();
    node.stage(1, 40);
    task(node.import(1, 1, Source::Staged, &["a"]));
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "a", 40));
    assert_eq!(node.run(delete(1)), Outcome::Done);
    assert_eq!(node.usage(), (0, 40));
    assert_eq!(
        rejection(node.report_stored(1, "a", 40)),
        Rejection::ImageNotFound
    );
    assert_eq!(rejection(node.end_task(1, true)), Rejection::ImageNotFound);
    assert_eq!(node.view().open_tasks().unwrap().len(), 1);
    task(node.end_task(1, false));
    assert_eq!(node.usage(), (0, 0));
    assert_eq!(node.view().image_tasks(image_id(1), 9).unwrap().len(), 1);
}

#[test]
fn cancelled_task_can_only_fail() {
    let mut node = Node::new();
    node.stage(1, 40);
    task(node.import(1, 1, Source::Staged, &["a"]));
    task(node.claim_task(1, 1, PROCESS));
    assert!(task(node.command(1, TaskCommand::Cancel)).run.cancelled);
    assert_eq!(
        rejection(node.report_stored(1, "a", 40)),
        Rejection::TaskCancelled
    );
    assert_eq!(rejection(node.end_task(1, true)), Rejection::TaskCancelled);
    task(node.end_task(1, false));
    let again = node.command(1, TaskCommand::Cancel);
    assert_eq!(rejection(again), Rejection::TaskEnded);
    let unknown = node.command(2, TaskCommand::Cancel);
    assert_eq!(rejection(unknown), Rejection::TaskNotFound);
}

#[test]
fn other_node_claims_task_after_lease_expiry() {
    let mut node = Node::new();
    node.stage(1, 40);
    task(node.import(1, 1, Source::Staged, &["a"]));
    task(node.claim_task(1, 1, 5));
    assert_eq!(rejection(node.claim_task(1, 2, 6)), Rejection::TaskLost);
    task(node.claim_task(1, 1, PROCESS));
    task(node.report_stored(1, "a", 40));
    node.clock += HOUR;
    task(node.claim_task(1, 2, 6));
    assert_eq!(rejection(node.end_task(1, false)), Rejection::TaskLost);
}

#[test]
fn stealing_idle_lock_fails_old_task() {
    let mut node = Node::new();
    node.create_active(1, attributes(), 50);
    task(node.import(1, 1, Source::Store, &["b"]));
    node.clock += HOUR + SECOND;
    // No process has claimed the task, so it keeps the lock for twice as long.
    assert_eq!(
        rejection(node.import(2, 1, Source::Store, &["c"])),
        Rejection::ImportLocked
    );
    task(node.claim_task(1, 1, PROCESS));
    node.clock += HOUR + SECOND;
    task(node.import(2, 1, Source::Store, &["c"]));
    let old = node.view().task(task_id(1)).unwrap().unwrap();
    assert_eq!(old.status, TaskStatus::Failure);
    assert_eq!(
        rejection(node.report_stored(1, "b", 50)),
        Rejection::TaskLost
    );
    assert_eq!(node.usage(), (50, 50));
    assert_eq!(progress(&node.image(1)), ("c".to_owned(), String::new()));
}

#[test]
fn open_task_count_is_limited() {
    let mut node = Node::new();
    for id in 1..=4u8 {
        node.stage(u128::from(id), 1);
    }
    for id in 1..=3u8 {
        task(node.import(id, u128::from(id), Source::Staged, &["a"]));
    }
    assert_eq!(
        rejection(node.import(4, 4, Source::Staged, &["a"])),
        Rejection::TooManyTasks
    );
    task(node.claim_task(2, 1, PROCESS));
    task(node.end_task(2, false));
    task(node.import(4, 4, Source::Staged, &["a"]));
    let ids = |tasks: Vec<Task>| tasks.iter().map(|task| task.id.0[0]).collect::<Vec<_>>();
    let view = node.view();
    assert_eq!(ids(view.open_tasks().unwrap()), [1, 3, 4]);
    assert_eq!(ids(view.tasks(None, true, 2, |_| true).unwrap()), [4, 3]);
    let third = view.task(task_id(3)).unwrap().unwrap().sequence;
    let rest = view.tasks(Some(third), true, 9, |_| true).unwrap();
    assert_eq!(ids(rest), [2, 1]);
    let open = view.tasks(None, false, 9, Task::is_open).unwrap();
    assert_eq!(ids(open), [1, 3, 4]);
    assert_eq!(view.expired_tasks(view.time(), 9).unwrap(), []);
    assert_eq!(node.command(2, TaskCommand::Expire), Outcome::Done);
    assert!(node.view().task(task_id(2)).unwrap().is_some());
    node.clock += 49 * HOUR;
    let view = node.view();
    let late = Timestamp(node.clock);
    assert_eq!(ids(view.expired_tasks(late, 9).unwrap()), [2]);
    assert_eq!(node.command(2, TaskCommand::Expire), Outcome::Done);
    assert!(node.view().task(task_id(2)).unwrap().is_none());
    assert_eq!(node.view().image_tasks(ImageId([0; 16]), 9).unwrap(), []);
}

#[test]
fn failed_location_import_releases_quota_but_keeps_location() {
    let mut node = Node::new();
    node.create(1, attributes());
    let add = |node: &mut Node, task_id: u8| {
        let location = location("web");
        let source = Source::Location {
            location,
            hash: None,
        };
        task(node.import(task_id, 1, source, &[]));
        task(node.claim_task(task_id, 1, PROCESS));
        assert_eq!(stores(&node.image(1)), [""; 0]);
    };
    let located = |status, quota| Step::Located {
        data: Box::new(ImageData {
            status,
            size: Some(40),
            checksum: None,
            os_hash_algo: None,
            os_hash_value: None,
            locations: vec![location("web")],
            manifest: None,
        }),
        quota: Some(quota),
    };
    add(&mut node, 1);
    assert!(matches!(
        rejection(node.step_task(1, located(Status::Importing, 39))),
        Rejection::StorageQuota { requested: 40, .. }
    ));
    for _ in 0..2 {
        task(node.step_task(1, located(Status::Importing, 40)));
        assert_eq!(node.usage(), (40, 0));
        // Adding a location moves no data, so nothing counts as staged.
        assert_eq!(node.view().usage_counters("p").unwrap().staged, 0);
    }
    task(node.end_task(1, false));
    let left = node.image(1);
    assert_eq!((left.status, left.size), (Status::Queued, None));
    assert_eq!((stores(&left), node.usage()), (vec!["web"], (0, 0)));

    add(&mut node, 2);
    task(node.step_task(2, located(Status::Active, 40)));
    assert_eq!(node.image(1).status, Status::Active);
    assert_eq!(node.view().usage_counters("p").unwrap().staged, 0);
    task(node.end_task(2, true));
    assert_eq!(
        (stores(&node.image(1)), node.usage()),
        (vec!["web"], (40, 0))
    );

    // The task cannot succeed before its location is added, because the image would be active without data.
    node.create(2, attributes());
    let source = Source::Location {
        location: location("web"),
        hash: None,
    };
    task(node.import(3, 2, source, &[]));
    task(node.claim_task(3, 1, PROCESS));
    assert!(matches!(
        rejection(node.end_task(3, true)),
        Rejection::ForbiddenMove { .. }
    ));
}

#[test]
fn failed_import_restores_image_attributes() {
    let mut node = Node::new();
    let mut described = attributes();
    described.properties = [
        ("kept".to_owned(), Some("1".to_owned())),
        ("null".to_owned(), None),
    ]
    .into();
    node.create(1, described.clone());
    let uri = "http://x".to_owned();
    task(node.import(1, 1, Source::Web { uri }, &["a"]));
    task(node.claim_task(1, 1, PROCESS));
    for (plugins, format) in [(0, "qcow2"), (1, "raw"), (2, "vmdk")] {
        let staged = Staged {
            node: 1,
            location: location(STAGING),
            manifest: manifest(7),
        };
        let change = ImageChange {
            disk_format: Some(format.to_owned()),
            container_format: Some("ova".to_owned()),
            properties: [("kept", "2"), ("new", "3")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        };
        task(node.step_task(
            1,
            Step::Staged {
                staged: (plugins < 2).then_some(staged),
                plugins,
                change,
                quota: None,
            },
        ));
        assert_eq!(
            node.image(1).attributes.disk_format.as_deref(),
            Some(format)
        );
    }
    // A user's changes during the import survive the rollback.
    let image = node.image(1);
    let mut attributes = image.attributes.clone();
    let mine = ("mine".to_owned(), Some("4".to_owned()));
    attributes.properties.extend([mine.clone()]);
    crate::tests::fixture::image(node.run(Command::UpdateImage {
        id: image.id,
        expected: image.version,
        attributes,
    }));
    task(node.end_task(1, false));
    described.properties.extend([mine]);
    assert_eq!(node.image(1).attributes, described);
}

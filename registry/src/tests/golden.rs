//! Pins the encodings used in existing logs and tables. Any change to a stored type, even swapping two fields, fails
//! these tests and needs a new format version. Logs and tables in the old format must then either remain readable or be
//! refused.
//!
//! After adding a sample, run with `GLIMPSE_GOLDEN=write`. The golden file must only gain lines.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{Debug, Write as _},
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{
        Attributes, Bounds, Image, Location, ManifestRef, Member, MemberStatus, PendingDelete,
        Signed, Upload, UploadId, Visibility,
    },
    import::{Import, Progress, Staged, TaskId},
    metadef::{
        Definition, Kind, MetadefBounds, MetadefCommand, Namespace, NamespaceAttributes,
        NamespaceId, NewDefinition, ResourceType,
    },
    status::Status,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    cluster::{Cluster, ClusterCommand, Duty, Node},
    command::{Command, CommandId, CopyCommand, Envelope, ImageData, UploadedData},
    encoding::{decode_table_value, encode_table_value},
    events::{EventCommand, EventSettings, Priority, Report},
    outcome::{CountedThing, Rejection, Remembered},
    tables::{Counters, Meta, UploadState, Usage},
    task::{
        ImageChange, NewTask, Plan, Run, Source, Step, Task, TaskCommand, TaskKind, TaskStatus,
    },
    upkeep::UpkeepCommand,
};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/golden.txt");

const ID: ImageId = ImageId([0xa1; 16]);
const TASK: TaskId = TaskId([0xd4; 16]);
const UPLOAD: UploadId = UploadId(0xb2);

/// Returns sample attributes. Fields of the same type have different values, so that swapping them is detected.
fn attributes() -> Attributes {
    Attributes {
        name: Some("name".to_owned()),
        visibility: Visibility::Shared,
        protected: true,
        os_hidden: false,
        owner: Some("owner".to_owned()),
        disk_format: Some("qcow2".to_owned()),
        container_format: Some("bare".to_owned()),
        min_disk: 1,
        min_ram: 2,
        tags: BTreeSet::from(["tag".to_owned()]),
        properties: BTreeMap::from([
            ("key".to_owned(), Some("value".to_owned())),
            ("null".to_owned(), None),
        ]),
    }
}

fn location() -> Location {
    Location {
        url: "file:///url".to_owned(),
        store: "store".to_owned(),
        metadata: BTreeMap::from([("meta".to_owned(), "data".to_owned())]),
    }
}

fn manifest() -> ManifestRef {
    ManifestRef {
        name: [0xc3; 32],
        length: 3,
        chunk_size: 4,
    }
}

fn upload() -> Upload {
    Upload {
        id: UPLOAD,
        node: 5,
        incarnation: 6,
        store: "store".to_owned(),
        reserved: 7,
        lease_until: Timestamp(8),
    }
}

const NAMESPACE: NamespaceId = NamespaceId(0xd4);

fn namespace_attributes() -> NamespaceAttributes {
    NamespaceAttributes {
        name: "namespace".to_owned(),
        display_name: Some("display".to_owned()),
        description: Some("description".to_owned()),
        public: true,
        protected: false,
        owner: Some("owner".to_owned()),
    }
}

fn metadef_commands() -> Vec<MetadefCommand> {
    let id = NAMESPACE;
    let attributes = namespace_attributes();
    let bounds = MetadefBounds {
        namespaces: 60,
        resource_types: 61,
        definitions: 62,
        bytes: 63,
    };
    let definition = NewDefinition {
        kind: Kind::Object,
        name: "name".to_owned(),
        body: "body".to_owned(),
    };
    let definitions = vec![definition.clone()];
    let name = "old".to_owned();
    vec![
        MetadefCommand::CreateNamespace {
            id,
            attributes: attributes.clone(),
            definitions: definitions.clone(),
            bounds,
        },
        MetadefCommand::UpdateNamespace {
            id,
            expected: Some(64),
            attributes,
        },
        MetadefCommand::DeleteNamespace {
            id,
            expected: Some(65),
        },
        MetadefCommand::AddDefinition {
            id,
            definition: definition.clone(),
            bounds,
        },
        MetadefCommand::AddDefinitions {
            id,
            replace: Some(Kind::Tag),
            definitions,
            bounds,
        },
        MetadefCommand::UpdateDefinition {
            id,
            name: name.clone(),
            expected: Some(66),
            definition,
            bounds,
        },
        MetadefCommand::RemoveDefinition {
            id,
            kind: Kind::Property,
            name,
            expected: Some(67),
        },
        MetadefCommand::ClearDefinitions {
            id,
            kind: Kind::ResourceType,
        },
    ]
}

fn commands() -> Vec<Command> {
    let id = ID;
    let upload = UPLOAD;
    let tag = "tag".to_owned();
    let member = "member".to_owned();
    vec![
        Command::CreateImage {
            id,
            attributes: attributes(),
        },
        Command::UpdateImage {
            id,
            expected: 9,
            attributes: attributes(),
        },
        Command::DeleteImage {
            id,
            expected: Some(10),
        },
        Command::DelayDelete {
            id,
            expected: Some(10),
        },
        Command::RestoreImage { id },
        Command::SetStatus {
            id,
            to: Status::Deactivated,
        },
        Command::AddTag {
            id,
            tag: tag.clone(),
            quota: Some(11),
        },
        Command::RemoveTag { id, tag },
        Command::AddMember {
            id,
            member: member.clone(),
            quota: None,
        },
        Command::SetMemberStatus {
            id,
            member: member.clone(),
            status: MemberStatus::Accepted,
        },
        Command::RemoveMember { id, member },
        Command::BeginUpload {
            id,
            upload,
            node: 12,
            incarnation: 13,
            store: "store".to_owned(),
            reserve: 14,
            quota: Some(15),
            lease_until: Timestamp(16),
        },
        Command::ExtendUpload {
            id,
            upload,
            reserve: 17,
            quota: Some(18),
            lease_until: Timestamp(19),
        },
        Command::FinishUpload {
            id,
            upload,
            data: UploadedData {
                size: 20,
                virtual_size: Some(21),
                checksum: "checksum".to_owned(),
                os_hash_algo: "algo".to_owned(),
                os_hash_value: "hash".to_owned(),
                manifest: manifest(),
                location: location(),
            },
            quota: Some(22),
        },
        Command::AbortUpload { id, upload },
        Command::DataReaped {
            sequences: vec![23, 24],
        },
        Command::CondemnUpload {
            id,
            upload,
            lease_seen: Timestamp(25),
        },
        Command::SetData {
            id,
            expected: 55,
            attributes: attributes(),
            data: image_data(),
            quota: Some(57),
        },
    ]
}

fn node() -> Node {
    Node {
        raft_id: 80,
        name: "name".to_owned(),
        address: "address".to_owned(),
        disk: "disk".to_owned(),
        version: "version".to_owned(),
        removed: true,
        features: 86,
    }
}

fn duty() -> Duty {
    Duty {
        name: "duty".to_owned(),
        node: 81,
        incarnation: 82,
        lease_until: Timestamp(83),
    }
}

fn cluster_commands() -> [ClusterCommand; 4] {
    [
        ClusterCommand::PutNode {
            node: node(),
            replaces: false,
        },
        ClusterCommand::RemoveNode { raft_id: 84 },
        ClusterCommand::TakeDuty {
            duty: duty(),
            stood_still: Some(Timestamp(4)),
        },
        ClusterCommand::LeaveDuty {
            name: "duty".to_owned(),
            incarnation: 85,
        },
    ]
}

fn image_data() -> ImageData {
    ImageData {
        status: Status::Active,
        size: Some(56),
        checksum: Some("checksum".to_owned()),
        os_hash_algo: Some("algo".to_owned()),
        os_hash_value: Some("hash".to_owned()),
        locations: vec![location()],
        manifest: Some(manifest()),
    }
}

fn staged() -> Staged {
    Staged {
        node: 60,
        location: location(),
        manifest: manifest(),
    }
}

fn new_task() -> NewTask {
    NewTask {
        kind: TaskKind::Import,
        owner: Some("owner".to_owned()),
        user: Some("user".to_owned()),
        request: Some("request".to_owned()),
        input: "input".to_owned(),
        plan: Plan {
            source: Source::Region {
                region: "region".to_owned(),
                image: "image".to_owned(),
                interface: "interface".to_owned(),
            },
            stores: vec!["a".to_owned(), "b".to_owned()],
            must_succeed: true,
            inject: false,
            keep: 61,
        },
    }
}

fn signed_task() -> NewTask {
    let mut task = new_task();
    task.plan.source = Source::Signed {
        from: Box::new(Source::Staged),
        signature: Signed {
            signature: "signature".to_owned(),
            hash_method: "method".to_owned(),
            key_type: "type".to_owned(),
            certificate: vec![84, 85],
        },
    };
    task
}

fn uploaded() -> UploadedData {
    UploadedData {
        size: 62,
        virtual_size: None,
        checksum: "checksum".to_owned(),
        os_hash_algo: "algo".to_owned(),
        os_hash_value: "hash".to_owned(),
        manifest: manifest(),
        location: location(),
    }
}

fn task_commands() -> Vec<TaskCommand> {
    let step = |step| TaskCommand::Step {
        incarnation: 63,
        lease_until: Timestamp(64),
        step,
    };
    vec![
        TaskCommand::Begin {
            image: ID,
            task: Box::new(new_task()),
            quota: Some(65),
            steal_after: 66,
            most: 67,
        },
        TaskCommand::Claim {
            node: 68,
            incarnation: 69,
            lease_until: Timestamp(70),
        },
        step(Step::Progress {
            message: "message".to_owned(),
        }),
        step(Step::Staged {
            staged: Some(staged()),
            plugins: 71,
            change: ImageChange {
                disk_format: Some("raw".to_owned()),
                container_format: Some("bare".to_owned()),
                properties: BTreeMap::from([("key".to_owned(), "value".to_owned())]),
            },
            quota: None,
        }),
        step(Step::Stored {
            data: Box::new(uploaded()),
        }),
        step(Step::StoreFailed {
            store: "store".to_owned(),
        }),
        TaskCommand::End {
            incarnation: 72,
            success: true,
            message: "message".to_owned(),
        },
        TaskCommand::Cancel,
        TaskCommand::Expire,
        TaskCommand::Begin {
            image: ID,
            task: Box::new(signed_task()),
            quota: None,
            steal_after: 82,
            most: 83,
        },
        step(Step::Located {
            data: Box::new(image_data()),
            quota: Some(82),
        }),
        step(Step::Sized {
            size: 83,
            quota: Some(84),
        }),
    ]
}

fn task() -> Task {
    Task {
        id: TASK,
        sequence: 73,
        image: ID,
        made: new_task(),
        status: TaskStatus::Failure,
        message: "message".to_owned(),
        created_at: Timestamp(74),
        updated_at: Timestamp(75),
        expires_at: Some(Timestamp(76)),
        run: Run {
            node: 77,
            incarnation: 78,
            lease_until: Timestamp(79),
            cancelled: true,
            reserved: 80,
            owner: Some("owner".to_owned()),
            plugins: 81,
            held: vec![uploaded()],
            done: vec!["done".to_owned()],
            failed: vec!["failed".to_owned()],
        },
    }
}

fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::ImageNotFound,
        Rejection::IdTaken,
        Rejection::VersionConflict { current: 26 },
        Rejection::ForbiddenMove {
            from: Status::Queued,
            to: Status::Killed,
        },
        Rejection::Protected,
        Rejection::FormatsUnset,
        Rejection::FormatsFrozen,
        Rejection::StorageQuota {
            used: 27,
            requested: 28,
            limit: 29,
        },
        Rejection::CountQuota {
            what: CountedThing::Member,
            attempted: 30,
            limit: 31,
        },
        Rejection::NotShared,
        Rejection::MemberExists,
        Rejection::MemberNotFound,
        Rejection::TagNotFound,
        Rejection::UploadLost,
        Rejection::UploadAlive,
        Rejection::NamespaceNotFound,
        Rejection::NamespaceExists,
        Rejection::NamespaceProtected,
        Rejection::DefinitionNotFound,
        Rejection::DefinitionExists {
            name: "name".to_owned(),
        },
        Rejection::ImportLocked,
        Rejection::StoreHolds("store".to_owned()),
        Rejection::TaskNotFound,
        Rejection::TaskEnded,
        Rejection::TaskLost,
        Rejection::TaskCancelled,
        Rejection::TooManyTasks,
        Rejection::LastLocation,
        Rejection::StoreLeaving("store".to_owned()),
        Rejection::NodeNotFound,
        Rejection::NodeNameTaken,
        Rejection::NodeRemoved,
        Rejection::NodeHasOtherDisk,
        Rejection::DutyHeld,
        Rejection::NodeTooOld,
    ]
}

/// Collects named encodings, and checks that each decodes to its original value.
#[derive(Default)]
struct Golden(String);

impl Golden {
    fn add_line(&mut self, name: &str, bytes: &[u8]) {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(self.0, "{name} {hex}").unwrap();
    }

    fn add_value<T: Serialize + DeserializeOwned + PartialEq + Debug>(
        &mut self,
        name: &str,
        value: &T,
    ) {
        let bytes = encode_table_value(value).unwrap();
        assert_eq!(&decode_table_value::<T>("a sample", &bytes).unwrap(), value);
        self.add_line(name, &bytes);
    }

    fn add_command(&mut self, command: Command) {
        let name = format!("{command:?}");
        let name = name.split([' ', '(']).next().unwrap_or_default().to_owned();
        let envelope = Envelope {
            id: CommandId {
                client: 32,
                sequence: 33,
            },
            proposer: 34,
            time: Timestamp(35),
            command,
            bounds: Bounds {
                images: Some(36),
                transfers: None,
                staged: Some(37),
            },
            only_at: Some((ID, 38)),
        };
        let bytes = envelope.encode().unwrap();
        assert_eq!(Envelope::decode(&bytes).unwrap(), envelope);
        self.add_line(&name, &bytes);
    }
}

#[test]
fn stored_encodings_are_stable() {
    let mut golden = Golden::default();
    for command in commands() {
        golden.add_command(command);
    }
    for command in metadef_commands() {
        golden.add_command(Command::Metadef(command));
    }
    for command in task_commands() {
        golden.add_command(Command::Task { id: TASK, command });
    }
    golden.add_value(
        "image",
        &Image {
            id: ID,
            row: 36,
            version: 37,
            status: Status::Active,
            attributes: attributes(),
            size: Some(38),
            virtual_size: Some(39),
            checksum: Some("checksum".to_owned()),
            os_hash_algo: Some("algo".to_owned()),
            os_hash_value: Some("hash".to_owned()),
            created_at: Timestamp(40),
            updated_at: Timestamp(41),
            locations: vec![location()],
            manifest: Some(manifest()),
            upload: Some(upload()),
            import: Some(Box::new(Import {
                task: Some(TASK),
                staged: Some(staged()),
                progress: Some(Progress {
                    importing: vec!["to".to_owned()],
                    failed: vec!["failed".to_owned()],
                }),
                failure: Some("failure".to_owned()),
            })),
        },
    );
    golden.add_value("task", &task());
    let mut locating = task();
    locating.made.kind = TaskKind::LocationImport;
    locating.made.plan.source = Source::Location {
        location: location(),
        hash: Some(("algo".to_owned(), "hash".to_owned())),
    };
    golden.add_value("task-location", &locating);
    golden.add_value(
        "member",
        &Member {
            image_id: ID,
            member_id: "member".to_owned(),
            status: MemberStatus::Rejected,
            created_at: Timestamp(42),
            updated_at: Timestamp(43),
        },
    );
    golden.add_value(
        "upload",
        &UploadState {
            upload: upload(),
            owner: Some("owner".to_owned()),
        },
    );
    golden.add_value(
        "pending-delete",
        &PendingDelete {
            sequence: 44,
            image_id: ID,
            location: location(),
            queued_at: Timestamp(45),
        },
    );
    golden.add_value(
        "usage",
        &Usage {
            live: 46,
            reserved: 47,
            images: 48,
            transfers: 49,
            staged: 56,
        },
    );
    golden.add_value(
        "state",
        &Meta {
            applied: 48,
            counters: Counters {
                time: Timestamp(49),
                next_row: 50,
                last_sequence: 51,
                images: 52,
                open_tasks: 55,
            },
            remembered: 53,
            remembered_bytes: 54,
        },
    );
    golden.add_value(
        "namespace",
        &Namespace {
            id: NAMESPACE,
            version: 70,
            attributes: namespace_attributes(),
            created_at: Timestamp(71),
            updated_at: Timestamp(72),
            definitions: 73,
            bytes: 74,
        },
    );
    golden.add_value(
        "definition",
        &Definition {
            name: "name".to_owned(),
            body: "body".to_owned(),
            version: 75,
            position: 76,
            created_at: Timestamp(77),
            updated_at: Timestamp(78),
        },
    );
    golden.add_value(
        "resource-type",
        &ResourceType {
            name: "name".to_owned(),
            created_at: Timestamp(79),
            updated_at: Timestamp(80),
        },
    );
    golden.add_value("remembered-namespace", &Remembered::Namespace(NAMESPACE));
    golden.add_value(
        "remembered-definition",
        &Remembered::Definition(NAMESPACE, Kind::Tag, "name".to_owned()),
    );
    golden.add_value("remembered-image", &Remembered::Image(ID));
    golden.add_value(
        "remembered-member",
        &Remembered::Member(ID, "member".to_owned()),
    );
    golden.add_value("remembered-done", &Remembered::Done);
    golden.add_value("remembered-task", &Remembered::Task(TASK));
    let id = CommandId {
        client: 88,
        sequence: 89,
    };
    golden.add_value("remembered-commands", &vec![(id, Remembered::Done)]);
    for rejection in rejections() {
        golden.add_value("remembered-rejection", &Remembered::Rejected(rejection));
    }
    for command in cluster_commands() {
        golden.add_command(Command::Cluster(command));
    }
    golden.add_value(
        "cluster",
        &Cluster {
            nodes: vec![node()],
            duties: vec![duty()],
            features: 87,
        },
    );
    golden.add_command(Command::Cluster(ClusterCommand::PutNote {
        key: "key".to_owned(),
        note: Some("note".to_owned()),
    }));
    for command in [
        UpkeepCommand::RecountUsage {
            owner: Some("owner".to_owned()),
            most: 88,
        },
        UpkeepCommand::RecountTotals,
        UpkeepCommand::Reindex {
            row: 89,
            stale: Some(vec![90]),
        },
        UpkeepCommand::DropDuty(duty()),
        UpkeepCommand::Purge {
            ids: vec![ID],
            before: Timestamp(91),
        },
    ] {
        golden.add_command(Command::Upkeep(command));
    }
    let location = Location {
        url: "url".to_owned(),
        store: "store".to_owned(),
        metadata: BTreeMap::new(),
    };
    golden.add_command(Command::Copies(CopyCommand::Set {
        id: ImageId([90; 16]),
        expected: 91,
        locations: vec![location.clone().with_defect(Some("missing"))],
        discarded: vec![location.clone().exact()],
    }));
    golden.add_command(Command::Copies(CopyCommand::Reaped {
        duty: "duty".to_owned(),
        incarnation: 92,
        sequences: vec![93],
    }));
    golden.add_command(Command::Upkeep(UpkeepCommand::Mend {
        table: 94,
        key: vec![95],
    }));
    golden.add_command(Command::Copies(CopyCommand::SetKept {
        id: ImageId([96; 16]),
        expected: 97,
        locations: vec![location.clone()],
        discarded: vec![location],
    }));
    let report = Report {
        number: 101,
        time: Timestamp(102),
        event_type: "t".to_owned(),
        priority: Priority::Error,
        image: ID,
        payload: "p".to_owned(),
    };
    for command in [
        EventCommand::Configure(EventSettings {
            destinations: ["d".to_owned()].into(),
            disabled: ["t".to_owned()].into(),
            max_events: 98,
            max_bytes: 99,
        }),
        EventCommand::Acknowledge(vec![("d".to_owned(), 100)]),
        EventCommand::Record {
            reports: vec![report.into()],
            lost: 103,
        },
    ] {
        golden.add_command(Command::Events(command));
    }
    if std::env::var("GLIMPSE_GOLDEN").as_deref() == Ok("write") {
        std::fs::write(FILE, &golden.0).unwrap();
    }
    let stored = std::fs::read_to_string(FILE).unwrap();
    for (ours, stored) in golden.0.lines().zip(stored.lines()) {
        assert_eq!(ours, stored, "a stored encoding has changed");
    }
    assert_eq!(golden.0.lines().count(), stored.lines().count());
}

#[test]
fn values_without_appended_fields_still_decode() {
    let bytes = |hex: &str| -> Vec<u8> {
        let digits = hex.as_bytes().chunks(2);
        let pairs = digits.map(|pair| std::str::from_utf8(pair).unwrap());
        pairs
            .map(|pair| u8::from_str_radix(pair, 16).unwrap())
            .collect()
    };
    let usage: Usage = decode_table_value("a sample", &bytes("012e2f3031b4312606")).unwrap();
    assert_eq!((usage.live, usage.transfers, usage.staged), (46, 49, 0));
    let tag = "012021222304a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a103746167010b012400";
    let envelope = Envelope::decode(&bytes(tag)).unwrap();
    assert!(matches!(envelope.command, Command::AddTag { .. }));
    let bounds = (envelope.bounds.images, envelope.bounds.staged);
    assert_eq!((bounds, envelope.only_at), ((Some(36), None), None));
    // Only the appended fields may be missing: a value that is any shorter fails to decode.
    assert!(Envelope::decode(&bytes(&tag[..tag.len() - 4])).is_err());
}

#[test]
fn flipped_bit_fails_decoding() {
    let bytes = encode_table_value(&attributes()).unwrap();
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(
            decode_table_value::<Attributes>("a sample", &changed).is_err(),
            "bit {bit}"
        );
    }
}

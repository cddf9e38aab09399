//! Tests which events each command has, and their payloads.

use glimpse_model::{
    events::EVENT_TYPES,
    image::MemberStatus,
    import::TaskId,
    metadef::{Kind, MetadefBounds, MetadefCommand, NamespaceId, NewDefinition},
    status::Status,
};
use serde_json::{Value, json};

use super::{
    abort, add_member, delete,
    event_queue::{acknowledge, events, node_recording_events, settings},
    tasks::PROCESS,
    update,
};
use crate::{
    command::{Command, CopyCommand, ImageData},
    events::Priority,
    task::{Source, Step, TaskCommand},
    testing::metadefs,
    tests::fixture::{Node, SECOND, attributes, image_id},
};

fn node() -> Node {
    node_recording_events(settings(&["a"]))
}

/// Acknowledges the waiting events. Returns their types, with `!` after an error, and their payloads.
fn take_events(node: &mut Node) -> (String, Vec<Value>) {
    let mut types = Vec::new();
    let mut payloads = Vec::new();
    for event in events(node) {
        assert!(EVENT_TYPES.contains(&event.event_type.as_str()));
        assert!(!event.payload.contains("file://"), "{}", event.payload);
        payloads.push(serde_json::from_str(&event.payload).unwrap());
        types.push(match event.priority {
            Priority::Info => event.event_type,
            Priority::Error => format!("{}!", event.event_type),
        });
    }
    acknowledge(node, "a", u64::MAX);
    (types.join(" "), payloads)
}

#[test]
fn stored_event_format_is_stable() {
    let mut node = node();
    let mut attributes = attributes();
    attributes.tags.insert("t".to_owned());
    let value = Some("a \"b\"\n".to_owned());
    attributes.properties.insert("k".to_owned(), value);
    node.create(1, attributes);
    let stored = node.view().note("events/changes/0000000000000001").unwrap();
    let expected = concat!(
        r#"1000000001 INFO image.create 00000000-0000-0000-0000-000000000001 "#,
        r#"{"id":"00000000-0000-0000-0000-000000000001","name":"n","status":"queued","#,
        r#""created_at":"1970-01-01T00:16:40Z","updated_at":"1970-01-01T00:16:40Z","min_disk":0,"min_ram":0,"#,
        r#""protected":false,"checksum":null,"owner":"p","disk_format":"raw","container_format":"bare","size":null,"#,
        r#""virtual_size":null,"is_public":false,"visibility":"shared","properties":{"k":"a \"b\"\n"},"tags":["t"],"#,
        r#""deleted":false,"deleted_at":null}"#,
    );
    let stored = stored.unwrap();
    // The message id is between the two parts.
    assert_eq!((&stored[..2], &stored[39..]), ("1 ", expected));
}

#[test]
fn upload_events_match_glance() {
    let mut node = node();
    node.create_active(1, attributes(), 4);
    node.run(delete(1));
    let (types, payloads) = take_events(&mut node);
    assert_eq!(
        types,
        "image.create image.update image.prepare image.upload image.activate image.update image.delete"
    );
    let statuses = Vec::from_iter(
        payloads
            .iter()
            .map(|payload| payload["status"].as_str().unwrap()),
    );
    assert_eq!(
        statuses.join(" "),
        "queued saving saving active active active deleted"
    );
    assert_eq!(payloads[2]["backend"], "local");
    assert_eq!(payloads[3]["os_glance_failed_import"], json!([]));
    assert_eq!(payloads[3].get("backend"), None);
    assert_eq!(payloads[6]["deleted"], true);
    assert_eq!(payloads[6]["deleted_at"], "1970-01-01T00:16:40Z");

    node.create(2, attributes());
    node.begin(2, 2, 4);
    take_events(&mut node);
    node.run(abort(2, 2));
    assert_eq!(take_events(&mut node).0, "image.update");
}

#[test]
fn only_client_changes_emit_update_events() {
    let mut node = node();
    let id = image_id(1);
    node.create_active(1, attributes(), 4);
    take_events(&mut node);
    node.run(update(&node, 1, |image| image.min_ram = 1));
    for _ in 0..2 {
        let tag = "t".to_owned();
        let to = Status::Deactivated;
        let quota = None;
        node.run(Command::AddTag { id, tag, quota });
        node.run(Command::SetStatus { id, to });
    }
    assert_eq!(take_events(&mut node).0, ["image.update"; 4].join(" "));

    let image = node.image(1);
    let data = ImageData {
        manifest: None,
        ..ImageData::from_image(&image)
    };
    node.run(Command::SetData {
        id,
        expected: image.version,
        attributes: image.attributes,
        data,
        quota: None,
    });
    node.run(Command::Copies(CopyCommand::Set {
        id,
        expected: node.image(1).version,
        locations: image.locations,
        discarded: Vec::new(),
    }));
    assert_eq!(node.image(1).version, node.index);
    assert_eq!(take_events(&mut node).0, "");
}

#[test]
fn delayed_delete_emits_one_event() {
    let mut node = node();
    let id = image_id(1);
    node.create_active(1, attributes(), 4);
    take_events(&mut node);
    node.run(Command::DelayDelete { id, expected: None });
    let expected = Some(node.image(1).version);
    node.run(Command::DeleteImage { id, expected });
    let (types, payloads) = take_events(&mut node);
    assert_eq!(types, "image.delete");
    assert_eq!(payloads[0]["status"], "pending_delete");
    assert_eq!(node.view().image_count(), 0);
}

#[test]
fn member_changes_emit_member_events() {
    let mut node = node();
    let id = image_id(1);
    node.create(1, attributes());
    take_events(&mut node);
    node.run(add_member(1, "q"));
    let member = "q".to_owned();
    let status = MemberStatus::Accepted;
    node.run(Command::SetMemberStatus { id, member, status });
    let member = "q".to_owned();
    node.run(Command::RemoveMember { id, member });
    let (types, payloads) = take_events(&mut node);
    assert_eq!(
        types,
        "image.member.create image.member.update image.member.delete"
    );
    let time = "1970-01-01T00:16:40Z";
    let expected = json!({
        "image_id": id.to_string(), "member_id": "q", "status": "accepted",
        "created_at": time, "updated_at": time, "deleted": true, "deleted_at": time,
    });
    assert_eq!(payloads[2], expected);
}

/// Returns a node on which task 1 has begun to import image 1 into the stores `a` and `b`.
fn node_with_running_import(must_succeed: bool) -> Node {
    let mut node = node();
    node.stage(1, 4);
    assert_eq!(
        take_events(&mut node).0,
        "image.create image.update image.update"
    );
    node.import_with_options(1, 1, Source::Staged, &["a", "b"], must_succeed, None);
    node.claim_task(1, 1, PROCESS);
    let message = "half".to_owned();
    node.step_task(1, Step::Progress { message });
    assert_eq!(
        take_events(&mut node).0,
        "task.create image.update task.run task.processing"
    );
    node
}

#[test]
fn all_stores_import_emits_activate_after_last_store() {
    let mut node = node_with_running_import(true);
    node.report_stored(1, "a", 4);
    node.report_stored(1, "b", 4);
    node.end_task(1, true);
    let (types, payloads) = take_events(&mut node);
    assert_eq!(
        types,
        "image.prepare image.upload image.update image.prepare image.upload image.activate image.update image.update \
         task.success"
    );
    assert_eq!(payloads[1]["status"], "importing");
    assert_eq!(payloads[1]["checksum"], "md5");
    let importing = "os_glance_importing_to_stores";
    assert_eq!(payloads[1]["properties"][importing], "a,b");
    assert_eq!(payloads[4][importing], json!(["b"]));
    assert_eq!(payloads[4]["status"], "active");
    assert_eq!(payloads[8]["message"], Value::Null);

    node.clock += 100 * 3600 * SECOND;
    let id = TaskId([1; 16]);
    let command = TaskCommand::Expire;
    node.run(Command::Task { id, command });
    assert_eq!(take_events(&mut node).0, "task.delete");
}

#[test]
fn best_effort_import_emits_activate_after_first_store() {
    let mut node = node_with_running_import(false);
    node.report_stored(1, "a", 4);
    let store = "b".to_owned();
    node.step_task(1, Step::StoreFailed { store });
    node.end_task(1, true);
    assert_eq!(
        take_events(&mut node).0,
        "image.prepare image.upload image.activate image.update image.prepare image.upload! image.update image.update \
         task.success"
    );
}

#[test]
fn failed_import_emits_update_and_task_failure_events() {
    let mut node = node_with_running_import(true);
    node.end_task(1, false);
    let (types, payloads) = take_events(&mut node);
    assert_eq!(types, "image.update task.failure");
    assert_eq!(payloads[0]["status"], "queued");
}

#[test]
fn metadef_events_match_glance() {
    let mut node = node();
    let id = NamespaceId(1);
    let bounds = MetadefBounds {
        bytes: 1000,
        ..metadefs::BOUNDS
    };
    let object = NewDefinition {
        body: json!({"properties": {"n": {"minimum": 0, "maximum": 9}}}).to_string(),
        ..metadefs::new(Kind::Object, "o")
    };
    let property = NewDefinition {
        body: json!({"minimum": 0}).to_string(),
        ..metadefs::new(Kind::Property, "p")
    };
    for command in [
        MetadefCommand::CreateNamespace {
            id,
            attributes: metadefs::attributes("old"),
            definitions: vec![object, property, metadefs::new(Kind::Tag, "t")],
            bounds,
        },
        MetadefCommand::UpdateNamespace {
            id,
            expected: None,
            attributes: metadefs::attributes("new"),
        },
        MetadefCommand::UpdateDefinition {
            id,
            name: "t".to_owned(),
            expected: None,
            definition: metadefs::new(Kind::Tag, "u"),
            bounds,
        },
        MetadefCommand::RemoveDefinition {
            id,
            kind: Kind::Object,
            name: "o".to_owned(),
            expected: None,
        },
        MetadefCommand::ClearDefinitions {
            id,
            kind: Kind::Tag,
        },
        MetadefCommand::DeleteNamespace { id, expected: None },
    ] {
        node.run(Command::Metadef(command));
    }
    let (types, payloads) = take_events(&mut node);
    assert_eq!(
        types.replace("metadef_", ""),
        "namespace.create object.create property.create tag.create namespace.update tag.update object.delete \
         namespace.delete_tags namespace.delete"
    );
    assert_eq!(payloads[1]["properties"][0]["minimum"], Value::Null);
    assert_eq!(payloads[1]["properties"][0]["maximum"], 9);
    assert_eq!(payloads[2]["minimum"], 0);
    assert_eq!(payloads[4]["namespace_old"], "old");
    assert_eq!(payloads[5]["namespace"], "new");
    assert_eq!(payloads[5]["name_old"], "t");
    assert_eq!(payloads[6]["required"], json!([]));
    assert_eq!(payloads[7]["deleted"], false);
    assert_eq!(payloads[8]["deleted"], true);
}

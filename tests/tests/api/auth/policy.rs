//! Tests for the policy files of a running node.

use glimpse_tests::{Node, Persona, Setup, glimpse, wait_until};
use serde_json::{Value, json};

/// Starts a node with the given policy file and a policy directory that does not exist yet.
pub(crate) async fn start_with_policy(file: &str) -> Node {
    let setup = Setup::trusted();
    let path = setup.folder().join("policy.yaml");
    let dir = setup.folder().join("policy.d");
    std::fs::write(&path, file).unwrap();
    let text = |path: &std::path::Path| path.to_string_lossy().into_owned();
    setup
        .set("auth.policy_file", text(&path))
        .set("auth.policy_dirs", vec![text(&dir)])
        .set("auth.reread_interval", "50ms")
        .start()
        .await
}

#[tokio::test]
async fn only_valid_policy_changes_are_reloaded() {
    let node = start_with_policy("get_images: role:auditor\n").await;
    let member = node.client_of(&Persona::member("alpha"));
    let lists = async |status: u16| {
        wait_until(&format!("lists are {status}"), async || {
            member.list("").await.status == status
        })
        .await;
    };
    lists(403).await;
    let write = |name: &str, text: &str| std::fs::write(node.folder().join(name), text).unwrap();
    write("policy.yaml", "get_images: role:member\n");
    lists(200).await;
    let reloads = node.metric("policy_reloads_total").await;
    assert!(reloads >= 1.0, "{reloads}");
    // A policy directory that is created after startup is picked up.
    std::fs::create_dir(node.folder().join("policy.d")).unwrap();
    write("policy.d/10.yaml", "get_images: '!'\n");
    lists(403).await;
    write("policy.d/20.yaml", "get_images: rule:nowhere\n");
    wait_until("the log says so", async || {
        let log = node.log();
        log.contains("20.yaml:1") && log.contains("the previous rules stay in effect")
    })
    .await;
    node.wait_for_metric("policy_stale", |value| value == 1.0)
        .await;
    assert_eq!(node.metric("policy_reload_failures_total").await, 1.0);
    let status = node.admin().get("/status").await.expect(200).text();
    assert!(status.contains("20.yaml:1"), "{status}");
    // The node stays ready, so that one bad file cannot take down every node that reads it.
    node.admin().get("/ready").await.expect(200);
    member.list("").await.expect(403);
    write("policy.d/20.yaml", "get_images: role:member\n");
    lists(200).await;
    node.wait_for_metric("policy_stale", |value| value == 0.0)
        .await;
}

#[tokio::test]
async fn deprecated_policy_defaults_require_no_role() {
    for (enforced, status) in [(true, 403), (false, 200)] {
        let node = Setup::trusted()
            .set("auth.enforce_new_defaults", enforced)
            .start()
            .await;
        let nobody = node.client_of(&Persona::without_access("alpha"));
        nobody.list("").await.expect(status);
        let created = nobody.create(json!({})).await;
        assert_eq!(created.status, if enforced { 403 } else { 201 });
        // Rules that have no deprecated default are enforced either way.
        let public = nobody.create(json!({"visibility": "public"})).await;
        public.expect(403);
    }
}

#[tokio::test]
async fn deprecated_defaults_still_enforce_ownership() {
    let node = Setup::trusted()
        .set("auth.enforce_new_defaults", false)
        .set("api.show_multiple_locations", true)
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    for visibility in ["public", "community", "shared"] {
        let id = owner
            .create_active(json!({"visibility": "shared"}), "data")
            .await;
        owner.share(&id, "beta").await.expect(200);
        // The owner cannot accept the image on the member's behalf.
        owner
            .set_member_status(&id, "beta", "accepted")
            .await
            .expect(403);
        let queued = owner.create_queued(json!({})).await;
        for id in [&id, &queued] {
            admin.replace(id, "visibility", json!(visibility)).await;
        }
        for other in [Persona::member("beta"), Persona::without_access("beta")] {
            let other = node.client_of(&other);
            other.show(&id).await.expect(200);
            for change in [
                json!([{"op": "replace", "path": "/name", "value": "mine"}]),
                json!([{"op": "add", "path": "/mine", "value": "x"}]),
                json!([{"op": "replace", "path": "/visibility", "value": "private"}]),
            ] {
                other.patch(&id, change).await.expect(403);
            }
            for (method, path) in [
                ("PUT", "tags/mine"),
                ("POST", "actions/deactivate"),
                ("POST", "actions/reactivate"),
            ] {
                let path = format!("/v2/images/{id}/{path}");
                other.call(method, &path).send().await.expect(403);
            }
            other.remove(&id).await.expect(403);
            if visibility != "shared" {
                other.upload(&queued, "theirs").await.expect(403);
                other.stage(&queued, "theirs").await.expect(403);
            } else {
                other.share(&id, "gamma").await.expect(403);
            }
            other.create(json!({"owner": "alpha"})).await.expect(403);
        }
        owner.remove(&id).await.expect(204);
    }
}

#[tokio::test]
async fn policy_rules_match_image_name_and_properties() {
    let node = start_with_policy(
        "delete_image: \"role:member and 'yes':%(disposable)s\"\n\
         download_image: \"not 'secret':%(name)s\"\n",
    )
    .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let kept = owner.create_active(json!({"name": "secret"}), "data").await;
    let other = owner
        .create_active(json!({"disposable": "yes"}), "data")
        .await;
    owner.download(&kept).await.expect(403);
    owner.download(&other).await.expect(200);
    owner.remove(&kept).await.expect(403);
    owner.remove(&other).await.expect(204);
}

/// Runs `glimpse policy ...` with the given policy file. Returns the exit code, and standard output followed by
/// standard error.
async fn run_policy_command(file: &str, args: &[&str]) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("policy.yaml"), file).unwrap();
    let config = "[auth]\npolicy_file = \"policy.yaml\"\n";
    std::fs::write(dir.path().join("glimpse.toml"), config).unwrap();
    let args = [&["policy"], args].concat();
    let output = glimpse(dir.path(), &args, &[]).await;
    (output.code, output.stdout + &output.stderr)
}

#[tokio::test]
async fn policy_list_shows_rules_with_sources() {
    let args = ["list", "-c", "glimpse.toml", "-o", "json"];
    let (code, text) = run_policy_command("get_images: role:mine\nown: role:x\n", &args).await;
    assert_eq!(code, Some(0), "{text}");
    let rules: Vec<Value> = serde_json::from_str(&text).unwrap();
    assert_eq!(rules.len(), 70);
    let of = |name: &str| rules.iter().find(|rule| rule["name"] == name).unwrap();
    assert_eq!(of("get_images")["rule"], "role:mine");
    assert_eq!(of("get_images")["from"], "policy.yaml:1");
    assert_eq!(of("fetch_image_location")["rule"], "rule:service_api");
    assert_eq!(of("fetch_image_location")["from"], "the default rules");
    let (_, text) = run_policy_command("", &["list", "-c", "glimpse.toml"]).await;
    assert!(
        text.contains("copy_image: \"rule:context_is_admin\""),
        "{text}"
    );
}

#[tokio::test]
async fn policy_check_reports_problems_with_severity() {
    for (file, code, reported) in [
        ("get_images: role:x\n", 0, "ok"),
        ("get_imagess: role:x\n", 1, "did you mean `get_images`?"),
        (
            "get_images: project_id:%(ownr)s\n",
            1,
            "`ownr` is not an image attribute",
        ),
        (
            "get_images: role:x role:y\n",
            2,
            "policy.yaml:1: rule `get_images`: expected",
        ),
        ("get_images: rule:nowhere\n", 2, "refers to `rule:nowhere`"),
        ("a: rule:b\nb: rule:a\n", 2, "refers to itself: a -> b -> a"),
        ("[", 2, "policy.yaml:"),
    ] {
        for args in [
            &["check", "-c", "glimpse.toml"][..],
            &["check", "policy.yaml"],
        ] {
            let (found, text) = run_policy_command(file, args).await;
            assert_eq!(found, Some(code), "{file}: {text}");
            assert!(text.contains(reported), "{file}: {text}");
            let args = [args, &["-o", "json"]].concat();
            let (found, text) = run_policy_command(file, &args).await;
            assert_eq!(found, Some(code), "{file}: {text}");
            let report: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(report["ok"], code == 0, "{file}");
        }
    }
}

#[tokio::test]
async fn policy_explain_shows_deciding_rule() {
    let explain = async |args: &str, file: &str| {
        let args = format!("explain -c glimpse.toml {args}");
        let args: Vec<&str> = args.split(' ').collect();
        run_policy_command(file, &args).await
    };
    let (code, text) = explain("modify_image --roles member,reader --project p", "").await;
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.starts_with("allowed, by the default rules\nyes modify_image\n"),
        "{text}"
    );
    assert!(text.contains("no      rule:context_is_admin"), "{text}");
    assert!(text.contains("yes       role:member"), "{text}");
    for (args, code) in [
        ("modify_image --roles member --project p --image-owner q", 1),
        ("modify_image --roles admin --project p --image-owner q", 0),
        ("modify_image --roles admin --project p --system", 1),
        ("download_image --roles reader --project p", 1),
        (
            "download_image --roles member --project p --image-owner q --visibility public",
            0,
        ),
        (
            "modify_member --roles member --project p --image-owner q --visibility shared --member p",
            0,
        ),
        (
            "modify_member --roles member --project p --image-owner q --visibility shared --member r",
            1,
        ),
        ("fetch_image_location --roles service", 0),
        ("modify_imag --roles admin", 2),
    ] {
        let (found, text) = explain(args, "").await;
        assert_eq!(found, Some(code), "{args}: {text}");
    }
    let (_, text) = explain("copy_image --roles mine -o json", "copy_image: role:mine\n").await;
    let reported: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(reported["allowed"], true);
    assert_eq!(reported["from"], "policy.yaml:1");
    assert_eq!(reported["checks"]["below"][0]["check"], "role:mine");
}

#[tokio::test]
async fn permissive_rules_still_enforce_ownership() {
    let rules = [
        "default",
        "add_image",
        "modify_image",
        "delete_image",
        "upload_image",
        "deactivate",
        "reactivate",
        "publicize_image",
        "add_image_location",
        "set_image_location",
        "delete_image_location",
    ];
    let node = start_with_policy(&rules.map(|rule| format!("{rule}: ''\n")).concat()).await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let active = owner
        .create_active(json!({"visibility": "public", "tags": ["old"]}), "data")
        .await;
    let queued = owner.create_queued(json!({"visibility": "public"})).await;
    other
        .replace(&active, "name", json!("taken"))
        .await
        .expect(403);
    other.tag(&active, "new").await.expect(403);
    other
        .delete(&format!("/v2/images/{active}/tags/old"))
        .await
        .expect(403);
    other.post_action(&active, "deactivate").await.expect(403);
    other.remove(&active).await.expect(403);
    other.upload(&queued, "data").await.expect(403);
    other.stage(&queued, "data").await.expect(403);
    let location = json!({"url": "http://images.example.org/disk"});
    other
        .post(&format!("/v2/images/{queued}/locations"), location)
        .await
        .expect(403);
    owner.post_action(&active, "deactivate").await.expect(204);
    other.post_action(&active, "reactivate").await.expect(403);
    node.client_of(&Persona::admin())
        .remove(&active)
        .await
        .expect(204);

    let check = node.command(&["check"]).await;
    let output = check.stdout + &check.stderr;
    assert!(
        output.contains("allow every user") && output.contains("`publicize_image`"),
        "{output}"
    );
    assert!(
        !output.contains("`get_task`") && !output.contains("`add_task`"),
        "{output}"
    );
}

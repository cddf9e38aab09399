//! Tests for `glimpse metadefs load` and `glimpse metadefs export`.

use std::{fs, path::Path};

use glimpse_tests::{Client, Node, Output, assert_contains, glimpse};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{NAMESPACES, create, names, namespace_path, without_timestamps};

struct MetadefCli {
    node: Node,
    admin: Client,
    folder: TempDir,
}

async fn start_cli() -> MetadefCli {
    let node = Node::start().await;
    MetadefCli {
        admin: node.client(),
        node,
        folder: tempfile::tempdir().unwrap(),
    }
}

impl MetadefCli {
    fn write(&self, name: &str, body: &Value) {
        fs::write(self.folder.path().join(name), body.to_string()).unwrap();
    }

    async fn run(&self, args: &[&str]) -> Output {
        let endpoint = self.node.url();
        let args = [&["metadefs"][..], args, &["--endpoint", &endpoint]].concat();
        glimpse(self.folder.path(), &args, &[]).await
    }

    /// Runs `metadefs load` with the given arguments and returns the result for each namespace.
    async fn load(&self, args: &[&str]) -> Vec<(String, String)> {
        let output = self
            .run(&[&["load", "-o", "json"][..], args].concat())
            .await;
        let lines: Value = serde_json::from_str(&output.stdout)
            .unwrap_or_else(|error| panic!("{error}: {}{}", output.stdout, output.stderr));
        let text = |line: &Value, key: &str| line[key].as_str().unwrap().to_owned();
        let lines = lines.as_array().unwrap().iter();
        let lines: Vec<_> = lines
            .map(|line| (text(line, "namespace"), text(line, "result")))
            .collect();
        let failed = lines.iter().any(|(_, result)| result == "failed");
        assert_eq!(output.code, Some(i32::from(failed)), "{lines:?}");
        lines
    }

    async fn show(&self, name: &str) -> Value {
        without_timestamps(self.admin.get_json(&namespace_path(name, "")).await)
    }
}

fn namespace_result(name: &str, result: &str) -> Vec<(String, String)> {
    vec![(name.to_owned(), result.to_owned())]
}

/// Returns a metadef file in the format that Glance ships.
fn file() -> Value {
    json!({
        "namespace": "OS::Test::Quota",
        "display_name": "Quota",
        "description": "What a thing may take",
        "visibility": "public",
        "protected": true,
        "resource_type_associations": [
            {"name": "OS::Nova::Flavor"},
            {"name": "OS::Glance::Image", "prefix": "hw_", "properties_target": "image"},
        ],
        "properties": {"cores": {"title": "Cores", "type": "integer", "minimum": 1, "default": 2}},
        "objects": [{
            "name": "Disk",
            "description": "Of the disk",
            "properties": {
                "rate": {"title": "Rate", "type": "string", "operators": ["<or>"], "enum": ["a", "b"]},
            },
        }],
        "tags": [{"name": "one"}, {"name": "two"}],
    })
}

#[tokio::test]
async fn loading_metadef_directory_is_idempotent() {
    let cli = start_cli().await;
    cli.write("a.json", &file());
    cli.write("b.json", &json!({"namespace": "b", "owner": "beta"}));
    cli.write("c.txt", &json!({"namespace": "c"}));
    let all = |result: &str| {
        let one = namespace_result("OS::Test::Quota", result);
        [one, namespace_result("b", result)].concat()
    };
    assert_eq!(cli.load(&["."]).await, all("created"));
    let shown = cli.show("OS::Test::Quota").await;
    assert_eq!(shown["properties"], file()["properties"]);
    assert_eq!(shown["protected"], true);
    assert_eq!(
        shown["resource_type_associations"],
        file()["resource_type_associations"]
    );
    assert_eq!(
        shown["objects"][0]["properties"],
        file()["objects"][0]["properties"]
    );
    assert_eq!(cli.show("b").await["owner"], "beta");
    assert_eq!(cli.load(&["."]).await, all("skipped"));
    assert_eq!(cli.show("OS::Test::Quota").await, shown);
    let list = cli.admin.get(NAMESPACES).await.expect(200);
    assert_eq!(names(&list, "namespaces", "namespace").len(), 2);
}

#[tokio::test]
async fn metadef_load_with_merge_adds_missing_definitions() {
    let cli = start_cli().await;
    let name = "OS::Test::Quota";
    let known = json!({
        "namespace": name,
        "display_name": "Mine",
        "protected": true,
        "owner": "beta",
        "resource_type_associations": [{"name": "OS::Glance::Image", "prefix": "mine_"}],
        "properties": {
            "cores": {"title": "Mine", "type": "integer"},
            "other": {"title": "Mine", "type": "string"},
        },
        "objects": [{"name": "Disk", "description": "Mine"}],
        "tags": [{"name": "two"}, {"name": "three"}],
    });
    create(&cli.admin, known).await.expect(201);
    cli.write("a.json", &file());
    assert_eq!(
        cli.load(&["a.json", "--merge"]).await,
        namespace_result(name, "merged")
    );
    let shown = cli.show(name).await;
    assert_eq!(shown["display_name"], "Mine");
    assert_eq!(shown["properties"]["cores"]["title"], "Mine");
    assert_eq!(shown["objects"][0]["description"], "Mine");
    assert_eq!(shown["resource_type_associations"][0]["prefix"], "mine_");
    assert_eq!(
        shown["resource_type_associations"][1]["name"],
        "OS::Nova::Flavor"
    );
    assert_eq!(shown["tags"].as_array().unwrap().len(), 3);

    let args = ["a.json", "--merge", "--prefer-new"];
    assert_eq!(cli.load(&args).await, namespace_result(name, "merged"));
    let shown = cli.show(name).await;
    assert_eq!(shown["display_name"], "Quota");
    assert_eq!(shown["owner"], "beta");
    assert_eq!(shown["protected"], true);
    assert_eq!(shown["properties"]["cores"]["title"], "Cores");
    assert_eq!(shown["properties"]["other"]["title"], "Mine");
    assert_eq!(shown["objects"][0]["description"], "Of the disk");
    assert_eq!(shown["tags"].as_array().unwrap().len(), 3);
    let associations = shown["resource_type_associations"].as_array().unwrap();
    assert!(associations.contains(&file()["resource_type_associations"][1]));
}

#[tokio::test]
async fn failed_metadef_overwrite_keeps_existing_namespace() {
    let cli = start_cli().await;
    let name = "OS::Test::Quota";
    let known =
        json!({"namespace": name, "protected": true, "owner": "beta", "tags": [{"name": "mine"}]});
    create(&cli.admin, known).await.expect(201);
    let before = cli.show(name).await;
    let mut bad = file();
    bad["objects"] = json!([{"name": "o", "bogus": 1}]);
    cli.write("a.json", &bad);
    let args = ["a.json", "--overwrite"];
    assert_eq!(cli.load(&args).await, namespace_result(name, "failed"));
    assert_eq!(cli.show(name).await, before);
    cli.write("a.json", &file());
    assert_eq!(cli.load(&args).await, namespace_result(name, "replaced"));
    let shown = cli.show(name).await;
    assert_eq!(shown["tags"], json!([{"name": "two"}, {"name": "one"}]));
    assert_eq!(shown["protected"], true);
    assert_eq!(shown["owner"], "beta");
    let list = cli.admin.get(NAMESPACES).await.expect(200);
    assert_eq!(names(&list, "namespaces", "namespace"), [name]);
}

#[tokio::test]
async fn exported_metadefs_load_unchanged() {
    let cli = start_cli().await;
    create(&cli.admin, file()).await.expect(201);
    create(
        &cli.admin,
        json!({"namespace": "sp ace é", "owner": "beta"}),
    )
    .await
    .expect(201);
    let before = [
        cli.show("OS::Test::Quota").await,
        cli.show("sp%20ace%20%C3%A9").await,
    ];
    let folder = cli.folder.path().join("out");
    fs::create_dir(&folder).unwrap();
    let output = cli.run(&["export", "--path", "out"]).await;
    output.assert_stdout(0, "written   OS::Test::Quota");
    let exported: Value =
        serde_json::from_slice(&fs::read(folder.join("OS__Test__Quota.json")).unwrap()).unwrap();
    for (key, value) in file().as_object().unwrap() {
        // Skip `objects`, because the export adds empty lists that the original objects lacked.
        if key != "objects" {
            assert_eq!(exported[key], *value, "{key}");
        }
    }
    assert_eq!(exported.get("self"), None);
    let other = start_cli_with(&folder).await;
    other.load(&["out"]).await;
    let after = [
        other.show("OS::Test::Quota").await,
        other.show("sp%20ace%20%C3%A9").await,
    ];
    assert_eq!(after, before);
}

/// Starts another node and copies `folder` into its working directory as `out`.
async fn start_cli_with(folder: &Path) -> MetadefCli {
    let cli = start_cli().await;
    let copy = cli.folder.path().join("out");
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
    }
    cli
}

#[tokio::test]
async fn invalid_metadef_file_does_not_block_others() {
    let cli = start_cli().await;
    fs::write(cli.folder.path().join("a.json"), "{").unwrap();
    cli.write("b.json", &json!({"display_name": "without a name"}));
    cli.write("c.json", &json!({"namespace": "c", "bogus": 1}));
    cli.write("d.json", &json!({"namespace": "d"}));
    let results: Vec<_> = cli.load(&["."]).await.into_iter().map(|(_, r)| r).collect();
    assert_eq!(results, ["failed", "failed", "failed", "created"]);
    let output = cli.run(&["load", "c.json"]).await;
    assert_contains(&output.stdout, "'bogus' was unexpected");
    for (args, code) in [
        (&["load", "absent"][..], 1),
        (&["load"], 2),
        (&["load", "d.json", "--prefer-new"], 2),
        (&["load", "d.json", "--merge", "--overwrite"], 2),
        (&["export", "--path", "absent"], 1),
    ] {
        let output = cli.run(args).await;
        assert_eq!(output.code, Some(code), "{args:?}: {}", output.stderr);
    }
    let nobody = [
        "metadefs",
        "load",
        "d.json",
        "--endpoint",
        "http://127.0.0.1:1",
    ];
    let output = glimpse(cli.folder.path(), &nobody, &[]).await;
    output.assert_stdout(1, "failed");
}

/// Loads the metadef files of a Glance installation from the directory in `GLIMPSE_METADEFS`.
#[tokio::test]
#[ignore = "needs Glance's files: cargo xtask test --stage metadefs"]
async fn glance_metadef_files_load() {
    let path = std::env::var("GLIMPSE_METADEFS").expect("GLIMPSE_METADEFS");
    let cli = start_cli().await;
    let lines = cli.load(&[&path]).await;
    assert!(lines.len() > 20, "{lines:?}");
    for (namespace, result) in lines {
        assert_eq!(result, "created", "{namespace}");
    }
}

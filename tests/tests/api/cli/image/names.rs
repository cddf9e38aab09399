//! Tests that a name selects only the image or project that the user means. The node has no authentication, so every
//! command sees all images, as an admin does.

use glimpse_tests::{
    Node, Output, Setup, assert_contains, glimpse, mock_server,
    sites::{to_site, wait_for_backlog},
};
use serde_json::json;

use super::ImageCli;

const PASSWORD: [(&str, &str); 3] = [
    ("OS_USERNAME", "u"),
    ("OS_PASSWORD", "p"),
    ("OS_PROJECT_ID", "operator"),
];

/// Starts a Keystone whose tokens are for the project `operator`, and which lists only the user's own projects.
async fn start_keystone() -> String {
    let token = json!({"token": {"project": {"id": "operator"}}});
    let projects = json!({"projects": [
        {"id": "id-1", "name": "research"}, {"id": "id-2", "name": "twin"}, {"id": "id-3", "name": "twin"},
    ]});
    let url = mock_server(
        "x-subject-token: token",
        move |method, target| match target {
            _ if method == "POST" => (201, token.to_string()),
            "/v3/auth/tokens?nocatalog" => (200, token.to_string()),
            "/v3/auth/projects" => (200, projects.to_string()),
            _ => (403, String::new()),
        },
    );
    url.await + "/v3"
}

async fn run_as(cli: &ImageCli, login: &[(&str, &str)], line: &str) -> Output {
    let keystone = start_keystone().await;
    let line = format!("image {line} --endpoint http://{}", cli.node.address());
    let mut environment = vec![
        ("OS_AUTH_URL", keystone.as_str()),
        ("HOME", cli.home.path().to_str().unwrap()),
    ];
    environment.extend_from_slice(login);
    glimpse(
        cli.folder.path(),
        &Vec::from_iter(line.split(' ')),
        &environment,
    )
    .await
}

#[tokio::test]
async fn name_never_selects_another_projects_image_for_a_change() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    std::fs::write(cli.path("disk.raw"), "data").unwrap();
    std::fs::write(cli.path("key"), "0123456789abcdef".repeat(4)).unwrap();
    let retired = client
        .create_queued(json!({"name": "debian", "owner": "operator", "os_hidden": true}))
        .await;
    let theirs = client
        .create_queued(json!({"name": "debian", "owner": "tenant"}))
        .await;
    let before = client.show(&theirs).await.json();

    let ambiguous = run_as(&cli, &PASSWORD, "delete debian").await;
    ambiguous.assert_printed(1, &format!("{retired} (owner operator)"));
    client.remove(&retired).await.expect(204);

    let refusal = format!("another project: {theirs} (owner tenant)");
    for line in [
        "delete debian",
        "publish debian",
        "hide debian",
        "unhide debian",
        "deactivate debian",
        "reactivate debian",
        "set debian --tag a",
        "unset debian --name",
        "share debian research",
        "unshare debian research",
        "copy debian --to b",
        "move debian --to b",
        "upload disk.raw --image debian",
        "url debian --key-file key",
        "import debian --method copy-image --stores b",
        format!("publish {}", &theirs[..8]).as_str(),
    ] {
        run_as(&cli, &PASSWORD, line)
            .await
            .assert_printed(1, &refusal);
    }
    run_as(&cli, &[("OS_TOKEN", "token")], "delete debian")
        .await
        .assert_printed(1, &refusal);
    assert_eq!(client.show(&theirs).await.json(), before);

    for line in [format!("publish {theirs}"), "delete debian".to_owned()] {
        let output = run_as(&cli, &PASSWORD, &line).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!((output.stdout + &output.stderr).contains(&theirs));
    }
}

#[tokio::test]
async fn name_selects_the_new_image_after_the_old_one_was_hidden() {
    let cli = ImageCli::new().await;
    std::fs::write(cli.path("disk.raw"), "data").unwrap();
    for _ in 0..3 {
        let uploaded = cli
            .json_output(&["image", "upload", "disk.raw", "--name", "debian"])
            .await;
        for command in ["publish", "hide"] {
            cli.json_output(&["image", command, "debian"]).await;
        }
        let id = uploaded["id"].as_str().unwrap();
        let image = cli.node.client().show(id).await.json();
        assert_eq!(image["visibility"], "public");
        assert_eq!(image["os_hidden"], true);
    }
    let ambiguous = cli.run(&["image", "unhide", "debian"]).await;
    ambiguous.assert_printed(1, "several images");
}

#[tokio::test]
async fn name_selects_own_listed_image_before_hidden_and_community_images() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let mut others = Vec::new();
    for attributes in [
        json!({"name": "debian", "owner": "operator", "os_hidden": true}),
        json!({"name": "debian", "owner": "tenant", "visibility": "community"}),
        json!({"name": "debian", "owner": "tenant", "os_hidden": true}),
    ] {
        let id = client.create_queued(attributes).await;
        others.push((client.show(&id).await.json(), id));
    }
    let listed = client
        .create_active(json!({"name": "debian", "owner": "operator"}), "data")
        .await;

    for line in [
        "set debian --tag a",
        "unset debian --tag a",
        "share debian research",
        "accept debian --project research",
        "reject debian --project research",
        "unshare debian research",
        "deactivate debian",
        "reactivate debian",
        "publish debian",
        "delete debian",
    ] {
        let output = run_as(&cli, &PASSWORD, line).await;
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        assert!((output.stdout + &output.stderr).contains(&listed), "{line}");
    }
    client.show(&listed).await.expect(404);
    for (before, id) in &others {
        assert_eq!(&client.show(id).await.json(), before);
    }

    // A lone hidden image comes before a community image too.
    client.remove(&others[2].1).await.expect(204);
    let output = run_as(&cli, &PASSWORD, "unhide debian").await;
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(client.show(&others[0].1).await.json()["os_hidden"], false);
}

#[tokio::test]
async fn name_of_own_hidden_image_selects_no_other_owners_image() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    client
        .create_queued(json!({"name": "debian", "owner": "operator", "os_hidden": true}))
        .await;
    let theirs = client
        .create_queued(json!({"name": "debian", "owner": "tenant", "visibility": "public"}))
        .await;

    let with_keystone = run_as(&cli, &PASSWORD, "delete debian").await;
    let without_keystone = cli.run(&["image", "delete", "debian"]).await;
    for output in [with_keystone, without_keystone] {
        output.assert_printed(1, "several images");
    }
    client.show(&theirs).await.expect(200);
}

#[tokio::test]
async fn image_is_shared_by_project_name() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let id = client
        .create_queued(json!({"name": "one", "owner": "operator"}))
        .await;
    let members = format!("/v2/images/{id}/members");
    run_as(&cli, &PASSWORD, "share one absent")
        .await
        .assert_printed(1, "no project");
    run_as(&cli, &PASSWORD, "share one twin")
        .await
        .assert_printed(1, "id-2, id-3");

    client.share(&id, "mistake").await.expect(200);
    for (line, status) in [
        ("share one research", 200),
        ("accept one --project research", 200),
        ("unshare one research mistake", 404),
    ] {
        let output = run_as(&cli, &PASSWORD, line).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        client.get(&format!("{members}/id-1")).await.expect(status);
    }
    assert_eq!(client.get(&members).await.json()["members"], json!([]));
}

#[tokio::test]
async fn member_that_is_only_a_name_does_not_hide_the_project() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let id = client
        .create_queued(json!({"name": "one", "owner": "operator"}))
        .await;
    let member = |name: &str| format!("/v2/images/{id}/members/{name}");
    let unseen = "a1".repeat(16);
    for name in [
        "research",
        "id-1",
        "twin",
        "id-2",
        "foreign",
        unseen.as_str(),
    ] {
        client.share(&id, name).await.expect(200);
    }

    for (verb, status) in [("accept", "accepted"), ("reject", "rejected")] {
        let output = run_as(&cli, &PASSWORD, &format!("{verb} one --project research")).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(client.get(&member("id-1")).await.json()["status"], status);
    }

    let output = run_as(&cli, &PASSWORD, "unshare one research").await;
    assert_eq!(output.code, Some(0), "{output:?}");
    for name in ["research", "id-1"] {
        client.get(&member(name)).await.expect(404);
    }

    // Keystone shows two projects for the first name, and none for the second.
    for (name, candidate) in [("twin", "id-2"), ("foreign", unseen.as_str())] {
        let output = run_as(&cli, &PASSWORD, &format!("unshare one {name}")).await;
        output.assert_printed(1, &format!("these IDs: {candidate}"));
        client.get(&member(name)).await.expect(404);
        client.get(&member(candidate)).await.expect(200);
    }
}

#[tokio::test]
async fn new_owner_is_found_by_project_name() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let id = client.create_queued(json!({"owner": "operator"})).await;
    for (name, code, owner) in [("absent", 1, "operator"), ("research", 0, "id-1")] {
        let output = run_as(&cli, &PASSWORD, &format!("set {id} --owner {name}")).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        assert_eq!(client.show(&id).await.json()["owner"], owner);
    }
}

#[tokio::test]
async fn owner_of_replicated_images_is_found_by_project_name_at_the_target() {
    let (source, target) = tokio::join!(Node::start(), Node::start());
    let id = source.client().create_active(json!({}), "data").await;
    let keystone = start_keystone().await;
    let clouds = json!({"clouds": {"there": {
        "auth": {"auth_url": keystone, "username": "u", "password": "p", "project_id": "operator"},
        "image_endpoint_override": target.url(),
    }}});
    std::fs::write(source.folder().join("clouds.yaml"), clouds.to_string()).unwrap();
    let from = source.url();
    let run = async |verb: &str, owner: &str| {
        let args = ["replicate", verb, from.as_str(), "there", "--owner", owner];
        glimpse(source.folder(), &args, &[]).await
    };

    for (name, cause) in [
        ("absent", "no project of that name"),
        ("twin", "id-2, id-3"),
    ] {
        run("livecopy", name).await.assert_printed(1, cause);
        target.client().show(&id).await.expect(404);
    }
    for verb in ["livecopy", "compare"] {
        let output = run(verb, "research").await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(target.client().show(&id).await.json()["owner"], "id-1");
    }
}

#[tokio::test]
async fn image_is_shared_with_a_project_id_that_keystone_does_not_show() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let id = client.create_queued(json!({"owner": "operator"})).await;
    for project in ["a1".repeat(16), "a1".repeat(32)] {
        let output = run_as(&cli, &PASSWORD, &format!("share {id} {project}")).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        let member = format!("/v2/images/{id}/members/{project}");
        client.get(&member).await.expect(200);
    }
}

#[tokio::test]
async fn prefetch_by_property_takes_other_projects_images_last() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let own = client
        .create_active(json!({"k": "v", "owner": "operator"}), "a")
        .await;
    let theirs = client
        .create_active(json!({"k": "v", "owner": "tenant"}), "b")
        .await;
    let upstream = cli.node.url();
    let edge = Setup::new().set("edge.upstream", upstream).start().await;

    let keystone = start_keystone().await;
    let environment = [&[("OS_AUTH_URL", keystone.as_str())][..], &PASSWORD].concat();
    let line = format!(
        "edge prefetch --property k=v -o json --edge http://{}",
        edge.address()
    );
    let output = glimpse(
        cli.folder.path(),
        &Vec::from_iter(line.split(' ')),
        &environment,
    )
    .await;
    let [own, theirs] = [own, theirs].map(|id| output.stdout.find(&id));
    assert!(own.is_some() && own < theirs, "{output:?}");
}

#[tokio::test]
async fn tables_name_the_projects_that_keystone_shows() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let id = client.create_queued(json!({"owner": "id-1"})).await;
    client.share(&id, "id-2").await.expect(200);
    for (line, name) in [
        ("list --long", "research"),
        (format!("members {id}").as_str(), "twin"),
    ] {
        let output = run_as(&cli, &PASSWORD, line).await;
        assert!(output.stdout.trim_end().ends_with(name), "{output:?}");
    }
}

#[tokio::test]
async fn owner_of_a_site_is_found_by_project_name_at_that_site() {
    let remote = Node::start().await;
    let url = remote.url();
    let clouds = json!({"clouds": {"far": {
        "auth": {"auth_url": start_keystone().await, "username": "u", "password": "p", "project_id": "operator"},
    }}});
    let file = remote.folder().join("sites.yaml");
    std::fs::write(&file, clouds.to_string()).unwrap();
    let start = async |owner: &str| {
        let keys = format!(", credentials = '{}', owner = '{owner}'", file.display());
        let node = to_site(Setup::new(), &url, &keys).start().await;
        let attributes = json!({"os_distro": "debian"});
        let id = node.client().create_active(attributes, "data").await;
        (node, id)
    };

    let (ambiguous, refused) = start("twin").await;
    let doctor = ambiguous.command(&["doctor", "sites"]).await.stdout;
    assert!(doctor.contains("id-2, id-3"), "{doctor}");

    let (node, id) = start("research").await;
    wait_for_backlog(&node, 0).await;
    assert_eq!(remote.client().show(&id).await.json()["owner"], "id-1");
    remote.client().show(&refused).await.expect(404);
}

#[tokio::test]
async fn filters_find_images_by_project_name() {
    let cli = ImageCli::new().await;
    let client = cli.node.client();
    let id = client.create_active(json!({"owner": "id-1"}), "data").await;
    let other = client.create_active(json!({"owner": "id-2"}), "data").await;

    let listed = run_as(&cli, &PASSWORD, "list --owner research -o json").await;
    assert_contains(&listed.stdout, &id);
    assert!(!listed.stdout.contains(&other), "{listed:?}");
    let unknown = run_as(&cli, &PASSWORD, "list --owner absent").await;
    unknown.assert_printed(1, "no project of that name");

    let target = Node::start().await;
    let clouds = json!({"clouds": {"here": {
        "auth": {"auth_url": start_keystone().await, "username": "u", "password": "p", "project_id": "operator"},
        "image_endpoint_override": cli.node.url(),
    }}});
    std::fs::write(target.folder().join("clouds.yaml"), clouds.to_string()).unwrap();
    let to = target.url();
    let run = async |line: &str| {
        let line = format!("replicate {line} --project research");
        glimpse(target.folder(), &Vec::from_iter(line.split(' ')), &[]).await
    };

    for line in [format!("livecopy here {to}"), "dump here dumped".to_owned()] {
        let output = run(&line).await;
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    target.client().show(&id).await.expect(200);
    target.client().show(&other).await.expect(404);
    let loaded = run(&format!("load dumped {to}")).await;
    loaded.assert_printed(1, "use the project's ID");
}

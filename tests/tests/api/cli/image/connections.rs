//! Tests what a command does if the way to the Image API is not plain: a login that needs more than `clouds.yaml`, a
//! proxy, or something else that responds in place of the server.

use std::{
    fs,
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex},
};

use glimpse_tests::{
    Node, Output, Setup, TestCertificate, command_with_binary, free_address, free_port, glimpse,
    mock_http, mock_server, wait_until,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;

const NO_IMAGES: &str = r#"{"images": []}"#;

/// A home directory with the cloud `lab`, whose mock Keystone accepts any login.
struct Lab {
    home: TempDir,
    logins: Arc<Mutex<Vec<Value>>>,
}

impl Lab {
    async fn start(mut entry: Value) -> Self {
        let logins = Arc::<Mutex<Vec<Value>>>::default();
        let received = Arc::clone(&logins);
        let keystone = mock_http(move |request| {
            let login = serde_json::from_slice(&request.body).unwrap_or_default();
            received.lock().unwrap().push(login);
            (201, "x-subject-token: issued\r\n".to_owned(), "{}".into())
        });
        let images = mock_server("server: mock", |_, _| (200, NO_IMAGES.to_owned())).await;
        entry["auth"]["auth_url"] = json!(keystone.await);
        entry["image_endpoint_override"] = json!(images);
        let home = tempfile::tempdir().unwrap();
        let clouds = json!({"clouds": {"lab": entry}});
        fs::write(home.path().join("clouds.yaml"), clouds.to_string()).unwrap();
        Self { home, logins }
    }

    async fn list(&self, variables: &[(&str, &str)]) -> Output {
        let args = ["image", "list", "--os-cloud", "lab"];
        glimpse(self.home.path(), &args, variables).await
    }

    /// Returns the `auth` of the only login.
    fn login(&self) -> Value {
        let logins = self.logins.lock().unwrap();
        assert_eq!(logins.len(), 1, "{logins:?}");
        logins[0]["auth"].clone()
    }
}

async fn list_at(url: &str, variables: &[(&str, &str)]) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let args = ["image", "list", "--endpoint", url];
    glimpse(folder.path(), &args, variables).await
}

#[tokio::test]
async fn missing_password_is_asked_for_at_a_terminal() {
    let lab = Lab::start(json!({"auth": {"username": "ann", "project_id": "p"}})).await;
    let advice = "set OS_PASSWORD, or add password to the auth of cloud lab in secure.yaml";
    lab.list(&[]).await.assert_printed(2, advice);

    let binary = std::env::var("GLIMPSE_BIN").unwrap();
    let line = format!("'{binary}' image list --os-cloud lab");
    let args = ["-qec", &line, "/dev/null"];
    let shell = [("SHELL", "/bin/sh")];
    let mut terminal = command_with_binary(Path::new("script"), lab.home.path(), &args, &shell);
    let mut running = terminal.stdin(Stdio::piped()).spawn().unwrap();

    // The command discards what was typed before its question, so type until it has logged in.
    let keyboard = tokio::sync::Mutex::new(running.stdin.take().unwrap());
    wait_until("the login", async || {
        drop(keyboard.lock().await.write_all(b"typed words\n").await);
        !lab.logins.lock().unwrap().is_empty()
    })
    .await;

    let output = running.wait_with_output().await.unwrap();
    let screen = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && screen.contains("Password of ann at http"),
        "{screen}"
    );
    assert_eq!(
        lab.login()["identity"]["password"]["user"]["password"],
        "typed words"
    );
}

#[tokio::test]
async fn single_sign_on_cloud_takes_the_token_that_its_error_asks_for() {
    let auth = json!({"username": "ann", "identity_provider": "corp", "project_id": "p"});
    let lab = Lab::start(json!({"auth_type": "v3oidcpassword", "auth": auth})).await;
    let advice = "OS_TOKEN=$(openstack --os-cloud lab token issue -f value -c id) OS_AUTH_TYPE=token OS_CLOUD=lab";
    lab.list(&[]).await.assert_printed(2, advice);

    // A token that may belong to another cloud is not sent.
    let (token, method) = (("OS_TOKEN", "from-sso"), ("OS_AUTH_TYPE", "token"));
    let other_url = format!("http://127.0.0.1:{}", free_port());
    let elsewhere = ("OS_AUTH_URL", other_url.as_str());
    lab.list(&[token]).await.assert_printed(2, advice);
    lab.list(&[token, method, elsewhere])
        .await
        .assert_printed(2, advice);

    let output = lab.list(&[token, method]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    let login = lab.login();
    assert_eq!(login["identity"]["token"]["id"], "from-sso");
    assert_eq!(login["scope"]["project"]["id"], "p");
}

#[tokio::test]
async fn proxy_is_chosen_as_by_the_openstack_client() {
    let server = mock_server("server: mock", |_, _| (200, NO_IMAGES.to_owned())).await;
    let proxy = mock_server("server: mock", |_, _| (407, String::new())).await;
    let (address, proxy) = (server.trim_start_matches("http://"), proxy.as_str());
    let set = ("http_proxy", proxy);
    let socks = proxy.replace("http", "socks5");
    for (variables, is_used) in [
        (&[set][..], true),
        (
            &[("ALL_PROXY", proxy.trim_start_matches("http://"))][..],
            true,
        ),
        (&[("https_proxy", proxy)][..], false),
        (&[("http_proxy", ""), ("HTTP_PROXY", proxy)][..], false),
        (&[set, ("HTTP_PROXY", server.as_str())][..], true),
        (&[set, ("no_proxy", "*")][..], false),
        (&[set, ("NO_PROXY", address)][..], false),
        (
            &[set, ("no_proxy", "a, 127.0.0.0/8"), ("NO_PROXY", "b")][..],
            false,
        ),
        (
            &[("all_proxy", socks.as_str()), ("no_proxy", "*")][..],
            false,
        ),
    ] {
        let output = list_at(&server, variables).await;
        assert_eq!(
            output.code,
            Some(i32::from(is_used)),
            "{variables:?}: {output:?}"
        );
        let is_named = output
            .stderr
            .contains(&format!("through the proxy {proxy} in"));
        assert_eq!(is_named, is_used, "{variables:?}: {output:?}");
    }
}

#[tokio::test]
async fn failure_of_a_proxy_names_it_without_its_password() {
    let refusing = mock_server("server: mock", |_, _| (407, String::new())).await;
    let refusing = refusing.trim_start_matches("http://");
    let down = free_address();
    for (scheme, address, code, cause) in [
        ("http", down.as_str(), 1, "cannot connect to the proxy"),
        ("http", refusing, 1, "the proxy requires a valid login"),
        (
            "socks5h",
            down.as_str(),
            2,
            "set all_proxy to an HTTP proxy",
        ),
    ] {
        let proxy = format!("{scheme}://ann:hunter2@{address}");
        for server in [format!("http://{down}"), format!("https://{down}")] {
            let output = list_at(&server, &[("all_proxy", proxy.as_str())]).await;
            output.assert_printed(code, cause);
            output.assert_printed(code, &format!("{scheme}://{address} in all_proxy"));
            assert!(!output.stderr.contains("hunter2"), "{output:?}");
        }
    }
}

#[tokio::test]
async fn response_of_something_else_than_the_api_is_explained() {
    for (status, body, cause) in [
        (200, "<html>Sign in</html>", "a web page in place of JSON"),
        (301, "", "redirected to https://127.0.0.1:1/v2/images;"),
        (413, "<html></html>", "limits the size of requests"),
        (503, "<html></html>", "has no working server"),
        (503, "no healthy upstream", "no healthy upstream"),
        (504, "", "stopped waiting for the server"),
    ] {
        let header = "location: https://127.0.0.1:1/v2/images?secret=1";
        let url = mock_server(header, move |_, _| (status, body.to_owned())).await;
        list_at(&url, &[]).await.assert_printed(1, cause);
    }
}

#[tokio::test]
async fn wrong_scheme_and_unknown_ca_are_explained() {
    let setup = Setup::new();
    let (certificate, key) = TestCertificate::generate().write(setup.folder());
    let setup = setup.set("api.tls.cert", certificate.display().to_string());
    let setup = setup.set("api.tls.key", key.display().to_string());
    let (secure, plain) = tokio::join!(setup.start(), Node::start());
    for (url, code, cause) in [
        (format!("https://{}", secure.address()), 1, "OS_CACERT"),
        (secure.url(), 1, "try https://"),
        (format!("https://{}", plain.address()), 1, "try http://"),
        (plain.address(), 2, "is not a URL such as"),
    ] {
        list_at(&url, &[]).await.assert_printed(code, cause);
    }
}

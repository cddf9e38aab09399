//! Tests for the environment variables that Glance's HTTP libraries read.

use glimpse_tests::{WebPage, WebServer, glimpse, mock_server};
use serde_json::{Value, json};

use super::{CONFIG, Host};

/// Returns the configuration that `glimpse check` prints, and its whole output.
async fn check(host: &Host, variables: &[(&str, &str)]) -> (Value, String) {
    let environment = [&CONFIG[..], variables].concat();
    let output = glimpse(host.folder.path(), &["check", "-o", "json"], &environment).await;
    let report: Value = output.stdout.parse().expect(&output.stderr);
    (report["config"].clone(), output.stdout)
}

#[tokio::test]
async fn imports_obey_the_proxy_variables() {
    let proxy = mock_server("server: proxy", |_, _| (200, "proxied".to_owned())).await;
    let excepted = WebServer::serve(WebPage::new("direct")).await;
    let other = WebServer::serve(WebPage::new("direct")).await;
    let host = Host::new();
    host.set_overrides(&format!(
        "[import_filtering_opts]\nallowed_hosts = [127.0.0.1]\nallowed_ports = [{},{}]\n",
        excepted.port, other.port
    ));
    host.sync().await;

    let no_proxy = format!("localhost, 127.0.0.1:{}", excepted.port);
    let variables = [
        ("http_proxy", proxy.as_str()),
        ("NO_PROXY", no_proxy.as_str()),
    ];
    let _node = host.start_with(&variables).await;
    for (source, data) in [(&excepted, "direct"), (&other, "proxied")] {
        let id = host.client.create_queued(json!({})).await;
        host.client.import_url(&id, &source.url()).await.expect(202);
        host.client.wait_for_status(&id, "active").await;
        assert_eq!(host.client.download(&id).await.expect(200).text(), data);
    }
}

#[tokio::test]
async fn proxy_gets_no_name_with_a_forbidden_address() {
    let proxy = mock_server("server: proxy", |_, _| (200, "proxied".to_owned())).await;
    let local = WebServer::serve(WebPage::new("local")).await;
    let host = Host::new();
    host.set_overrides(&format!(
        "[import_filtering_opts]\nallowed_ports = [{}]\n",
        local.port
    ));
    host.sync().await;
    let variables = [("http_proxy", proxy.as_str()), ("no_proxy", "")];
    let _node = host.start_with(&variables).await;

    let id = host.client.create_queued(json!({})).await;
    let uri = format!("http://localhost:{}/", local.port);
    host.client.import_url(&id, &uri).await.expect(400);
}

#[tokio::test]
async fn stores_obey_the_proxy_and_ca_variables() {
    let host = Host::new();
    host.set_overrides(
        "[DEFAULT]\nenabled_backends = file:file, s3:s3\n[s3]\ns3_store_host = https://127.0.0.1:1\n\
         s3_store_bucket = images\ns3_store_access_key = a\ns3_store_secret_key = b\n",
    );
    for (no_proxy, has_proxy) in [("localhost", true), ("127.0.0.0/8", false)] {
        let variables = [
            ("https_proxy", "127.0.0.1:2"),
            ("no_proxy", no_proxy),
            ("REQUESTS_CA_BUNDLE", "cert.pem"),
        ];
        let (config, _) = check(&host, &variables).await;
        let mut stores = config["stores"].as_array().unwrap().iter();
        let s3 = stores.find(|store| store["name"] == "s3").unwrap();
        assert_eq!(s3["proxy"] != "", has_proxy, "{s3}");
        let bundle = s3["https_ca_certificates_file"].as_str().unwrap();
        assert!(bundle.ends_with("cert.pem"), "{s3}");
    }
}

#[tokio::test]
async fn empty_or_unusable_proxy_variable_does_not_prevent_the_start() {
    let host = Host::new();
    host.sync().await;
    // Kolla sets the variables in lower case even if there is no proxy.
    let variables = [
        ("http_proxy", ""),
        ("HTTP_PROXY", "http://127.0.0.1:2"),
        ("https_proxy", "socks5://user:hunter2@127.0.0.1:2"),
    ];
    let (config, output) = check(&host, &variables).await;
    assert_eq!(config["outbound"]["http_proxy"], "");
    assert_eq!(config["outbound"]["https_proxy"], "");
    assert!(output.contains("must be a URL"), "{output}");
    assert!(!output.contains("hunter2"), "{output}");
    let _node = host.start_with(&variables).await;
}

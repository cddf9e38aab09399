//! Tests of the `s3` driver that need no server.

use glimpse_base::Secret;

use super::*;

fn config() -> Config {
    Config {
        endpoint: "https://s3.example:8443/".to_owned(),
        bucket: "images".to_owned(),
        ..Config::default()
    }
}

#[test]
fn credentials_are_stripped_from_locations() {
    let store = S3Store::open(config(), Settings::default()).unwrap();
    let clean = "s3+https://s3.example:8443/images/id";
    assert_eq!(store.urls("id").unwrap(), [clean]);
    for url in [
        clean,
        "s3://S3.example:8443/images/id",
        "s3+http://key:secret@s3.example:8443/images/id",
        "s3://key:se/cr@et+@s3.example:8443/images/id",
    ] {
        let Located { url, name } = store.locate(url).unwrap();
        assert_eq!((&*url, name.as_deref()), (clean, Some("id")));
    }
}

#[test]
fn s3_prefers_long_range_reads_except_on_aws() {
    for (endpoint, expected) in [
        ("http://s3.example:8443/", true),
        ("https://s3.eu-west-1.amazonaws.com/", false),
        ("https://s3.eu-west-1.amazonaws.com:443", false),
        ("https://s3.cn-north-1.amazonaws.com.cn", false),
    ] {
        let mut config = config();
        endpoint.clone_into(&mut config.endpoint);
        let store = S3Store::open(config, Settings::default()).unwrap();
        assert_eq!(store.capabilities().long_ranges, expected, "{endpoint}");
    }
}

#[test]
fn location_outside_bucket_is_rejected() {
    for url in [
        "https://s3.example:8443/images/id",
        "s3://s3.example/images/id",
        "s3://s3.example:8443@evil.example/images/id",
        "s3://key:secret@https://s3.example:8443/images/id",
        "s3://s3.example:8443/images2/id",
        "s3://s3.example:8443/other/images/id",
        "s3://s3.example:8443/images/../other/id",
        "s3://s3.example:8443/images/..",
        "s3://s3.example:8443/images/",
        "s3://s3.example:8443/images/id?acl",
        "s3://s3.example:8443/images/id\r\nhost: evil",
    ] {
        assert!(
            location::object_name_from_url(&config(), url).is_err(),
            "{url}"
        );
    }
    // A percent sign in a name is itself encoded, so the server does not decode it as an escape.
    let head =
        Request::new(Method::GET, ["%2e%2e"]).build_http_request_head(&config().bucket_url());
    assert_eq!(head.unwrap().uri.path(), "/images/%252e%252e");
}

#[test]
fn addressing_style_determines_bucket_url() {
    use Addressing::{Auto, Path, Virtual};
    for (addressing, host, bucket, base) in [
        (Auto, "s3.amazonaws.com/", "b", "b.s3.amazonaws.com"),
        (Auto, "s3.amazonaws.com", "a.b", "s3.amazonaws.com/a.b"),
        (Auto, "ceph:7480", "b", "ceph:7480/b"),
        (Path, "s3.amazonaws.com", "b", "s3.amazonaws.com/b"),
        (Virtual, "ceph:7480", "b", "b.ceph:7480"),
    ] {
        let config = Config {
            endpoint: format!("https://{host}"),
            bucket: bucket.to_owned(),
            addressing,
            ..config()
        };
        assert_eq!(config.bucket_url(), format!("https://{base}"));
        let listing = Request::new(Method::GET, []).query("uploads", "");
        let uri = listing
            .build_http_request_head(&config.bucket_url())
            .unwrap()
            .uri;
        assert!(uri.path().starts_with('/') && uri.query() == Some("uploads="));
    }
}

#[test]
fn only_aws_endpoints_change_with_region() {
    let regional = "images.s3.eu-west-1.amazonaws.com";
    for (host, base) in [
        ("s3.amazonaws.com/", regional),
        ("s3.us-east-2.amazonaws.com", regional),
        ("s3-us-west-2.amazonaws.com", regional),
        (
            "s3.dualstack.us-east-2.amazonaws.com",
            "images.s3.dualstack.eu-west-1.amazonaws.com",
        ),
        (
            "s3-accelerate.amazonaws.com",
            "images.s3-accelerate.amazonaws.com",
        ),
        ("s3.example.org", "s3.example.org/images"),
    ] {
        let config = Config {
            endpoint: format!("https://{host}"),
            ..config()
        };
        let route = region::Route::in_region(&config, "eu-west-1".to_owned());
        assert_eq!(route.base, format!("https://{base}"));
    }
    for name in ["", "example.org/", "a\nb", "a".repeat(65).as_str()] {
        assert_eq!(
            region::region_from_response(Some(name.to_owned()), b""),
            None
        );
    }
}

#[tokio::test]
async fn credentials_file_is_read_as_by_the_aws_tools() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let config = Config {
        credentials_file: file.path().display().to_string(),
        ..config()
    };
    for text in [
        "[default]\naws_access_key_id = KEY # a note\naws_secret_access_key=secret\n",
        "[default]\n  aws_access_key_id = KEY\n  aws_secret_access_key = secret\n",
        " [default]\n\tAWS_ACCESS_KEY_ID: KEY\n\taws_secret_access_key: secret\n",
        "[default]\naws_access_key_id = KEY\n[DEFAULT]\naws_access_key_id = OTHER\naws_secret_access_key = secret\n",
        "[default]\ns3 =\n  aws_access_key_id = NESTED\naws_access_key_id = KEY\naws_secret_access_key = secret\n",
    ] {
        std::fs::write(&file, text).unwrap();
        assert_eq!(find_credentials_file_problem(&config).await, None, "{text}");

        let auth = auth::Auth::new(&config, Settings::default().timeout).unwrap();
        let request = http::Request::get("https://s3.example/images").body(());
        let (mut head, ()) = request.unwrap().into_parts();
        auth.sign(&mut head, "here").await.unwrap();
        let signature = head.headers["authorization"].to_str().unwrap();
        assert!(signature.contains("Credential=KEY/"), "{text}: {signature}");
    }
}

#[test]
fn s3_config_errors_name_invalid_setting() {
    let named = |change: fn(&mut Config)| {
        let mut config = config();
        change(&mut config);
        String::from_iter(config.problems().into_iter().map(|(key, _)| key))
    };
    assert_eq!(named(|_| ()), "");
    assert_eq!(named(|c| c.endpoint = "host".into()), "endpoint");
    assert_eq!(named(|c| c.endpoint = "http://a:b@c".into()), "endpoint");
    assert_eq!(named(|c| c.bucket = "..".into()), "bucket");
    assert_eq!(named(|c| c.bucket = "a/b".into()), "bucket");
    assert_eq!(named(|c| c.region = "a<b".into()), "region");
    assert_eq!(named(|c| c.access_key = Secret::new("a")), "secret_key");
    assert_eq!(
        named(|c| c.credentials_file = "/missing".into()),
        "credentials_file"
    );
}

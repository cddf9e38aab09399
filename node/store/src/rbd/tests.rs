//! Tests of the `rbd` driver that need no cluster.

use super::*;

fn locate(url: &str) -> Option<Located> {
    RbdStore::open(Config::default(), Settings::default()).locate(url)
}

#[test]
fn rbd_location_urls_are_normalized() {
    for (told, kept, image) in [
        ("rbd://id", "rbd://id", "id"),
        ("rbd://f/%69mages/%69d/s", "rbd://f/images/id/s", "id"),
        ("rbd://f/images/a b/s", "rbd://f/images/a%20b/s", "a b"),
    ] {
        let Located { url, name } = locate(told).unwrap();
        assert_eq!((&*url, name.as_deref()), (kept, Some(image)));
    }
}

#[test]
fn location_outside_pool_is_rejected() {
    for url in [
        "id",
        "rbd://",
        "rbd://images/id",
        "rbd://f/images/id",
        "rbd://f/images/id/",
        "rbd:///images/id/snap",
        "rbd://f/images/id/snap/more",
        "rbd://f/volumes/id/snap",
        "rbd://volumes%2Fid",
        "rbd://id@snap",
        "rbd://id%00",
        "rbd://id%ff",
        "rbd://id;reboot",
    ] {
        assert_eq!(locate(url), None, "{url}");
    }
}

#[test]
fn rbd_config_errors_name_invalid_setting() {
    assert_eq!(Config::default().problems(), []);
    let wrong = Config {
        pool: String::new(),
        data_pool: "a/b".to_owned(),
        user: "client.glance".to_owned(),
        ..Config::default()
    };
    let named = wrong.problems().into_iter().map(|(key, _)| key);
    assert_eq!(Vec::from_iter(named), ["pool", "data_pool", "user"]);
}

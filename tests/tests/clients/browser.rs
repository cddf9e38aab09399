//! Tests an upload from a real browser, using a page served from a different origin (`tests/clients/upload.html`).

use glimpse_tests::{Setup, WebPage, WebServer, random_bytes, sha512_hex};

use super::{path_from_env, run_script};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium: cargo xtask test --stage clients"]
async fn browser_uploads_only_from_allowed_origin() {
    let html = std::fs::read(path_from_env("GLIMPSE_CLIENT_SCRIPTS").join("upload.html")).unwrap();
    let allowed = WebServer::serve(WebPage::new(html.clone())).await;
    let other = WebServer::serve(WebPage::new(html)).await;
    let data = random_bytes((5 << 20) + 7, 1);
    for (page, wanted) in [(allowed.url(), "active"), (other.url(), "refused")] {
        let origin = format!("http://127.0.0.1:{}", allowed.port);
        let node = Setup::new()
            .set("api.cors.allowed_origin", vec![origin])
            .start()
            .await;
        run_script(&node, "browser.py", &[&page, wanted], &data).await;
        let images = node.client().list("").await.expect(200).json();
        let images = images["images"].as_array().unwrap();
        if wanted == "refused" {
            assert!(images.is_empty(), "{images:?}");
            continue;
        }
        assert_eq!(images.len(), 1);
        assert_eq!(images[0]["status"], "active");
        assert_eq!(images[0]["size"], data.len());
        assert_eq!(images[0]["os_hash_value"], sha512_hex(&data));
    }
}

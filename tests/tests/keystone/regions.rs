//! Tests which region's unified limits apply.

use glimpse_tests::Keystone;

use super::with_token;

const COUNT: &str = "image_count_total";
const SIZE: &str = "image_size_total";
const STAGE: &str = "image_stage_total";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn regionless_quotas_apply_only_when_region_has_none() {
    let keystone = Keystone::start().await;
    let (_, project) = keystone.create_user("demo", "demo", &["member"]).await;
    let (service, _) = keystone
        .create_user("glance", "service", &["service"])
        .await;
    keystone.grant("/system", &service, &["reader"]).await;
    let regional = [(COUNT, 10), (SIZE, 20)];
    keystone
        .add_limits(Some("RegionOne"), &regional, &project, &[(SIZE, 30)])
        .await;
    let leftover = [(COUNT, 1), (SIZE, 2), (STAGE, 3)];
    keystone
        .set_limits(&leftover, &project, &[(COUNT, 4)])
        .await;
    let token = keystone.token("demo", "demo").await;
    let in_region = |name: &str| keystone.setup().set("auth.keystone.region_name", name);
    let with_own_account = keystone
        .setup()
        .set("limits.keystone.auth_url", keystone.url())
        .set("limits.keystone.username", "glance")
        .set("limits.keystone.password", "a password");
    for (setup, expected) in [
        (in_region("RegionOne"), [10, 30, 0]),
        // These two take the region from the service's only endpoint.
        (keystone.setup(), [10, 30, 0]),
        (with_own_account, [10, 30, 0]),
        (in_region("RegionTwo"), [4, 2, 3]),
    ] {
        let node = setup.set("limits.unified", true).start().await;
        let demo = with_token(&node, &token);
        let shown = demo.get("/v2/info/usage").await.expect(200).json();
        let limits = [COUNT, SIZE, STAGE].map(|name| shown["usage"][name]["limit"].as_i64());
        assert_eq!(limits, expected.map(Some));
    }
}

//! Tries the Keystone logins of a configuration, for an edge's start and doctor, and for `glimpse check`.

use std::time::Duration;

use futures_util::future::join_all;
use glimpse_auth::keystone::Keystone;
use glimpse_client::Login;
use glimpse_config::{AuthMode, Config, Problem, load_site_cloud};
use glimpse_keystone::cloud::Cloud;

/// The time limit of each login. They run in parallel.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Logs in with each account of a node or an edge, except those of stores, and returns a problem for each that fails.
/// Blocks briefly to read the credentials. Validation reports those that cannot be read.
pub async fn check_logins(config: &Config) -> Vec<Problem> {
    let limits = Keystone::for_limits(config).ok().flatten();
    let reads_limits = config.limits.unified && limits.is_none();
    let auth = async {
        if config.auth.mode != AuthMode::Keystone {
            return None;
        }
        match Keystone::new(&config.auth.keystone) {
            // An edge's doctor fails for any problem, and a cloud's own policy may accept other roles.
            Ok(client) if config.edge.is_on() => {
                within_timeout("auth.keystone", client.check_login(reads_limits)).await
            }
            Ok(client) => {
                within_timeout(
                    "auth.keystone",
                    check_service_account(&client, reads_limits),
                )
                .await
            }
            Err(error) => Some(Problem::new(
                format!("auth.keystone.{}", error.key),
                error.cause,
            )),
        }
    };
    let limits =
        async { within_timeout("limits.keystone", limits.as_ref()?.check_login(true)).await };

    let mut clouds = Vec::new();
    for (index, site) in config.sites.iter().enumerate() {
        clouds.push(check_cloud(
            format!("sites[{index}]"),
            load_site_cloud(site).ok(),
        ));
    }
    if config.edge.is_on() {
        for (index, nbd) in config.edge.nbd.iter().enumerate() {
            clouds.push(check_cloud(format!("edge.nbd[{index}]"), nbd.cloud().ok()));
        }
        clouds.push(check_cloud(
            "edge.nova".to_owned(),
            config.edge.nova.cloud().ok(),
        ));
        clouds.push(check_cloud(
            "api.temp_urls".to_owned(),
            config.api.temp_urls.load_cloud().ok(),
        ));
    }

    let (auth, limits, clouds) = tokio::join!(auth, limits, join_all(clouds));
    [auth, limits].into_iter().chain(clouds).flatten().collect()
}

/// Tries the login of `[auth.keystone]`, and checks that Keystone's default policy lets it validate clients' tokens.
async fn check_service_account(client: &Keystone, reads_limits: bool) -> Option<Problem> {
    if let Some(problem) = client.check_login(reads_limits).await {
        return Some(problem);
    }

    let token = client.own_token().await.ok()?;
    let roles = client.validate(&token, false).await.ok()??.roles;
    let may_validate = roles
        .iter()
        .any(|role| role.eq_ignore_ascii_case("service") || role.eq_ignore_ascii_case("admin"));
    let message = "the user has neither the role `service` nor `admin`; Keystone's default policy requires one of \
        them to validate tokens";
    (!may_validate).then(|| Problem::new("auth.keystone", message))
}

async fn check_cloud(table: String, cloud: Option<Cloud>) -> Option<Problem> {
    let key = format!("{table}.credentials");
    let login = Login::from_cloud(&cloud?).ok()?;
    let attempt = async {
        let cause = login.token().await.err()?;
        Some(Problem::new(key.clone(), format!("cannot log in: {cause}")))
    };
    within_timeout(&key, attempt).await
}

async fn within_timeout(
    key: &str,
    attempt: impl Future<Output = Option<Problem>>,
) -> Option<Problem> {
    let result = tokio::time::timeout(TIMEOUT, attempt).await;
    result.unwrap_or_else(|_| {
        Some(Problem::new(
            key,
            "Keystone is unavailable: the login timed out",
        ))
    })
}

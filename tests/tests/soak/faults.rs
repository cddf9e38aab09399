//! The faults that the soak test injects: valid and broken policy files, Keystone outages, and invalid tokens.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use glimpse_tests::{Client, Random, Signal, eventually};
use tokio::time::sleep;

use crate::caller::{CACHED_SECONDS, Caller, SoakState};

/// A route that only [`Faults`] requests, so that its policy rule can change without affecting the other callers.
const PROBE: &str = "/v2/metadefs/namespaces";

/// The task that injects the faults.
pub(crate) struct Faults<'w> {
    world: &'w SoakState,
    caller: Caller<'w>,
    random: Random,
}

impl<'w> Faults<'w> {
    pub(crate) async fn new(world: &'w SoakState, random: Random) -> Self {
        Self {
            world,
            caller: Caller::new(world, "prober", "prober", &["member"]).await,
            random,
        }
    }

    pub(crate) async fn run(&mut self) {
        while self.world.is_running() {
            self.inject_policy_faults().await;
            self.inject_keystone_outage().await;
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Installs a policy that denies the probe, then a broken policy that must not allow it, and then a policy that
    /// allows it.
    async fn inject_policy_faults(&mut self) {
        let client = self.caller.client().await;
        let rules: String = (0..100)
            .map(|number| format!("of_{number}: role:r{number} or rule:of_100\n"))
            .collect();
        let closed = format!("get_metadef_namespaces: '!'\n{rules}of_100: '!'\n");
        self.write_policy(&closed);
        self.wait_for_probe_status(&client, 403).await;
        // Three kinds of broken policy: a half-written file, a syntax error in a rule, and a reference to an undefined
        // rule.
        let broken: &[&str] = &[
            "get_metadef_namespaces: '",
            "get_images: (role:member",
            "modify_image: rule:nowhere",
        ];
        let broken = *self.random.pick(broken);
        self.write_policy(broken);
        let stale = async |wanted: f64| {
            let found = self.world.node.metric("policy_stale").await;
            (found == wanted).then_some(())
        };
        eventually("the node says that its policy is old", async || {
            stale(1.0).await
        })
        .await;
        client.get(PROBE).await.expect(403);
        self.write_policy("{}\n");
        self.wait_for_probe_status(&client, 200).await;
        eventually("the policy is the new one", async || stale(0.0).await).await;
        self.world.counts.policies.fetch_add(3, Relaxed);
    }

    fn write_policy(&self, text: &str) {
        let folder = self.world.node.folder();
        // Replace the file atomically. An in-place write would briefly leave it empty, and an empty policy is valid.
        std::fs::write(folder.join("new.yaml"), text).expect("a file");
        std::fs::rename(folder.join("new.yaml"), folder.join("policy.yaml")).expect("a file");
        self.world.node.signal(Signal::HUP);
    }

    async fn wait_for_probe_status(&self, client: &Client, status: u16) {
        eventually(&format!("{PROBE} is {status}"), async || {
            let response = client.get(PROBE).await;
            assert!([200, 403].contains(&response.status), "{response:?}");
            (response.status == status).then_some(())
        })
        .await;
    }

    /// Kills and restarts Keystone. Cached tokens keep working during the outage, and all others get a 503.
    async fn inject_keystone_outage(&mut self) {
        let mut keystone = self.world.keystone.write().await;
        let node = &self.world.node;
        let with = |token: &str| node.client().with_header("x-auth-token", token);
        let new = with(&keystone.token("prober", "prober").await);
        let remembered = with(&keystone.token("prober", "prober").await);
        let asked = Instant::now();
        remembered.get(PROBE).await.expect(200);

        self.world.outages.fetch_add(1, Relaxed);
        keystone.kill();
        let response = remembered.get(PROBE).await;
        let fresh = asked.elapsed() < Duration::from_secs(CACHED_SECONDS.into());
        assert!(response.status == 200 || !fresh, "{response:?}");
        for stranger in [&new, &with("nobody's")] {
            let response = stranger.get(PROBE).await.expect(503);
            assert!(response.header("retry-after").is_some(), "{response:?}");
        }
        node.client().get(PROBE).await.expect(401);
        keystone.restart().await;
        drop(keystone);
        eventually("the new token counts", async || {
            (new.get(PROBE).await.status == 200).then_some(())
        })
        .await;
        self.world.outages.fetch_add(1, Relaxed);
        self.world.counts.outages.fetch_add(1, Relaxed);
    }
}

/// Keeps sending revoked, expired and made-up tokens, and asserts that none is accepted.
pub(crate) async fn try_dead_tokens(world: &SoakState, mut random: Random) {
    while world.is_running() {
        let token = {
            let dead = world.dead.lock().expect("a lock");
            let now = Instant::now();
            let sure: Vec<&String> = dead
                .iter()
                .filter(|(_, from)| *from < now)
                .map(|(token, _)| token)
                .collect();
            if sure.is_empty() || random.one_in(4) {
                format!("made-up-{}", random.below(1000))
            } else {
                (*random.pick(&sure)).clone()
            }
        };
        let outages = world.outages.load(Relaxed);
        let client = world.node.client().with_header("x-auth-token", &token);
        let response = client.list("").await;
        if !world.is_keystone_outage(&response, outages) {
            response.expect(401);
            world.counts.dead_refused.fetch_add(1, Relaxed);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

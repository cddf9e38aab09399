//! The soak test's callers: users with short-lived tokens from a Keystone that is sometimes down.

use std::{
    fmt,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use glimpse_tests::{Client, Keystone, Node, TestResponse};
use tokio::{sync::RwLock, time::sleep};

/// The lifetime of a token, which is longer than any Keystone outage.
pub(crate) const TOKEN_SECONDS: u32 = 40;
/// How long the node may keep accepting a revoked token.
pub(crate) const CACHED_SECONDS: u32 = 8;
/// A margin for timestamps that are rounded to seconds and for responses in flight.
const SLACK: Duration = Duration::from_secs(2);

/// State shared by all tasks of the soak test.
pub(crate) struct SoakState {
    pub(crate) node: Node,
    /// The task that kills Keystone holds the write lock, so that no other task calls Keystone during the outage.
    pub(crate) keystone: RwLock<Keystone>,
    /// Incremented at the start and end of each outage, so it is odd while Keystone is down.
    pub(crate) outages: AtomicU64,
    /// Tokens that were revoked or left to expire, each with the time from which it must be rejected.
    pub(crate) dead: Mutex<Vec<(String, Instant)>>,
    pub(crate) counts: Counts,
    end: OnceLock<Instant>,
}

/// Counters of what happened during the run.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) calls: AtomicU64,
    pub(crate) bytes_moved: AtomicU64,
    pub(crate) tokens: AtomicU64,
    pub(crate) revoked: AtomicU64,
    pub(crate) dead_refused: AtomicU64,
    pub(crate) policies: AtomicU64,
    pub(crate) outages: AtomicU64,
    pub(crate) away: AtomicU64,
}

impl Counts {
    pub(crate) fn named_counters(&self) -> [(&'static str, &AtomicU64); 8] {
        [
            ("calls", &self.calls),
            ("bytes moved", &self.bytes_moved),
            ("tokens", &self.tokens),
            ("tokens revoked", &self.revoked),
            ("dead tokens refused", &self.dead_refused),
            ("policies", &self.policies),
            ("outages of Keystone", &self.outages),
            ("answers 503 in them", &self.away),
        ]
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each = self
            .named_counters()
            .map(|(name, count)| format!("{name}: {}", count.load(Relaxed)));
        out.write_str(&each.join(", "))
    }
}

impl SoakState {
    pub(crate) fn new(node: Node, keystone: Keystone) -> Self {
        Self {
            node,
            keystone: RwLock::new(keystone),
            outages: AtomicU64::new(0),
            dead: Mutex::default(),
            counts: Counts::default(),
            end: OnceLock::new(),
        }
    }

    /// Starts the timer for the run.
    pub(crate) fn start_timer(&self, lasts: Duration) {
        self.end.set(Instant::now() + lasts).expect("begun once");
    }

    /// Returns whether the load should continue.
    pub(crate) fn is_running(&self) -> bool {
        self.end.get().is_none_or(|end| Instant::now() < *end)
    }

    /// Returns whether the response is a 503 that a Keystone outage explains. `outages` is the counter's value when the
    /// request was sent. Any other 503 is a failure.
    pub(crate) fn is_keystone_outage(&self, response: &TestResponse, outages: u64) -> bool {
        let away = outages % 2 == 1 || self.outages.load(Relaxed) != outages;
        if response.status != 503 || !away {
            return false;
        }
        assert!(response.header("retry-after").is_some(), "{response:?}");
        self.counts.away.fetch_add(1, Relaxed);
        true
    }
}

/// A user of one project.
pub(crate) struct Caller<'w> {
    pub(crate) world: &'w SoakState,
    /// The project's ID.
    pub(crate) project: String,
    /// The user name and the project name.
    names: (String, String),
    token: String,
    made: Instant,
}

impl<'w> Caller<'w> {
    pub(crate) async fn new(
        world: &'w SoakState,
        user: &str,
        project: &str,
        roles: &[&str],
    ) -> Self {
        let keystone = world.keystone.read().await;
        let (_, id) = keystone.create_user(user, project, roles).await;
        Self {
            world,
            project: id,
            token: keystone.token(user, project).await,
            names: (user.to_owned(), project.to_owned()),
            made: Instant::now(),
        }
    }

    /// Returns a client with a token that is not about to expire, renewing the token if necessary.
    pub(crate) async fn client(&mut self) -> Client {
        let age = self.made.elapsed().as_secs();
        if age >= u64::from(TOKEN_SECONDS) / 3 {
            let keystone = match self.world.keystone.try_read() {
                Ok(keystone) => Some(keystone),
                // While Keystone is down, keep using the old token as long as it has time left.
                Err(_) if age < u64::from(TOKEN_SECONDS) * 3 / 4 => None,
                Err(_) => Some(self.world.keystone.read().await),
            };
            if let Some(keystone) = keystone {
                self.renew(&keystone).await;
            }
        }
        let client = self.world.node.client();
        client.with_header("x-auth-token", &self.token)
    }

    async fn renew(&mut self, keystone: &Keystone) {
        let token = keystone.token(&self.names.0, &self.names.1).await;
        let old = std::mem::replace(&mut self.token, token);
        let number = self.world.counts.tokens.fetch_add(1, Relaxed);
        let expires = self.made + Duration::from_secs(TOKEN_SECONDS.into());
        self.made = Instant::now();
        // Revoke every other token, unless it is about to expire: an expired token cannot revoke itself.
        let until = if number.is_multiple_of(2) && Instant::now() + 2 * SLACK < expires {
            keystone.revoke(&old).await;
            self.world.counts.revoked.fetch_add(1, Relaxed);
            expires.min(Instant::now() + Duration::from_secs(CACHED_SECONDS.into()))
        } else {
            expires
        };
        let mut dead = self.world.dead.lock().expect("a lock");
        dead.push((old, until + SLACK));
    }

    /// Sends a request, retrying as long as it fails because of a Keystone outage.
    pub(crate) async fn send_with_retry(
        &mut self,
        say: impl AsyncFn(Client) -> TestResponse,
    ) -> TestResponse {
        loop {
            let client = self.client().await;
            let outages = self.world.outages.load(Relaxed);
            let response = say(client).await;
            self.world.counts.calls.fetch_add(1, Relaxed);
            if !self.world.is_keystone_outage(&response, outages) {
                return response;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

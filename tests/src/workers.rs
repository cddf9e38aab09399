//! Helpers that inspect and run a node's background workers through its admin listener.

use serde_json::Value;

use crate::{Node, eventually};

impl Node {
    /// Waits until the status of the first worker with the given name satisfies `wanted`, and returns that status.
    pub async fn wait_for_worker(&self, name: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let admin = self.admin();
        let path = format!("/workers/{name}");
        eventually(&format!("a status of {name}"), async || {
            Some(admin.get(&path).await.expect(200).json()[0].take()).filter(&wanted)
        })
        .await
    }

    /// Runs a store audit and waits until its findings have been rechecked. Returns the defects, keyed by image ID.
    pub async fn audit(&self) -> Value {
        let run = self.admin().call("POST", "/workers/store-auditor/run");
        let passes = |status: &Value| status["report"]["passes"].as_u64();
        let done = passes(&self.wait_for_worker("store-auditor", |_| true).await);
        run.send().await.expect(200);
        let findings = |status: &Value| {
            status["report"]["details"]["findings"]
                .as_array()
                .unwrap()
                .clone()
        };
        let is_done = |status: &Value| {
            passes(status) > done
                && findings(status)
                    .iter()
                    .all(|one| one["certainty"] == "confirmed")
        };
        let found = findings(&self.wait_for_worker("store-auditor", is_done).await);
        Value::from_iter(
            found
                .iter()
                .map(|one| (one["image"].as_str().unwrap(), one["defect"].clone())),
        )
    }
}

//! The workers of a node, through its admin listener.

use serde_json::Value;

use crate::{Node, eventually};

impl Node {
    /// The status of the first worker of that name, once it is as wanted.
    pub async fn worker(&self, name: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let (admin, path) = (self.admin(), format!("/workers/{name}"));
        eventually(&format!("a status of {name}"), async || {
            Some(admin.get(&path).await.expect(200).json()[0].take()).filter(&wanted)
        })
        .await
    }

    /// Has the stores audited, second looks included: the defects by image id.
    pub async fn audit(&self) -> Value {
        let run = self.admin().call("POST", "/workers/store-auditor/run");
        let passes = |status: &Value| status["report"]["passes"].as_u64();
        let done = passes(&self.worker("store-auditor", |_| true).await);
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
        let found = findings(&self.worker("store-auditor", is_done).await);
        Value::from_iter(
            found
                .iter()
                .map(|one| (one["image"].as_str().unwrap(), one["defect"].clone())),
        )
    }
}

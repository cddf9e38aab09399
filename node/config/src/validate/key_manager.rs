//! Validates `[key_manager]`, and warns about its insecure or ignored settings.

use crate::{AuthMode, Config, KeyManagerConfig, Problems};

impl Config {
    pub(crate) fn warn_key_manager(&self, found: &mut Problems) {
        if self.key_manager.insecure {
            let message = "anyone between this node and the key manager can forge image signatures";
            found.add("key_manager.insecure", message);
        }
        let is_set = self.key_manager != KeyManagerConfig::default();
        if is_set && self.key_manager.endpoint.is_empty() && self.auth.mode != AuthMode::Keystone {
            let message = "has no effect without endpoint: only auth.mode = \"keystone\" has a service catalog";
            found.add("key_manager", message);
        }
    }

    pub(super) fn check_key_manager(&self, found: &mut Problems) {
        let manager = &self.key_manager;
        let example = "https://keys.example.org:9311";
        found.add_if_invalid_url("key_manager.endpoint", &manager.endpoint, example);
        if !matches!(&*manager.interface, "public" | "internal" | "admin") {
            found.add("key_manager.interface", "must be public, internal or admin");
        }
        found.add_if_file_unreadable("key_manager.cafile", manager.cafile.as_deref());
        if manager.use_service_account && self.auth.mode != AuthMode::Keystone {
            let key = "key_manager.use_service_account";
            found.add(key, "needs auth.mode = \"keystone\"");
        }
    }
}

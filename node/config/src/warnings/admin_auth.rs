//! Warns about an admin listener that accepts commands without a token.

use crate::{AdminAuth, Config, Problems};

impl Config {
    pub(super) fn warn_admin_auth(&self, found: &mut Problems) {
        if self.admin.listen.is_empty() || self.admin.auth != AdminAuth::None {
            return;
        }
        let message = format!(
            "\"none\": any local user can send commands to {} without a token; set admin.auth = \"token\" and restart",
            self.admin.listen
        );
        found.add("admin.auth", message);
    }
}

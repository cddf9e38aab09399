//! Warns about an admin listener that accepts commands without a token.

use glimpse_base::data_dir::admin_token;

use crate::{AdminAuth, Config, Problems};

impl Config {
    pub(super) fn warn_admin_auth(&self, found: &mut Problems) {
        let cause = match self.admin.auth {
            _ if self.admin.listen.is_empty() => return,
            AdminAuth::None => "\"none\"",
            AdminAuth::Auto if admin_token::is_optional_in(&self.node.data_dir) => {
                "an earlier version created this data directory"
            }
            AdminAuth::Auto | AdminAuth::Token => return,
        };
        let message = format!(
            "{cause}: any local user can send commands to {} without a token; set admin.auth = \"token\" and restart",
            self.admin.listen
        );
        found.add("admin.auth", message);
    }
}

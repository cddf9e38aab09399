//! Asks for a missing password at the terminal, as the `openstack` client does. The `clouds.yaml` that the dashboard
//! offers for download has none.

use std::{
    collections::BTreeMap,
    io::{IsTerminal as _, stdin},
};

use console::Term;
use glimpse_base::text::terminal::escape_inline;
use parking_lot::Mutex;

use super::{Cloud, credentials::login_method};

/// The passwords that were typed, by cloud name and question. Some commands load their cloud once for each server.
static TYPED: Mutex<BTreeMap<(Option<String>, String), String>> = Mutex::new(BTreeMap::new());

impl Cloud {
    /// Asks for the password if the login needs one, none is set, and the command runs at a terminal. Without an answer,
    /// the login's error says where else the password can go.
    pub fn ask_for_missing_password(&mut self) {
        let is_missing = matches!(login_method(self), "password" | "v3password")
            && self.text(&["password"]).is_none();
        let terminal = Term::stderr();
        if !is_missing || !stdin().is_terminal() || !terminal.is_term() {
            return;
        }
        let user = self.text(&["user_id", "username", "user_name"]);
        let (Some(user), Some(url)) = (user, self.text(&["auth_url"])) else {
            return;
        };

        let question = escape_inline(&format!("Password of {user} at {url}: "));
        let mut typed = TYPED.lock();
        let password = typed
            .entry((self.name.clone(), question.clone()))
            .or_insert_with(|| {
                let answer = terminal
                    .write_str(&question)
                    .and_then(|()| terminal.read_secure_line());
                answer.unwrap_or_default()
            });
        self.set("password", password);
    }
}

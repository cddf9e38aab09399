//! `auth.mode = "none"`: every caller is an admin of the project "default". The node warns about this at startup, and
//! configuration validation restricts the mode to loopback.

use std::sync::{Arc, LazyLock};

use crate::Context;

/// The context of every caller. It is shared so that requests need no allocation.
pub(crate) static ADMIN: LazyLock<Arc<Context>> = LazyLock::new(|| {
    Arc::new(Context {
        user_id: Some("admin".into()),
        project_id: Some("default".into()),
        roles: ["admin", "member", "reader"].map(String::from).into(),
        is_admin: true,
        ..Context::default()
    })
});

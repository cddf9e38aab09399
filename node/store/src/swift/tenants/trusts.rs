//! Uses the Keystone trusts to find the projects that a [`TenantStore`] can access, and to reach their accounts.

use std::sync::Arc;

use glimpse_config::sections::swift::is_project_id;

use super::TenantStore;
use crate::{
    Result, StoreError,
    swift::{SwiftStore, trusts::Project},
};

impl TenantStore {
    /// Returns the projects that have granted a trust. Refreshes the list from Keystone first, and falls back to the
    /// known trusts if that fails.
    pub(super) async fn projects_with_keystone_trusts(&self) -> Vec<String> {
        if let Err(error) = self.trusts.refresh().await {
            tracing::warn!(%error, "cannot refresh the list of Keystone trusts; using the known trusts");
        }
        self.trusts.projects()
    }

    /// Returns a store for the account of `project`. See [`Project::relists_on_denial`] for the flag.
    pub(super) async fn store_for_account(
        &self,
        project: &str,
        relists_on_denial: bool,
    ) -> Result<SwiftStore> {
        if !is_project_id(project) {
            return Err(StoreError::BadLocation);
        }
        let url = format!("{}{project}", self.account_urls().await?.prefix);
        let mut store = self.base_store.clone();
        Arc::make_mut(&mut store.config).endpoint.clone_from(&url);
        store.account.project = Some(Arc::new(Project {
            trusts: Arc::clone(&self.trusts),
            id: project.to_owned(),
            url,
            relists_on_denial,
        }));
        Ok(store)
    }
}

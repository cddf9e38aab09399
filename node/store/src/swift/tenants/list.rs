//! Finds leftover objects and unfinished uploads in the projects' accounts.
//!
//! An unfinished upload's ID is `<project>/<upload ID>`. It includes the project because the owner of a deleted image
//! can no longer be looked up. The ID `<project>/` stands for an image's container that lacks the image's object.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::TryStreamExt as _;
use glimpse_base::concurrency::spawn_blocking;

use super::{AccountUrls, TenantStore};
use crate::{
    Attempt, Listed, Result, Store as _, StoreError, errors::NotFoundExt as _,
    key::is_valid_object_key, swift::location::Object,
};

impl TenantStore {
    /// Turns an error in a project's account into an empty result, so that one account cannot block the scan of the
    /// others. Errors in the store's own account are returned.
    pub(super) fn skip_account_on_error<T: Default>(
        &self,
        project: &str,
        found: Result<T>,
    ) -> Result<T> {
        let is_tenant = |urls: &AccountUrls| urls.service_project != project;
        match found {
            Err(error) if self.account_urls.get().is_some_and(is_tenant) => {
                // Do not log these two errors, which are normal for projects that have never used the store.
                if !matches!(error, StoreError::Denied(_) | StoreError::BadLocation) {
                    tracing::warn!(project, %error, "cannot list a Swift account; skipping it");
                }
                Ok(T::default())
            }
            found => found,
        }
    }

    /// Returns the project and key of each container whose key is no longer in use.
    pub(super) async fn unused_containers(&self) -> Result<Vec<(String, String)>> {
        let own = &self.account_urls().await?.service_project;
        let trusting = self.projects_with_keystone_trusts().await;
        let mut found = self.unused_containers_in(own).await?;
        let Some(owners) = self.owners.get().map(Arc::clone) else {
            return Ok(found);
        };
        let owning = spawn_blocking(move || owners.all()).await;
        let mut projects: BTreeSet<_> = owning.map_err(StoreError::unavailable)??;
        projects.extend(trusting);
        projects.remove(own);
        for project in projects {
            let unused = self.unused_containers_in(&project).await;
            found.extend(self.skip_account_on_error(&project, unused)?);
        }
        Ok(found)
    }

    async fn unused_containers_in(&self, project: &str) -> Result<Vec<(String, String)>> {
        let prefix = format!("{}_", self.base_store.config.container);
        let store = self.store_for_account(project, false).await?;
        let mut containers = store.stream_listing_by_prefix(None, &prefix);
        let mut found = Vec::new();
        while found.len() < self.base_store.config.max_leftovers
            && let Some(container) = containers.try_next().await?
        {
            let key = container.name.strip_prefix(&prefix).unwrap_or_default();
            if is_valid_object_key(key)
                && (self.owners.get()).map_or(Ok(true), |all| all.is_vacant(key))?
            {
                found.push((project.to_owned(), key.to_owned()));
            }
        }
        Ok(found)
    }

    pub(super) async fn listing_entry(&self, project: &str, key: String) -> Result<Option<Listed>> {
        let url = self.store_for_project(project).await?.url(&key)?;
        let size = self.stat(&url).await.optional()?.map(|stat| stat.size);
        Ok(size.map(|size| Listed { key, url, size }))
    }

    pub(super) async fn unfinished_uploads(
        &self,
        project: &str,
        key: &str,
    ) -> Result<Vec<Attempt>> {
        let store = self.store_for_project(project).await?;
        if store.require_container(key).await.optional()?.is_none() {
            return Ok(Vec::new());
        }
        let attempts = store.list_unfinished_uploads(Some(key)).await?;
        let mut ids = Vec::from_iter(attempts.into_iter().map(|attempt| attempt.id));
        let object = Object::from_key(&store.config, key);
        if ids.is_empty()
            && store
                .head_newest_replica(&object)
                .await
                .optional()?
                .is_none()
        {
            ids.push(String::new());
        }
        let attempt = |id| Attempt::new(key, &format!("{project}/{id}"));
        Ok(ids.into_iter().map(attempt).collect())
    }
}

//! Applies the policy to the operations of a PATCH.
//!
//! The policy sees the image as it was before the patch, so each permission is checked only once. A check can call a
//! policy server, and a patch can have tens of thousands of operations.

use glimpse_auth::Context;
use glimpse_model::image::{Image, Visibility};
use serde_json::Value;

use crate::{
    ApiError, ApiResult,
    authorize::{authorize_visibility_change, enforce_image_policy},
    images::{location_patch::LocationChange, patch::Change},
    state::ApiState,
};

/// Authorizes the operations of one PATCH against one version of an image.
pub(super) struct PatchAuthorizer<'a> {
    app: &'a ApiState,
    context: &'a Context,
    image: &'a Image,
    passed_rules: Vec<&'static str>,
    allowed_visibilities: Vec<Visibility>,
}

impl<'a> PatchAuthorizer<'a> {
    pub(super) fn new(app: &'a ApiState, context: &'a Context, image: &'a Image) -> Self {
        Self {
            app,
            context,
            image,
            passed_rules: Vec::new(),
            allowed_visibilities: Vec::new(),
        }
    }

    /// Fails unless the caller may make `change`.
    pub(super) fn authorize(&mut self, change: &Change) -> ApiResult<()> {
        match change.name() {
            "locations" if matches!(change, Change::Locations(LocationChange::Remove(_))) => {
                return self.enforce_once("delete_image_location");
            }
            "locations" => return self.enforce_once("set_image_location"),
            "owner" if !self.context.is_admin && !matches!(change, Change::Remove { .. }) => {
                return Err(ApiError::forbidden("Owner can't be updated by non admin."));
            }
            "visibility" => {
                let wanted = change.value().and_then(Value::as_str);
                if let Some(wanted) = wanted.and_then(Visibility::parse)
                    && !self.allowed_visibilities.contains(&wanted)
                {
                    authorize_visibility_change(
                        &self.app.policy,
                        self.context,
                        self.image,
                        wanted,
                    )?;
                    self.allowed_visibilities.push(wanted);
                }
            }
            _ => {}
        }
        self.enforce_once("modify_image")
    }

    fn enforce_once(&mut self, rule: &'static str) -> ApiResult<()> {
        if !self.passed_rules.contains(&rule) {
            enforce_image_policy(self.app, rule, self.context, self.image)?;
            self.passed_rules.push(rule);
        }
        Ok(())
    }
}

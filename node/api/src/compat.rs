//! Deprecated constructors from release 8c8fe7e that take the node's whole `App`. They get their state through `AsRef`.

use std::sync::Arc;

use crate::{ImageApi, state::ApiState};

impl ImageApi {
    /// Creates the API service from the `ApiState` inside `app`, by calling [`Self::from_state`].
    #[deprecated = "use `from_state`"]
    pub fn new(app: Arc<impl AsRef<Arc<ApiState>>>) -> Self {
        Self::from_state(Arc::clone((*app).as_ref()))
    }
}

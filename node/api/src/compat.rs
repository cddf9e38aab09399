//! Constructors of release 8c8fe7e, which took the whole node. The node gives access to the part that each one needs.

use std::sync::Arc;

use crate::{ImageApi, state::ApiState};

impl ImageApi {
    /// Calls [`Self::from_state`].
    #[deprecated = "use `from_state`"]
    pub fn new(app: Arc<impl AsRef<Arc<ApiState>>>) -> Self {
        Self::from_state(Arc::clone((*app).as_ref()))
    }
}

//! Reports the values outside their declared bounds, and validates the bounds that depend on other keys.

use glimpse_base::{
    section::{Bound, Section as _},
    values::format_size,
};

use crate::{Config, Problems};

/// The maximum of `workers.store_auditor.max_findings`.
const MAX_FINDINGS: usize = 1024;

/// The space that one finding of the store auditor is assumed to take in a registry command.
const FINDING_BYTES: usize = 256;

fn bound_violation_message(bound: Bound) -> String {
    match bound {
        Bound::Min(min) => format!("must be at least {min}"),
        Bound::MinSize(min) => format!("must be at least {}", format_size(min)),
        Bound::Max(max) => format!("must be at most {max}"),
        Bound::Other(message) => message.to_owned(),
    }
}

impl Config {
    pub(super) fn check_bounds(&self, found: &mut Problems) {
        self.visit_keys("", &mut |key, _| {
            if let Some(bound) = key.violated_bound {
                found.add(key.path(), bound_violation_message(bound));
            }
        });

        let limits = &self.limits;
        let registry = &self.registry;
        let min_append = limits.resumable_min_append.max(1 << 20);
        if limits
            .resumable_max_append
            .is_some_and(|max| max < min_append)
        {
            let message = bound_violation_message(Bound::MinSize(min_append));
            found.add("limits.resumable_max_append", message);
        }

        // The store auditor saves all its findings in one registry command, so they must fit in `max_command_size`.
        let max_findings = (registry.max_command_size / FINDING_BYTES).clamp(256, MAX_FINDINGS);
        if !(1..=max_findings).contains(&self.workers.store_auditor.max_findings) {
            let message = format!("must be between 1 and {max_findings}");
            found.add("workers.store_auditor.max_findings", message);
        }

        if limits.limit_param_default > limits.api_limit_max {
            let message = "must not exceed limits.api_limit_max";
            found.add("limits.limit_param_default", message);
        }

        // `limits.json_memory` must hold the largest possible response. JSON escaping can turn one byte into six.
        let largest = limits
            .page_size
            .saturating_add(limits.image_properties_size.saturating_mul(8))
            .max(limits.json_body);
        if limits.json_memory < largest {
            let message = format!(
                "must be at least {}: limits.page_size plus 8 times limits.image_properties_size, or \
                 limits.json_body if that is larger",
                format_size(largest as u64)
            );
            found.add("limits.json_memory", message);
        }

        if registry.election_ticks <= registry.heartbeat_ticks {
            let message = "must exceed registry.heartbeat_ticks";
            found.add("registry.election_ticks", message);
        }
        if registry.segment_size < registry.max_command_size as u64 {
            let message = "must not be less than registry.max_command_size";
            found.add("registry.segment_size", message);
        }
    }
}

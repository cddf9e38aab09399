//! Detects likely mistakes in the image queries of `workers.prefetcher.pinned_sets`. A query treats an unknown
//! parameter as an image property and accepts values that cannot match, so a typo would otherwise silently pin nothing.

use glimpse_model::{
    query::{Filter, ListQuery, TextColumn},
    status::Status,
};
use glimpse_protocol::list_query;

use crate::{Config, Problems, nearest_name};

const KEY: &str = "workers.prefetcher.pinned_sets";

/// Names to suggest for a typo: the built-in list parameters and the most common properties.
const NAMES: &str = "checksum container_format created_at disk_format id limit member_status min_disk min_ram name \
    os_hash_algo os_hash_value os_hidden owner protected size size_max size_min sort sort_dir sort_key status tag \
    updated_at virtual_size visibility architecture os_distro os_type os_version";

impl Config {
    pub(crate) fn check_pinned_sets(&self, found: &mut Problems) {
        for set in &self.workers.prefetcher.pinned_sets {
            let cause = match list_query::image_set_query(set, &self.limits) {
                Ok(query) if query_matches_no_active_image(&query) => {
                    "the query cannot match an active image; check its status, IDs and numbers"
                        .to_owned()
                }
                Ok(_) => continue,
                Err(error) => error.to_string(),
            };
            found.add(KEY, format!("{set:?}: {cause}"));
        }
    }

    pub(crate) fn warn_pinned_sets(&self, found: &mut Problems) {
        for set in &self.workers.prefetcher.pinned_sets {
            let query = list_query::image_set_query(set, &self.limits);
            let filters = query.iter().flat_map(|query| &query.filters);
            for warning in filters.filter_map(|filter| self.pinned_set_filter_warning(filter)) {
                found.add(KEY, format!("{set:?}: {warning}"));
            }
        }
    }

    /// Returns a warning for a filter that is valid but probably unintended.
    fn pinned_set_filter_warning(&self, filter: &Filter) -> Option<String> {
        let unknown = |formats: &[String], known: &[String]| {
            let is_known =
                |format: &str| known.iter().any(|name| name.eq_ignore_ascii_case(format));
            let format = formats.iter().find(|format| !is_known(format))?;
            Some(format!(
                "{format:?} is not one of the formats in [image_format]"
            ))
        };
        if let Filter::Property(name, value) = filter {
            let suggestion =
                nearest_name(NAMES.split(' '), name).filter(|suggestion| suggestion != name);
            return match suggestion {
                Some(suggestion) => Some(format!(
                    "{name:?} is treated as a property; did you mean {suggestion:?}?"
                )),
                None if value.is_empty() || name.contains([' ', '?', '/']) => Some(format!(
                    "{name:?} is treated as a property with the value {value:?}"
                )),
                None => None,
            };
        }
        if let Filter::Text(TextColumn::DiskFormat, formats) = filter {
            return unknown(formats, &self.image_format.disk_formats);
        }
        if let Filter::Text(TextColumn::ContainerFormat, formats) = filter {
            return unknown(formats, &self.image_format.container_formats);
        }
        None
    }
}

fn query_matches_no_active_image(query: &ListQuery) -> bool {
    let is_void = |filter: &Filter| {
        matches!(filter, Filter::Nothing)
            || matches!(filter, Filter::Id(ids) if ids.is_empty())
            || matches!(filter, Filter::Number(_, min, max) if min > max)
            || matches!(filter, Filter::Status(any) if !any.contains(&Status::Active))
    };
    query.limit == 0 || query.filters.iter().any(is_void)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Problem;

    #[test]
    fn mistaken_pinned_set_queries_are_reported() {
        for (set, is_refused, warning) in [
            (
                "visibility=public&tag=golden&os_distro=debian&limit=2",
                false,
                None,
            ),
            (
                "status=active&disk_format=in:raw,qcow2&hw_disk_bus=scsi",
                false,
                None,
            ),
            ("visibility=pubic", true, None),
            ("status=activ", true, None),
            ("id=1f0c", true, None),
            ("size=1GiB", true, None),
            ("limit=0", true, None),
            ("visibilty=public", false, Some("mean \"visibility\"")),
            ("owner=a&tags=golden", false, Some("mean \"tag\"")),
            ("os_ditsro=debian", false, Some("mean \"os_distro\"")),
            ("owner=a&golden", false, Some("with the value \"\"")),
            (
                "/v2/images?tag=golden",
                false,
                Some("treated as a property"),
            ),
            ("disk_format=qcow", false, Some("not one of the formats")),
        ] {
            let mut config = Config::default();
            config.workers.prefetcher.pinned_sets = vec![set.to_owned()];
            let told = |all: Vec<Problem>| {
                all.iter()
                    .map(Problem::to_string)
                    .find(|message| message.contains(KEY))
            };
            assert_eq!(told(config.problems()).is_some(), is_refused, "{set}");
            let warned = told(config.warnings());
            assert_eq!(warned.is_some(), warning.is_some(), "{set}: {warned:?}");
            assert!(
                warned
                    .unwrap_or_default()
                    .contains(warning.unwrap_or_default()),
                "{set}"
            );
        }
    }
}

//! What `glimpse doctor clones` tells the operator of one nova-compute or cinder-volume, in the order in which they must
//! act: whether `/raw` is safe, what stands in the way, which lines to set, and which files to remove.

use glimpse_base::text::terminal::escape_inline;
use serde::Serialize;

use super::service::{Configuration, Service};

const RAW: &str = "/raw";

#[derive(Serialize)]
pub(super) struct Advice {
    #[serde(skip)]
    kind: Service,
    #[serde(skip)]
    is_from_kolla: bool,
    service: &'static str,
    configuration: Vec<String>,
    pub(super) safe: bool,
    /// The Ceph clusters that may have no store of the nodes. `safe` assumes that they have one.
    pub(super) unconfirmed_clusters: Vec<String>,
    uses_raw: bool,
    /// The reasons why `/raw` is not safe, or else why the service does not clone.
    pub(super) obstacles: Vec<String>,
    /// What holds even after the obstacles are gone.
    pub(super) notes: Vec<String>,
    /// The lines to add to the service's configuration.
    pub(super) lines: Vec<String>,
    pub(super) files_to_remove: Vec<String>,
}

impl Advice {
    /// Starts with the advice about the Image API's URL. `hazards` are the reasons why `/raw` is not safe, and the option
    /// `name` in `group` decides which URLs the service calls.
    pub(super) fn new(
        configuration: &Configuration,
        hazards: Vec<String>,
        group: &str,
        name: &str,
    ) -> Self {
        let urls = configuration.options.list(group, name);
        let raw_urls = urls.iter().filter(|url| split_url(url).1).count();
        let files = configuration.files.iter();
        let mut advice = Self {
            kind: configuration.service,
            is_from_kolla: configuration.is_from_kolla(),
            service: configuration.service.program(),
            configuration: files.map(|file| file.display().to_string()).collect(),
            safe: hazards.is_empty(),
            unconfirmed_clusters: Vec::new(),
            uses_raw: raw_urls > 0,
            obstacles: hazards,
            notes: Vec::new(),
            lines: Vec::new(),
            files_to_remove: Vec::new(),
        };

        let suffix = if advice.safe { RAW } else { "" };
        let wanted = Vec::from_iter(
            urls.iter()
                .map(|url| format!("{}{suffix}", split_url(url).0)),
        );
        let mut lines = vec![
            format!("[{group}]"),
            format!("{name} = {}", wanted.join(",")),
        ];
        if !advice.safe {
            if advice.uses_raw {
                advice.lines = lines;
            }
        } else if urls.is_empty() {
            advice.obstacles.push(format!(
                "The service takes the Image API's URL from Keystone's catalog, without {RAW}."
            ));
            lines[1] = format!("{name} = IMAGE_API_URL{RAW}");
            advice.lines = lines;
        } else if raw_urls < urls.len() {
            advice
                .obstacles
                .push(format!("A URL in {name} does not end in {RAW}."));
            advice.lines = lines;
        }
        advice
    }

    /// Returns true if the service uses `/raw` although that is not safe.
    pub(super) fn is_harmful(&self) -> bool {
        self.uses_raw && !self.safe
    }

    pub(super) fn text(&self) -> String {
        let (service, project) = (self.service, self.kind.project());
        let verdict = match (self.safe, self.uses_raw) {
            (true, _) if !self.unconfirmed_clusters.is_empty() => {
                "/raw is safe here only if the nodes have an RBD store in each Ceph cluster below."
            }
            (true, _) if self.obstacles.is_empty() => {
                "/raw is safe here, and nothing stands in the way of clones."
            }
            (true, _) => "/raw is safe here.",
            (false, false) => "/raw is NOT safe here. Leave it off.",
            (false, true) => "/raw is NOT safe here, but it is on. Turn it off.",
        };
        let mut text = format!("{service}: {verdict}\n");
        text += &format_lines("  read ", &self.configuration);
        text += &format_lines("  note: ", &self.notes);

        if !self.unconfirmed_clusters.is_empty() {
            text += "\nThis host's files do not show a store in these clusters. Look for each fsid in \
                     `glance stores-info --detail`:\n";
            text += &format_lines("  - ", &self.unconfirmed_clusters);
            if self.obstacles.is_empty() {
                text += "\nOtherwise, nothing stands in the way of clones.\n";
            }
        }

        if !self.obstacles.is_empty() {
            text += "\nIn the way:\n";
            text += &format_lines("  - ", &self.obstacles);
        }

        if !self.lines.is_empty() {
            text += &if self.is_from_kolla {
                format!(
                    "\nKolla-Ansible rewrites this host's file. Set these lines in its overrides for {service}, and \
                     reconfigure:\n\n"
                )
            } else {
                format!(
                    "\nSet these lines for {service}, but not for {project}-api, and restart it:\n\n"
                )
            };
            // To oslo.config, an indented line would continue the previous value.
            text += &format_lines("", &self.lines);
        }

        if !self.files_to_remove.is_empty() {
            text += "\nThese files prevent clones, and no disk uses them. Once /raw is set, stop nova-compute, remove them, \
                     and start it again:\n\n";
            text += &format_lines("", &self.files_to_remove);
        }
        text
    }
}

fn format_lines(prefix: &str, lines: &[String]) -> String {
    lines
        .iter()
        .map(|line| format!("{prefix}{}\n", escape_inline(line)))
        .collect()
}

/// Returns the URL of the ordinary endpoint, and whether `url` is that of `/raw`. Both clients accept a version at its end.
fn split_url(url: &str) -> (&str, bool) {
    let url = url.trim_end_matches('/');
    let url = url.strip_suffix("/v2").unwrap_or(url);
    match url.strip_suffix(RAW) {
        Some(ordinary) if !ordinary.ends_with(":/") => (ordinary, true),
        Some(_) | None => (url, false),
    }
}

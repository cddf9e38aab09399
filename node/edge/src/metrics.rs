//! The metrics that only an edge counts.

use glimpse_base::metrics::{Counter, Gauge, set_gauge};

use crate::{Edge, inventory, offline_report, status};

glimpse_base::metrics! {
    /// The metrics of an edge's upstream, site, authorizations and NBD exports.
    pub struct EdgeMetrics {
        edge_offline: Gauge = "edge_offline",
            "1 while no upstream address is reachable";
        edge_downloads_impaired: Gauge = "edge_downloads_impaired",
            "0 if downloads through this edge work, 1 if they may fail, 2 if they fail";
        edge_cached_images: Gauge = "edge_cached_images",
            "Images with data in the cache, except those that the edge knows to be deleted";
        edge_offline_images: Gauge = "edge_offline_images",
            "Fully cached images that at least one caller can download if the edge is offline";
        edge_link: Counter = "edge_link_bytes_total",
            "Response bytes received from the upstream";
        edge_served: Counter = "edge_served_bytes_total",
            "Bytes of image data that this edge served itself, excluding proxied requests";
        edge_hit: Counter = "edge_hit_bytes_total",
            "Bytes of served image data that were already cached when requested";
        edge_from_site: Counter = "edge_from_site_bytes_total",
            "Bytes of chunks received from other edges of the site or of the sharing group";
        edge_site_certificate_expiry: Gauge = "edge_site_certificate_expiry_seconds",
            "Expiry of this edge's site certificate, in seconds since the Unix epoch, or 0 if it has none";
        edge_site_revoked: Gauge = "edge_site_revoked_certificates",
            "Revoked site certificates that this edge knows and rejects";
        edge_to_site: Counter = "edge_to_site_bytes_total",
            "Bytes of chunks sent to other edges of the site or of the sharing group";
        edge_peers: Gauge = "edge_site_peers",
            "Other edges of the site that are reachable";
        edge_rights: Gauge = "edge_rights",
            "Cached authorizations, each for one caller and one image";
        edge_right_bound: Gauge = "edge_right_bound_seconds",
            "Current maximum delay before a revocation takes effect: edge.authorization_ttl, or edge.offline_grace \
             while offline";
        edge_right_questions: Counter = "edge_right_questions_total",
            "Authorization checks sent to the upstream for image downloads";
        edge_invalidations: Counter = "edge_invalidations_total",
            "Image change events received from a Glimpse upstream";
        edge_mismatches: Counter = "edge_mismatches_total",
            "Images evicted because their data did not match their hash";

        nbd_connections: Gauge = "nbd_connections",
            "Open connections to the `[[edge.nbd]]` listeners";
        nbd_refused_connections: Counter = "nbd_refused_connections_total",
            "NBD connections closed immediately because of `edge.nbd_limits.connections`";
        nbd_requests: Counter = "nbd_requests_total",
            "Requests from NBD clients";
        nbd_errors: Counter = "nbd_errors_total",
            "NBD requests that got an error response";
    }
}

impl EdgeMetrics {
    /// Reads the state of the site, the upstream, the authorizations and the cache, for a scrape. It blocks.
    pub(crate) fn observe(&self, edge: &Edge) {
        let peers = edge.peers.site_members();
        set_gauge(&self.edge_peers, peers.filter(|peer| peer.is_up()).count());
        let is_offline = edge.upstream.is_offline();
        self.edge_offline.set(is_offline.into());
        set_gauge(&self.edge_rights, edge.authorizations.count());
        let bound = if is_offline {
            edge.max_authorization_age()
        } else {
            edge.config.edge.authorization_ttl
        };
        set_gauge(&self.edge_right_bound, bound.as_millis().div_ceil(1000));

        let known = edge.inventory.list(edge);
        set_gauge(
            &self.edge_cached_images,
            inventory::count_cached_images(&known),
        );
        let offline = offline_report::collect(edge, &known);
        set_gauge(&self.edge_offline_images, offline.complete_images);
        let downloads = status::assess_downloads(edge, is_offline.then_some(&offline));
        self.edge_downloads_impaired.set(downloads.level());
    }
}

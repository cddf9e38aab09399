//! The steps of one run: faults, restarts, the operators' commands and the workers' passes.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use glimpse_data::copies::sole_data::find_images_only_on_node;
use glimpse_registry::testing::cluster_node;
use tokio::time::{Instant, sleep};

use super::{
    backups::Backups,
    images::Images,
    node::{DAY, Node, Site},
};

const STEP: Duration = Duration::from_hours(6);
const STEPS: u64 = 32;

/// The bounds from which the error of the wrong clock is drawn, in seconds.
const MAX_ERRORS: [u64; 5] = [0, 30, 7_200, 7 * 86_400, 365 * 86_400];

pub(super) struct Run {
    site: Arc<Site>,
    members: Vec<Node>,
    images: Images,
    backups: Backups,
    has_faults: bool,
}

impl Run {
    pub(super) async fn start(seed: u64, has_faults: bool) -> Self {
        let count = [1, 3, 4][(seed % 3) as usize];
        let site = Arc::new(Site::new(seed, count));
        let members = Vec::from_iter((1..=count).map(|id| Node::start(&site, id)));
        let backups = Backups::new(&members[0].storage.registry.read_local());
        if count > 1 {
            for node in &members {
                node.storage
                    .registry
                    .put_node(cluster_node(node.id), false)
                    .await
                    .unwrap();
            }
        }
        Self {
            site,
            members,
            images: Images::default(),
            backups,
            has_faults,
        }
    }

    /// Runs all steps, and returns the number of commands.
    pub(super) async fn finish(mut self) -> u64 {
        let began = Instant::now();
        self.compare_clocks();
        let removal_step = self.site.below(STEPS);
        for step in 0..STEPS {
            self.advance().await;
            if step == removal_step && self.members.len() > 1 {
                self.remove_two_nodes().await;
            }
            self.work().await;
        }
        let days = began.elapsed().as_secs() / DAY.as_secs();
        assert!(
            self.members.len() == 1 || self.backups.written.len() as u64 <= days + 2,
            "additional backups have displaced older ones"
        );

        self.recover().await;
        self.members[0].storage.registry.applied_index()
    }

    /// Lets time pass, during which faults begin and end, and a node may restart.
    async fn advance(&mut self) {
        let site = &self.site;
        let first = site.below(self.members.len() as u64) as usize;
        self.members.rotate_left(first);
        let saved = self.members[0].clock.save().unwrap();
        sleep(STEP).await;

        if self.has_faults {
            if site.one_in(4) {
                let max = *site.pick(&MAX_ERRORS);
                *site.clocks[&1].error.lock() = site.below(2 * max + 1) as i64 - max as i64;
            }
            for disk in site.disks.values().chain([&self.backups.disk]) {
                if site.one_in(3) {
                    disk.set_failing(site.one_in(3));
                }
            }
        }

        if site.one_in(6) {
            // A single node's reboot counts as a fault, because nothing can confirm its downtime.
            let is_reboot = site.one_in(2) && (self.has_faults || self.members.len() > 1);
            let node = Node::start(site, self.members[0].id);
            node.clock.resume(saved, (!is_reboot).then_some(STEP));
            self.members[0] = node;
        }
        self.compare_clocks();
    }

    fn compare_clocks(&self) {
        for node in &self.members {
            let peers = self.members.iter().filter(|peer| peer.id != node.id);
            let mut readings = Vec::from_iter(peers.map(|peer| peer.clock.read()));
            if self.has_faults && readings.len() > 1 && self.site.one_in(4) {
                readings.pop();
            }
            node.clock.compare(&readings, self.members.len());
        }
    }

    /// Runs the clients and one pass of the workers, and checks the result.
    async fn work(&mut self) {
        let site = &self.site;
        if site.one_in(4) {
            let copies = self.members.len().min(2);
            self.images.upload(site, &self.members[..copies]).await;
        }
        if site.one_in(10) {
            self.images.quarantine(site, &self.members[0]);
        }

        let pass = Instant::now();
        let registry = site.pick(&self.members).storage.registry.clone();
        join(
            self.images.delete_and_restore(site, &registry),
            reap(&mut self.members),
        )
        .await;
        self.backups.rotate(&mut self.members[0]).await;

        self.images.assert_nothing_went_early(site, &self.members);
        if !self.has_faults {
            self.images.assert_records_are_purged(&self.members, pass);
            self.images
                .assert_objects_are_deleted(site, &self.members, pass);
            self.backups.assert_expired_are_deleted();
        }
    }

    /// Two operators remove a node each, at the same time.
    async fn remove_two_nodes(&mut self) {
        join(self.remove(&self.members[0]), self.remove(&self.members[1])).await;
        let cluster = self.members[0]
            .storage
            .registry
            .read_local()
            .cluster()
            .unwrap();
        self.members
            .retain(|node| cluster.live().any(|live| live.raft_id == node.id));
    }

    async fn remove(&self, node: &Node) {
        self.site.delay().await;
        let storage = &self.site.pick(&self.members[2..]).storage;
        let registry = &storage.registry;
        let checked = registry.read_local().cluster().unwrap();
        let sole = find_images_only_on_node(registry, &storage.stores, &node.id.to_string()).await;
        if sole.is_ok_and(|images| images.is_empty()) {
            registry
                .remove_node_if_unchanged(&checked, node.id)
                .await
                .unwrap();
        }
    }

    /// Ends the faults, and checks that everything which they have delayed is deleted.
    async fn recover(&mut self) {
        let site = Arc::clone(&self.site);
        *site.clocks[&1].error.lock() = 0;
        for disk in site.disks.values().chain([&self.backups.disk]) {
            disk.set_failing(false);
        }
        if let [node] = self.members.as_slice() {
            node.clock.accept_system_clock();
            node.storage.registry.rewind_time().await.unwrap();
        }

        for _ in 0..4 {
            self.compare_clocks();
            sleep(DAY).await;
            reap(&mut self.members).await;
            self.images.assert_nothing_went_early(&site, &self.members);
            self.backups.rotate(&mut self.members[0]).await;
        }
        self.backups.assert_expired_are_deleted();
        self.images
            .assert_records_are_purged(&self.members, Instant::now());

        if self.members.len() == 1 {
            // A reset does not redate holds and quarantined objects.
            sleep(366 * DAY).await;
            reap(&mut self.members).await;
        }
        self.images
            .assert_objects_are_deleted(&site, &self.members, Instant::now());
    }
}

/// Runs each node's reaper, and does so again if the holder of the lease is gone.
async fn reap(members: &mut [Node]) {
    for _ in 0..2 {
        let mut has_holder = false;
        for node in members.iter_mut() {
            has_holder |= node.reap().await;
        }
        if has_holder {
            return;
        }
        sleep(members[0].storage.config.singleton_lease).await;
    }
    panic!("no node takes the reaper's lease");
}

//! Carries out the events of a sequence.

use std::{fs, time::Instant};

use glimpse_tests::{Persona, Signal, eventually};
use tokio::time::sleep_until;

use super::{
    Sequence,
    images::{Image, Status},
    plan::{Event, Format, Login, SHORT_HOLD_TTL},
};

/// How often the host is stopped in one pause. Together that is longer than a hold lasts without a renewal.
const STOPS_PER_PAUSE: usize = 3;

/// The backup's file in the upstream's folder.
const BACKUP_FILE: &str = "backup";

impl Sequence {
    pub(super) async fn apply(&mut self, event: Event, index: usize) {
        if self.is_during_copy(event, index) {
            let name = event.name();
            self.happened.push(format!("{name} during a copy"));
        }

        match event {
            Event::Upload(plan) => {
                let image = Image::upload(&self.site, plan, &mut self.random).await;
                println!("seed {}: uploaded {}", self.seed, image.id);
                self.images.push(image);
            }
            Event::Offer => self.wait_for_offer(index).await,
            Event::ProxyFails(status) => self.site.gateway.lock().failure = Some(status),
            Event::SwitchUpstream => self.site.gateway.lock().is_glance ^= true,
            Event::ChangePassword => self.site.gateway.lock().password += 1,
            Event::KillEdge => {
                self.site.host.edge.kill();
                self.site.host.edge.restart().await;
            }
            Event::WipeEdge => {
                self.site.wipe_edge();
                self.site.host.edge.restart().await;
            }
            Event::Deactivate => self.act(index, "deactivate", Status::Deactivated).await,
            Event::ChangeVisibility(visibility) => {
                let image = &self.images[index];
                if image.status != Status::Deleted {
                    self.site.set_visibility(&image.id, visibility).await;
                }
            }
            Event::Delete => self.delete(index).await,
            Event::Repair => {
                self.repair_connection();
                for index in 0..self.images.len() {
                    self.act(index, "reactivate", Status::Active).await;
                }
            }
            Event::Pause { deletes } => self.pause(deletes.then_some(index)).await,
            Event::Backup => self.back_up().await,
            Event::Restore => self.restore().await,
            Event::Confirm => {
                let upstream = &self.site.host.upstream;
                upstream.command_ok(&["restore", "--confirm"]).await;
                self.awaits_confirmation = false;
            }
        }
    }

    /// Returns when the image's hold was last renewed, if a guest still depends on it.
    fn last_renewal(&self, image: &Image) -> Option<Instant> {
        let renewal = self.site.gateway.lock().held.get(&image.id).copied();
        if image.file.is_some() { renewal } else { None }
    }

    fn oldest_renewal(&self) -> Option<Instant> {
        let images = self.images.iter();
        images.filter_map(|image| self.last_renewal(image)).min()
    }

    /// Returns true if the event concerns a guest whose copy is not complete.
    fn is_during_copy(&self, event: Event, index: usize) -> bool {
        if matches!(
            event,
            Event::Deactivate | Event::ChangeVisibility(_) | Event::Delete
        ) {
            let image = &self.images[index];
            image.status != Status::Deleted && self.last_renewal(image).is_some()
        } else {
            self.oldest_renewal().is_some()
        }
    }

    /// Waits until Nova finds the image if it must be lazy, and otherwise until the edge could have offered it.
    async fn wait_for_offer(&self, index: usize) {
        let Image { id, plan, .. } = &self.images[index];
        let is_visible =
            self.login == Login::ImageHost || plan.is_own || plan.visibility != "private";
        let is_suitable = plan.format != Format::DamagedCluster && !plan.is_hold_refused;
        let is_glance = self.site.gateway.lock().is_glance;
        let host = &self.site.host;
        if is_visible && is_suitable && !is_glance {
            let what = format!("seed {}: {id} is offered", self.seed);
            eventually(&what, async || host.nova_finds(id).await.then_some(())).await;
            return;
        }

        host.wait_for_updates(4).await;
    }

    pub(super) fn repair_connection(&self) {
        self.site.gateway.lock().failure = None;
        self.site.write_password();
    }

    /// Applies an action of the Image API that results in `status`, unless the image is deleted.
    async fn act(&mut self, index: usize, action: &str, status: Status) {
        let image = &mut self.images[index];
        if image.status != Status::Deleted {
            let response = self.site.admin.post_action(&image.id, action).await;
            response.expect(204);
            image.status = status;
        }
    }

    pub(super) async fn delete(&mut self, index: usize) {
        let image = &mut self.images[index];
        if image.status != Status::Deleted {
            self.site.admin.remove(&image.id).await.expect(204);
            image.status = Status::Deleted;
        }
    }

    /// Stops the edge several times, each until it has been silent for half of a hold's lifetime. In between, it runs
    /// only until it has renewed its holds.
    async fn pause(&mut self, to_delete: Option<usize>) {
        for _ in 0..STOPS_PER_PAUSE {
            let Some(silent_since) = self.oldest_renewal() else {
                return;
            };
            self.site.host.edge.signal(Signal::STOP);
            if let Some(index) = to_delete {
                self.delete(index).await;
            }
            // The time that passes is itself the fault.
            sleep_until((silent_since + SHORT_HOLD_TTL / 2).into()).await;

            let resumed = Instant::now();
            self.site.host.edge.signal(Signal::CONT);
            let what = format!("seed {}: the edge renews its holds", self.seed);
            let sequence = &*self;
            eventually(&what, async || {
                let oldest = sequence.oldest_renewal();
                oldest.is_none_or(|time| time >= resumed).then_some(())
            })
            .await;
        }
    }

    async fn back_up(&mut self) {
        let upstream = &self.site.host.upstream;
        let file = upstream.folder().join(BACKUP_FILE);
        let arguments = ["backup", file.to_str().unwrap()];
        upstream.command_ok(&arguments).await;

        let gateway = self.site.gateway.lock();
        let describe = |image: &Image| (image.status, gateway.held.contains_key(&image.id));
        self.backup = self.images.iter().map(describe).collect();
    }

    /// Replaces the upstream's data directory with the backup. The store stays as it is.
    async fn restore(&mut self) {
        let upstream = &mut self.site.host.upstream;
        upstream.kill();
        fs::remove_dir_all(upstream.data_dir()).unwrap();
        let file = upstream.folder().join(BACKUP_FILE);
        let arguments = ["restore", file.to_str().unwrap()];
        upstream.command_ok(&arguments).await;
        let released = self.site.gateway.lock().released.clone();
        upstream.restart().await;
        self.site.admin = upstream.client_of(&Persona::admin());
        self.awaits_confirmation = true;

        for index in 0..self.images.len() {
            let saved = self.backup.get(index).copied();
            let (status, was_held) = saved.unwrap_or((Status::Deleted, false));
            if !was_held && self.last_renewal(&self.images[index]).is_some() {
                self.happened.push("restore that loses a hold".to_owned());
            }

            let image = &mut self.images[index];
            image.may_lack_data = image.status == Status::Deleted;
            image.has_restored_hold = released.contains(&image.id);
            image.status = status;
        }
    }
}

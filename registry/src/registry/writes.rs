//! The typed write methods of [`Registry`]. Each one builds a command, proposes it, and converts the outcome to the
//! type that the caller expects.

use std::{sync::Arc, time::Duration};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Attributes, Image, Member, MemberStatus, UploadId, Version},
    import::TaskId,
    metadef::{Definition, MetadefCommand, Namespace},
    status::Status,
};

use super::Registry;
use crate::{
    Error, Result,
    cluster::{ClusterCommand, Duty, Node},
    command::{Command, ImageData, UploadedData},
    encoding::fault,
    outcome::{Outcome, Rejection},
    task::{NewTask, Run, Step, Task, TaskCommand},
    upkeep::UpkeepCommand,
};

impl Registry {
    /// Creates an image in status `queued`.
    pub async fn create_image(&self, id: ImageId, attributes: Attributes) -> Result<Image> {
        self.propose_returning_image(Command::CreateImage { id, attributes })
            .await
    }

    /// Replaces the attributes of an image, if it is still at version `expected`.
    pub async fn update_image(
        &self,
        id: ImageId,
        expected: Version,
        attributes: Attributes,
    ) -> Result<Image> {
        self.propose_returning_image(Command::UpdateImage {
            id,
            expected,
            attributes,
        })
        .await
    }

    /// Replaces an image's attributes, status, size, hashes, locations and manifest, if it is at version `expected`.
    pub async fn set_data(
        &self,
        id: ImageId,
        expected: Version,
        attributes: Attributes,
        data: ImageData,
        quota: Option<u64>,
    ) -> Result<Image> {
        self.propose_returning_image(Command::SetData {
            id,
            expected,
            attributes,
            data,
            quota,
        })
        .await
    }

    /// Deletes an image.
    pub async fn delete_image(&self, id: ImageId, expected: Option<Version>) -> Result<()> {
        self.propose_expecting_done(Command::DeleteImage { id, expected })
            .await
    }

    /// Hides an active image from clients as if deleted, but keeps its data until `delete_image` is called with the
    /// image's new version. Any other image is deleted immediately.
    pub async fn delay_delete(&self, id: ImageId, expected: Option<Version>) -> Result<()> {
        self.propose_expecting_done(Command::DelayDelete { id, expected })
            .await
    }

    /// Restores an image that is in `pending_delete`.
    pub async fn restore_image(&self, id: ImageId) -> Result<()> {
        self.propose_expecting_done(Command::RestoreImage { id })
            .await
    }

    /// Deactivates or reactivates an image.
    pub async fn set_status(&self, id: ImageId, to: Status) -> Result<Image> {
        self.propose_returning_image(Command::SetStatus { id, to })
            .await
    }

    /// Adds a tag to an image.
    pub async fn add_tag(&self, id: ImageId, tag: String, quota: Option<u64>) -> Result<()> {
        self.propose_expecting_done(Command::AddTag { id, tag, quota })
            .await
    }

    /// Removes a tag from an image.
    pub async fn remove_tag(&self, id: ImageId, tag: String) -> Result<()> {
        self.propose_expecting_done(Command::RemoveTag { id, tag })
            .await
    }

    /// Shares an image with a project.
    pub async fn add_member(
        &self,
        id: ImageId,
        member: String,
        quota: Option<u64>,
    ) -> Result<Member> {
        self.propose_returning_member(Command::AddMember { id, member, quota })
            .await
    }

    /// Sets the status of an image member.
    pub async fn set_member_status(
        &self,
        id: ImageId,
        member: String,
        status: MemberStatus,
    ) -> Result<Member> {
        self.propose_returning_member(Command::SetMemberStatus { id, member, status })
            .await
    }

    /// Stops sharing an image with a project.
    pub async fn remove_member(&self, id: ImageId, member: String) -> Result<()> {
        self.propose_expecting_done(Command::RemoveMember { id, member })
            .await
    }

    /// Starts an upload on this node, which moves the image from `queued` to `saving` (or `uploading` for staging). The
    /// upload gets a lease of this handle's lease duration.
    pub async fn begin_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        store: String,
        reserve: u64,
        quota: Option<u64>,
    ) -> Result<Image> {
        self.propose_returning_image(Command::BeginUpload {
            id,
            upload,
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            store,
            reserve,
            quota,
            lease_until: self.new_lease_expiry(),
        })
        .await
    }

    /// Raises the total reservation to `reserve` bytes and renews the lease. Call this well before each lease expires,
    /// even if no more space is needed. A lease that expired because of a clock jump is also renewed, unless it has
    /// been revoked in the meantime.
    pub async fn extend_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        reserve: u64,
        quota: Option<u64>,
    ) -> Result<()> {
        self.propose_expecting_done(Command::ExtendUpload {
            id,
            upload,
            reserve,
            quota,
            lease_until: self.new_lease_expiry(),
        })
        .await
    }

    /// Completes an upload. The image becomes active, unless the data went to staging.
    pub async fn finish_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        data: UploadedData,
        quota: Option<u64>,
    ) -> Result<Image> {
        self.propose_returning_image(Command::FinishUpload {
            id,
            upload,
            data,
            quota,
        })
        .await
    }

    /// Records that this node's staging area has the data that Glance staged. Only a registry in a database accepts it.
    ///
    /// No upload is begun for this, because aborting it after a crash would discard the data.
    pub async fn adopt_staged_data(&self, id: ImageId, data: UploadedData) -> Result<Image> {
        let upload = UploadId(u128::from(self.proposer.raft_id));
        self.finish_upload(id, upload, data, None).await
    }

    /// Revokes an upload's lease, so that the upload can never finish and its bytes can be deleted. `lease_seen` is the
    /// expiry that the caller observed. Rejected if the lease has been renewed since.
    pub async fn condemn_upload(
        &self,
        id: ImageId,
        upload: UploadId,
        lease_seen: Timestamp,
    ) -> Result<()> {
        self.propose_expecting_done(Command::CondemnUpload {
            id,
            upload,
            lease_seen,
        })
        .await
    }

    /// Aborts an upload and returns the image to `queued`. Also ends the upload of a deleted image.
    pub async fn abort_upload(&self, id: ImageId, upload: UploadId) -> Result<()> {
        self.propose_expecting_done(Command::AbortUpload { id, upload })
            .await
    }

    /// Removes pending deletes from the queue after the reaper has deleted their data.
    pub async fn data_reaped(&self, sequences: Vec<u64>) -> Result<()> {
        self.propose_expecting_done(Command::DataReaped { sequences })
            .await
    }

    /// Proposes a command that creates or updates a metadata definition namespace, and returns the namespace.
    pub async fn change_namespace(&self, command: MetadefCommand) -> Result<Namespace> {
        let outcome = self.propose(Command::Metadef(command)).await?;
        let Outcome::Namespace(namespace) = outcome else {
            return Err(missing_record_error(&outcome, Rejection::NamespaceNotFound));
        };
        Ok(*namespace)
    }

    /// Proposes a command that creates or updates one metadata definition, and returns the definition.
    pub async fn change_definition(&self, command: MetadefCommand) -> Result<Definition> {
        let outcome = self.propose(Command::Metadef(command)).await?;
        let Outcome::Definition(_, _, definition) = outcome else {
            return Err(missing_record_error(
                &outcome,
                Rejection::DefinitionNotFound,
            ));
        };
        Ok(*definition)
    }

    /// Proposes a metadata definition command that returns no record.
    pub async fn change_metadefs(&self, command: MetadefCommand) -> Result<()> {
        self.propose_expecting_done(Command::Metadef(command)).await
    }

    /// Creates a task and locks its image. See [`TaskCommand::Begin`].
    pub async fn begin_task(
        &self,
        id: TaskId,
        image: ImageId,
        task: NewTask,
        quota: Option<u64>,
        steal_after: Duration,
        most: u64,
    ) -> Result<Task> {
        let begin = TaskCommand::Begin {
            image,
            task: Box::new(task),
            quota,
            steal_after: u64::try_from(steal_after.as_micros()).unwrap_or(u64::MAX),
            most,
        };
        self.propose_task(id, begin).await
    }

    /// Claims a task for this process.
    pub async fn claim_task(&self, id: TaskId) -> Result<Task> {
        let claim = TaskCommand::Claim {
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            lease_until: self.new_lease_expiry(),
        };
        self.propose_task(id, claim).await
    }

    /// Records a step of a task that this process has claimed, and renews its lease.
    pub async fn step_task(&self, id: TaskId, step: Step) -> Result<Task> {
        let step = TaskCommand::Step {
            incarnation: self.proposer.incarnation,
            lease_until: self.new_lease_expiry(),
            step,
        };
        self.propose_task(id, step).await
    }

    /// Ends a task that this process has claimed. Success commits its results. Before reporting a failure, the caller
    /// must have rolled back the task's work.
    pub async fn end_task(&self, id: TaskId, success: bool, message: String) -> Result<Task> {
        let end = TaskCommand::End {
            incarnation: self.proposer.incarnation,
            success,
            message,
        };
        self.propose_task(id, end).await
    }

    /// Fails an open task of another service, such as Glance, and unlocks its image. Rejected for any other task.
    pub async fn fail_foreign_task(&self, id: TaskId, message: &str) -> Result<Task> {
        let end = TaskCommand::End {
            incarnation: Run::foreign().incarnation,
            success: false,
            message: message.to_owned(),
        };
        self.propose_task(id, end).await
    }

    /// Requests the cancellation of a task.
    pub async fn cancel_task(&self, id: TaskId) -> Result<Task> {
        self.propose_task(id, TaskCommand::Cancel).await
    }

    /// Removes a task's record if it has expired.
    pub async fn expire_task(&self, id: TaskId) -> Result<()> {
        let command = TaskCommand::Expire;
        self.propose_expecting_done(Command::Task { id, command })
            .await
    }

    /// Registers a cluster node or updates its details. If `replaces` is true, the node replaces any other node with
    /// the same name.
    pub async fn put_node(&self, node: Node, replaces: bool) -> Result<()> {
        self.propose_cluster(ClusterCommand::PutNode { node, replaces })
            .await
    }

    /// Permanently removes a node from the cluster.
    pub async fn remove_node(&self, raft_id: u64) -> Result<()> {
        self.propose_cluster(ClusterCommand::RemoveNode { raft_id })
            .await
    }

    /// Acquires or renews the lease on a singleton task for this process. The caller must measure the lease period from
    /// an instant before this call, because the lease may start at any point during it.
    ///
    /// Fails with [`Rejection::DutyHeld`] if another process holds the lease. For `stood_still`, see
    /// [`ClusterCommand::TakeDuty`].
    pub async fn take_duty(
        &self,
        name: &str,
        lease: Duration,
        stood_still: Option<Timestamp>,
    ) -> Result<()> {
        let now = self.proposer.now().max(self.reader.time());
        let replaced = stood_still.map(|expiry| expiry.minus(lease));
        let start = self.proposer.lease_starts.lock().next(now, replaced);
        let duty = Duty {
            name: name.to_owned(),
            node: self.proposer.raft_id,
            incarnation: self.proposer.incarnation,
            lease_until: start.plus(lease),
        };
        self.propose_cluster(ClusterCommand::TakeDuty { duty, stood_still })
            .await
    }

    /// Releases the lease on a singleton task, so that other nodes need not wait for it to expire.
    pub async fn leave_duty(&self, name: &str) -> Result<()> {
        self.propose_cluster(ClusterCommand::LeaveDuty {
            name: name.to_owned(),
            incarnation: self.proposer.incarnation,
        })
        .await
    }

    /// Stores an internal key-value record, or removes it if `note` is `None`.
    pub async fn put_note(&self, key: &str, note: Option<String>) -> Result<()> {
        let key = key.to_owned();
        self.propose_cluster(ClusterCommand::PutNote { key, note })
            .await
    }

    /// Proposes a maintenance command.
    pub async fn upkeep(&self, command: UpkeepCommand) -> Result<()> {
        self.propose(Command::Upkeep(command)).await.map(drop)
    }

    /// Fails with `NodeTooOld` unless all nodes support this feature level. Call it before proposing a command that
    /// needs more than [`crate::cluster::MIN_FEATURES`].
    pub async fn require_feature_level(&self, level: u32) -> Result<()> {
        let cluster = self.read().await?.cluster()?;
        let is_standalone = cluster.live().next().is_none() && self.status().members.len() <= 1;
        if cluster.features >= level || is_standalone {
            Ok(())
        } else {
            Err(Rejection::NodeTooOld.into())
        }
    }

    async fn propose_cluster(&self, command: ClusterCommand) -> Result<()> {
        self.propose_expecting_done(Command::Cluster(command)).await
    }

    async fn propose_returning_image(&self, command: Command) -> Result<Image> {
        let outcome = self.propose(command).await?;
        let Outcome::Image(image) = outcome else {
            return Err(missing_record_error(&outcome, Rejection::ImageNotFound));
        };
        // There is normally no other reference, so this does not clone.
        Ok(Arc::unwrap_or_clone(image))
    }

    async fn propose_returning_member(&self, command: Command) -> Result<Member> {
        let outcome = self.propose(command).await?;
        let Outcome::Member(member) = outcome else {
            return Err(missing_record_error(&outcome, Rejection::MemberNotFound));
        };
        Ok(member)
    }

    async fn propose_expecting_done(&self, command: Command) -> Result<()> {
        let outcome = self.propose(command).await?;
        let Outcome::Done = outcome else {
            return Err(unexpected_outcome_error(&outcome));
        };
        Ok(())
    }

    async fn propose_task(&self, id: TaskId, command: TaskCommand) -> Result<Task> {
        let outcome = self.propose(Command::Task { id, command }).await?;
        let Outcome::Task(task) = outcome else {
            return Err(missing_record_error(&outcome, Rejection::TaskNotFound));
        };
        Ok(*task)
    }

    /// Returns the expiry of a lease that starts now. It counts from state machine time if that is ahead of the local
    /// clock.
    fn new_lease_expiry(&self) -> Timestamp {
        self.proposer.now().max(self.reader.time()).plus(self.lease)
    }
}

/// Returns the error for an outcome that lacks the expected record. [`Outcome::Done`] means that an earlier attempt
/// succeeded and the record was deleted before the retry.
fn missing_record_error(outcome: &Outcome, not_found: Rejection) -> Error {
    if matches!(outcome, Outcome::Done) {
        not_found.into()
    } else {
        unexpected_outcome_error(outcome)
    }
}

/// Returns the error for an outcome of a kind that the command should never produce.
fn unexpected_outcome_error(outcome: &Outcome) -> Error {
    let kind = match outcome {
        Outcome::Image(_) => "an image",
        Outcome::Member(_) => "a member",
        Outcome::Namespace(_) => "a namespace",
        Outcome::Definition(..) => "a definition",
        Outcome::Done => "nothing",
        Outcome::Rejected(_) => "a rejection",
        Outcome::Task(_) => "a task",
    };
    fault("returning the result of a command")(format!("unexpected outcome: {kind}")).into()
}

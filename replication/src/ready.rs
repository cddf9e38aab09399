//! Processes one `Ready` from raft-rs. The steps must run in this order:
//!
//! 1. Send the messages that do not depend on durable state. These are a leader's appends, so followers write in
//!    parallel with the leader.
//! 2. Install a snapshot, if there is one.
//! 3. Write entries and hard state durably, in one frame. A change of only the commit index waits for the next frame,
//!    because everything that the state machine has applied counts as committed after a restart.
//! 4. Send the messages that depend on that write (votes, acknowledgements).
//! 5. Advance the `Ready`, which yields the entries that it has committed.
//! 6. Apply all committed entries and respond to the waiting callers.

use bytes::Bytes;
use protobuf::Message as _;
use raft::{
    Ready, StateRole,
    eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType, Snapshot},
};

use crate::{
    Committed, Fault, StateMachine, Unavailable,
    core::Core,
    log::{Log, record::Record},
    planted::is_planted,
    transport,
};

impl<M: StateMachine> Core<M> {
    /// Processes Raft's next `Ready`: sends, persists and applies its contents.
    pub(crate) fn handle_ready(&mut self) -> Result<(), Fault> {
        let mut ready = self.raw.ready();
        self.send_raft_messages(ready.take_messages())?;

        self.persist_ready(&mut ready)?;

        if let Some(soft) = ready.ss() {
            let change = match soft.leader_id {
                0 => "there is no leader",
                _ => "the leader changed",
            };
            tracing::info!(
                raft.term = self.raw.raft.term,
                raft.leader = soft.leader_id,
                raft.leads = soft.raft_state == StateRole::Leader,
                "{change}"
            );
            // Raft forgets a ReadIndex request when the leader changes, so queue its reads again.
            self.reads.requeue_in_flight_reads();
        }
        for state in ready.take_read_states() {
            self.reads
                .finish_read_index_round(&state.request_ctx, state.index);
        }
        self.send_raft_messages(ready.take_persisted_messages())?;

        let mut committed = ready.take_committed_entries();
        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().set_commit(commit);
        }
        self.send_raft_messages(light.take_messages())?;

        committed.append(&mut light.take_committed_entries());
        self.apply_committed_entries(committed)?;
        self.raw.advance_apply();
        Ok(())
    }

    fn persist_ready(&mut self, ready: &mut Ready) -> Result<(), Fault> {
        let snapshot = ready.snapshot();
        let installed = if snapshot.is_empty() {
            None
        } else {
            let snapshot = snapshot.clone();
            self.install_snapshot(&snapshot)?;
            Some(Log::snapshot_installed_record(&snapshot))
        };
        let entries = ready.take_entries();
        for entry in &entries {
            self.proposals
                .record_proposal_log_index(entry.index, &entry.context);
        }
        let log = self.raw.mut_store();
        if let Some(hard) = ready.hs() {
            log.set_hard_state(hard.clone());
        }
        if ready.must_sync() {
            let entries = entries.into_iter().map(Record::Entry);
            log.append(installed.into_iter().chain(entries).collect())?;
        }
        Ok(())
    }

    /// Replaces the state machine's contents with a snapshot. The log is reset afterwards, in the frame for the same
    /// `Ready`.
    fn install_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        let index = snapshot.get_metadata().index;
        tracing::info!(raft.index = index, "installing a snapshot");
        let received = self.received_snapshot.take().filter(|(at, _)| *at == index);
        let (_, data) =
            received.ok_or_else(|| Fault::new("installing a snapshot", "it has no data"))?;
        if !is_planted("the log does not know that a snapshot is being installed") {
            self.raw
                .mut_store()
                .record_snapshot_install_start(snapshot)?;
        }
        self.machine.restore(index, data.snapshot.as_ref())?;
        // The snapshot may include pending proposals up to `index`. Their outcomes are unknown, so report a timeout.
        self.proposals.fail_up_to(index, &Unavailable::Timeout);
        Ok(())
    }

    fn apply_committed_entries(&mut self, entries: Vec<Entry>) -> Result<(), Fault> {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return Ok(());
        };

        let mut committed = Vec::with_capacity(entries.len());
        let mut tickets = Vec::with_capacity(entries.len());
        for entry in entries {
            let command = match entry.entry_type {
                EntryType::EntryNormal => entry.data,
                EntryType::EntryConfChangeV2 => {
                    self.apply_membership_change(&entry)?;
                    Bytes::new()
                }
                // No version of Glimpse proposes this type of entry.
                EntryType::EntryConfChange => {
                    let cause = "the entry has an unknown type";
                    return Err(Fault::new("changing the membership", cause));
                }
            };
            tickets.push(entry.context);
            committed.push(Committed {
                index: entry.index,
                command,
            });
        }

        let outcomes = self.machine.apply(&committed)?;
        if outcomes.len() != committed.len() || self.machine.applied_index() != last {
            return Err(Fault::new(
                "applying",
                format!(
                    "{} outcomes for {} entries up to {last}, applied index {}",
                    outcomes.len(),
                    committed.len(),
                    self.machine.applied_index()
                ),
            ));
        }

        // Publish the index before responding, so that a read after a write's response sees that write.
        self.publish_applied_index();
        for (ticket, outcome) in tickets.iter().zip(outcomes) {
            self.proposals.respond(ticket, Ok(outcome));
        }
        self.proposals.fail_up_to(last, &Unavailable::NoLeader);
        self.machine.settle()
    }

    /// Applies a membership change and writes the new membership to the log. It must be durable before the state
    /// machine applies the entry, because after a checkpoint beyond that entry a restart would never replay the change.
    fn apply_membership_change(&mut self, entry: &Entry) -> Result<(), Fault> {
        let change = ConfChangeV2::parse_from_bytes(&entry.data)
            .map_err(|error| Fault::new("reading a membership change", error))?;
        match self.raw.apply_conf_change(&change) {
            Ok(members) => {
                // raft-rs lets a leader that is no longer a voter keep leading and drop every proposal, so step down
                // here.
                let raft = &mut self.raw.raft;
                if raft.state == StateRole::Leader && !raft.prs().conf().voters().contains(raft.id)
                {
                    raft.become_follower(raft.term, 0);
                }
                self.refresh_members();
                if is_planted("a change of the members is not written") {
                    return Ok(());
                }
                let members = Record::Membership(entry.index, members);
                self.raw.mut_store().append(vec![members])
            }
            // Ignoring an invalid change is safe, because every node rejects the same changes.
            Err(error) => {
                tracing::warn!(raft.index = entry.index, %error, "rejected a membership change");
                Ok(())
            }
        }
    }

    fn send_raft_messages(&mut self, messages: Vec<Message>) -> Result<(), Fault> {
        if messages.is_empty() {
            return Ok(());
        }
        let mut encoded = Vec::with_capacity(messages.len());
        for mut message in messages {
            self.add_disk_status_to_message(&mut message);
            self.add_speed_to_message(&mut message);
            self.add_committed_entry_to_message(&mut message);
            let snapshot = if message.get_msg_type() == MessageType::MsgSnapshot {
                self.attach_snapshot(&message)
            } else {
                None
            };
            encoded.push(transport::Message {
                from: message.from,
                to: message.to,
                urgent: !matches!(
                    message.get_msg_type(),
                    MessageType::MsgAppend
                        | MessageType::MsgAppendResponse
                        | MessageType::MsgPropose
                        | MessageType::MsgSnapshot
                ),
                body: message
                    .write_to_bytes()
                    .map_err(|error| Fault::new("encoding a message", error))?,
                snapshot,
            });
        }
        self.transport.send(encoded);
        Ok(())
    }
}

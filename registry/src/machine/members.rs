//! Applies the commands that change an image's members. They never modify the image record.

use glimpse_base::ImageId;
use glimpse_model::image::{Member, MemberStatus, Visibility};

use super::{Change, CommandContext, Decision, StateView, check_count_limit};
use crate::outcome::{CountedThing, Outcome, Rejection};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn add_member(&mut self, id: ImageId, member: &str, quota: Option<u64>) -> Decision {
        let image = self.require_image(id)?;
        if image.attributes.visibility != Visibility::Shared {
            return Err(Rejection::NotShared.into());
        }
        if self.view.member(image.row, member)?.is_some() {
            return Err(Rejection::MemberExists.into());
        }
        if quota.is_some() {
            let count = self.view.member_count(image.row)?;
            check_count_limit(CountedThing::Member, count + 1, quota)?;
        }
        let after = Member {
            image_id: id,
            member_id: member.to_owned(),
            status: MemberStatus::Pending,
            created_at: self.now,
            updated_at: self.now,
        };
        self.changes.push(Change::PutMember {
            row: image.row,
            before: None,
            after: after.clone(),
        });
        Ok(Outcome::Member(after))
    }

    pub(super) fn set_member_status(
        &mut self,
        id: ImageId,
        member: &str,
        status: MemberStatus,
    ) -> Decision {
        let (row, before) = self.require_member(id, member)?;
        let after = Member {
            status,
            updated_at: self.now,
            ..before.clone()
        };
        self.changes.push(Change::PutMember {
            row,
            before: Some(before),
            after: after.clone(),
        });
        Ok(Outcome::Member(after))
    }

    pub(super) fn remove_member(&mut self, id: ImageId, member: &str) -> Decision {
        let (row, member) = self.require_member(id, member)?;
        self.changes.push(Change::RemoveMember { row, member });
        Ok(Outcome::Done)
    }

    fn require_member(&self, id: ImageId, member: &str) -> Decision<(u32, Member)> {
        let image = self.require_image(id)?;
        let member = self.view.member(image.row, member)?;
        Ok((image.row, member.ok_or(Rejection::MemberNotFound)?))
    }
}

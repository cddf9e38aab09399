//! The indexes that the machine finds ids, tasks and pending deletes by, against the rows that they lead to.

use glimpse_replication::Fault;

use super::{Audit, Flaw, Remedy};
use crate::{
    encoding::fault,
    image::ImageId,
    mend, recount,
    tables::{self, Definition},
    upkeep::UpkeepCommand,
};

const LACKING: &str = "it is not in the index that it is looked up by";

pub(super) fn mending(table: Definition, key: &[u8]) -> Remedy {
    let (table, key) = (table.number(), key.to_vec());
    Remedy::Command(UpkeepCommand::Mend { table, key })
}

impl Audit {
    /// All that belongs in an index was looked up: if that was there, and it has no more, it has nothing else.
    pub(super) fn has_no_surplus(
        &self,
        index: Definition,
        table: Definition,
        each: u64,
    ) -> Result<bool, Fault> {
        Ok(self.flaws.is_empty() && self.state.count(index)? == self.state.count(table)? * each)
    }

    pub(super) fn lacks_entry(
        &mut self,
        subject: &str,
        table: Definition,
        key: &[u8],
    ) -> Result<(), Fault> {
        self.misleads(subject, LACKING, mending(table, key))
    }

    pub(super) fn id_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let id = ImageId(key.try_into().map_err(fault(tables::IDS.reading()))?);
        let record = recount::record(&self.state, tables::row_in(value)?)?;
        if record.is_none_or(|image| image.id != id) && !self.is_dead(tables::IDS, key, value)? {
            self.damaged(&format!("image {id}"), "its record is lost");
        }
        Ok(())
    }

    pub(super) fn task_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.is_dead(tables::TASK_INDEX, key, value).map(drop)
    }

    pub(super) fn delete_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.is_dead(tables::DELETES_BY_IMAGE, key, value).map(drop)
    }

    /// If so, that is told.
    fn is_dead(&mut self, index: Definition, key: &[u8], value: &[u8]) -> Result<bool, Fault> {
        let is_dead = mend::is_dead(&self.state, index, key, value)?;
        if is_dead {
            let (subject, wrong) = (format!("table {}", index.name()), "an entry leads nowhere");
            self.misleads(&subject, wrong, mending(index, key))?;
        }
        Ok(is_dead)
    }

    /// A node whose machine was misled may have refused what the others took, and a repair would only hide that.
    fn misleads(&mut self, subject: &str, wrong: &str, repair: Remedy) -> Result<(), Fault> {
        match tables::cluster(&self.state)?.live().count() {
            0 | 1 => self.tell(subject, wrong, repair),
            _ => self.damaged(subject, wrong),
        }
        Ok(())
    }

    /// The other checks look things up too: while entries are to be made, what they say is left to the next look.
    pub(super) fn conclusion(&mut self) -> Vec<Flaw> {
        let mut flaws = std::mem::take(&mut self.flaws);
        let is_entry = |flaw: &Flaw| flaw.wrong == LACKING && flaw.remedy != Remedy::OtherTables;
        if flaws.iter().any(is_entry) {
            flaws.retain(is_entry);
        }
        flaws
    }
}

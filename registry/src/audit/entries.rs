//! Audits the lookup indexes for image ids, tasks and pending deletes against the rows they point to.

use glimpse_base::ImageId;
use glimpse_replication::Fault;

use super::{Audit, Flaw, Remedy};
use crate::{
    encoding::fault,
    recount, repair,
    tables::{self, TableSpec},
    upkeep::UpkeepCommand,
};

const MISSING_ENTRY: &str = "it is not in the index that it is looked up by";

pub(super) fn row_repair_remedy(table: TableSpec, key: &[u8]) -> Remedy {
    let table = table.number;
    let key = key.to_vec();
    Remedy::Command(UpkeepCommand::Mend { table, key })
}

impl Audit {
    /// Returns true if `index` provably has no extra entries. Each row of `table` needs `per_row` index entries, and
    /// earlier stages have looked them all up. If none was missing and the totals match, there can be no others.
    pub(super) fn has_no_extra_entries(
        &self,
        index: TableSpec,
        table: TableSpec,
        per_row: u64,
    ) -> Result<bool, Fault> {
        Ok(self.findings.is_empty()
            && self.state.count(index)? == self.state.count(table)? * per_row)
    }

    pub(super) fn report_missing_index_entry(
        &mut self,
        subject: &str,
        table: TableSpec,
        key: &[u8],
    ) -> Result<(), Fault> {
        self.report_bad_index(subject, MISSING_ENTRY, row_repair_remedy(table, key))
    }

    pub(super) fn check_image_id_index_entry(
        &mut self,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Fault> {
        let id = ImageId(key.try_into().map_err(fault(tables::IDS.read_context))?);
        let record =
            recount::read_image_uncached(&self.state, tables::decode_id_index_row_number(value)?)?;
        if record.is_none_or(|image| image.id != id)
            && !self.report_if_orphaned(tables::IDS, key, value)?
        {
            self.report_unrepairable_damage(&format!("image {id}"), "its record is missing");
        }
        Ok(())
    }

    pub(super) fn check_task_index_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.report_if_orphaned(tables::TASK_INDEX, key, value)
            .map(drop)
    }

    pub(super) fn check_pending_delete_index_entry(
        &mut self,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Fault> {
        self.report_if_orphaned(tables::DELETES_BY_IMAGE, key, value)
            .map(drop)
    }

    /// If the index entry points to a record that no longer exists, reports that and returns true.
    fn report_if_orphaned(
        &mut self,
        index: TableSpec,
        key: &[u8],
        value: &[u8],
    ) -> Result<bool, Fault> {
        let is_orphaned = repair::is_orphaned(&self.state, index, key, value)?;
        if is_orphaned {
            let subject = format!("table {}", index.name);
            let wrong = "an entry refers to a record that does not exist";
            self.report_bad_index(&subject, wrong, row_repair_remedy(index, key))?;
        }
        Ok(is_orphaned)
    }

    /// Reports a wrong lookup index, with `repair` as the remedy only if this is the sole node. In a cluster, the wrong
    /// index may have made this node reject commands that its peers accepted, and a repair would hide that divergence.
    fn report_bad_index(
        &mut self,
        subject: &str,
        wrong: &str,
        repair: Remedy,
    ) -> Result<(), Fault> {
        match tables::read_cluster_record(&self.state)?.live().count() {
            0 | 1 => self.add_finding(subject, wrong, repair),
            _ => self.report_unrepairable_damage(subject, wrong),
        }
        Ok(())
    }

    /// Returns the audit's findings. If some are missing index entries that can be repaired, returns only those: the
    /// other checks read the same indexes, so their findings are unreliable until the repair is done.
    pub(super) fn take_findings(&mut self) -> Vec<Flaw> {
        let mut flaws = std::mem::take(&mut self.findings);
        let is_entry =
            |flaw: &Flaw| flaw.wrong == MISSING_ENTRY && flaw.remedy != Remedy::OtherTables;
        if flaws.iter().any(is_entry) {
            flaws.retain(is_entry);
        }
        flaws
    }
}

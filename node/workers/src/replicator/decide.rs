//! Pure functions that decide what this node should do about one image in one store.
//!
//! There is no coordinator. Each node computes which nodes should hold the image. If it is one of them, it fetches a
//! copy. If it is not, it drops its own copy once all of them have theirs. Nodes that disagree temporarily may create
//! too many copies, but never too few.

use glimpse_base::ImageId;
use glimpse_data::copies::{
    requirements::{self, HolderChoice, PlacementRequirement},
    roster::Roster,
};
use glimpse_model::image::Location;
use glimpse_replication::planted::is_planted;

use crate::framework::member_faults::is_responsible;

/// The inputs to the decision about one image in one store.
pub(super) struct ReplicationFacts<'a> {
    pub(super) roster: &'a Roster,
    /// The members that leave their share of the work in this store to the others.
    pub(super) unfit: Vec<String>,
    pub(super) image: ImageId,
    pub(super) store: &'a str,
    /// The image's recorded copies in this store.
    pub(super) copies: Vec<Location>,
    /// The requirements of the placement rules that apply to the image in this store.
    pub(super) requirements: Vec<PlacementRequirement<'a>>,
    /// An object of the image on this node's disk that is not among the recorded copies.
    pub(super) unrecorded_copy: Option<Location>,
    /// Whether the image may be in this node's spool, the directory that holds it while its copies are replaced.
    pub(super) is_spooled: bool,
}

/// What this node should do about the copies of one image in one store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReplicationJob {
    /// Write a healthy copy to the store unless one is there, replacing the given defective copy if there is one.
    MakeCopy(Option<Location>),
    /// The copy's record does not say which current node has it. If it is on this node, record this node as its holder.
    Claim(Location),
    /// Delete this node's copy `own`, provided that all copies in `kept` are verified as healthy.
    Drop { own: Location, kept: Vec<Location> },
    /// Remove a copy from the record because its node has left the cluster or it was recorded twice.
    Forget(Location),
    /// Remove the image from this node's spool, provided that a copy is verified as healthy.
    Unspool,
}

/// Returns the replication jobs for one image, each with its store. The image is removed from the spool only when
/// nothing else is left to do.
pub(super) fn decide_replication_jobs<'a>(
    facts: &[ReplicationFacts<'a>],
    may_unspool: bool,
) -> Vec<(&'a str, ReplicationJob)> {
    let decided =
        |facts: &ReplicationFacts<'a>| Some((facts.store, choose_replication_job(facts)?));
    let mut jobs = Vec::from_iter(facts.iter().filter_map(decided));
    if jobs.is_empty()
        && may_unspool
        && let Some(first) = facts.first()
    {
        jobs.push((first.store, ReplicationJob::Unspool));
    }
    jobs
}

/// Returns the job for one store, or `None` if there is nothing to do yet.
fn choose_replication_job(facts: &ReplicationFacts) -> Option<ReplicationJob> {
    if facts.roster.is_per_node_store(facts.store) {
        plan_per_node_store_replication(facts)
    } else {
        plan_shared_store_replication(facts)
    }
}

/// Returns the replication job, if any, for a store in which all nodes see the same objects.
fn plan_shared_store_replication(facts: &ReplicationFacts) -> Option<ReplicationJob> {
    let ReplicationFacts { roster, copies, .. } = facts;
    let is_mine = |holder: Option<&str>| is_responsible(roster, &facts.unfit, facts.image, holder);
    if copies.is_empty() {
        let is_needed = !facts.requirements.is_empty() && is_mine(None);
        return is_needed.then_some(ReplicationJob::MakeCopy(None));
    }
    // Two nodes may each have recorded the same object before they reported that they mount the same directory. Remove
    // the duplicate from the image's record.
    let disks = |copy: &Location| roster.member(copy.holder()?)?.disks.get(facts.store);
    for (at, copy) in copies.iter().enumerate() {
        if disks(copy).is_some() && copies[..at].iter().any(|other| disks(other) == disks(copy)) {
            return is_mine(None).then(|| ReplicationJob::Forget(copy.clone()));
        }
    }
    let mut defective = copies.iter().filter(|copy| copy.defect().is_some());
    let copy = defective.find(|copy| facts.is_spooled || is_mine(copy.holder()))?;
    Some(ReplicationJob::MakeCopy(Some(copy.clone())))
}

/// Returns the replication job, if any, for a store in which each node has its own directories.
fn plan_per_node_store_replication(facts: &ReplicationFacts) -> Option<ReplicationJob> {
    let ReplicationFacts { roster, copies, .. } = facts;
    let needs_holder =
        !facts.requirements.is_empty() || roster.members.iter().any(|one| one.is_draining);
    // A copy whose record names no node was made while its node was standalone. The number of copies is unknown until
    // that node records itself as the holder, so do that first.
    if let Some(copy) = copies.iter().find(|copy| copy.holder().is_none()) {
        let claim =
            (needs_holder && copy.defect().is_none()).then(|| ReplicationJob::Claim(copy.clone()));
        return claim.or_else(|| plan_shared_store_replication(facts));
    }

    let held_by = |node: &str| copies.iter().find(|copy| copy.holder() == Some(node));
    let healthy_copy_on = |node: &&str| held_by(node).filter(|copy| copy.defect().is_none());
    let me = roster.me.as_deref()?;
    let HolderChoice { holders, missing } = choose_replica_nodes(facts);
    let mine = held_by(me);

    if holders.contains(&me) {
        if healthy_copy_on(&me).is_none() {
            return Some(ReplicationJob::MakeCopy(mine.cloned()));
        }
        let has_left = |copy: &&Location| roster.has_holder_left(copy);
        let is_first = holders.iter().find(|node| healthy_copy_on(node).is_some()) == Some(&me);
        let gone = if is_first {
            copies.iter().find(has_left)
        } else {
            None
        };
        return gone.cloned().map(ReplicationJob::Forget);
    }

    // All holders have left the cluster. This node may have the directory of one of them, for example after a restore
    // under another name. Other nodes fetch only from recorded copies, so check whether the image is here.
    if let Some(copy) = copies.first()
        && copies.iter().all(|copy| roster.has_holder_left(copy))
        && !facts.is_spooled
    {
        return Some(ReplicationJob::Claim(copy.clone()));
    }

    // No node that should hold the image has a healthy copy, so this node's object may be the last intact one. Other
    // nodes fetch only from recorded copies, so verify and record it.
    let is_recorded_correctly = mine.map_or(facts.unrecorded_copy.is_none(), |own| {
        own.defect().is_none()
    });
    let is_needed = copies.iter().any(|copy| copy.defect().is_some())
        && !holders.iter().any(|node| healthy_copy_on(node).is_some());
    if is_needed && (!is_recorded_correctly || facts.is_spooled && mine.is_none()) {
        return Some(ReplicationJob::MakeCopy(mine.cloned()));
    }

    let own = mine.or(facts.unrecorded_copy.as_ref())?.clone().exact();
    let kept = holders.iter().filter_map(healthy_copy_on).cloned();
    let kept = Vec::from_iter(kept.map(Location::exact));
    let is_enough = kept.len() >= (holders.len() + missing).max(1)
        || is_planted("a copy is given up before the others are made") && !kept.is_empty();
    // Drop this node's copy only if all holders have reported their disks. One that has not may be mounting this node's
    // directory, so that its copy is the same file.
    let is_settled =
        |node: &str| roster.has_reported(node, facts.store) || roster.member(node).is_none();
    let are_disks_known =
        is_settled(me) && copies.iter().filter_map(Location::holder).all(is_settled);
    (is_enough && are_disks_known).then_some(ReplicationJob::Drop { own, kept })
}

/// Returns the nodes that should hold the image. Without a placement rule, it stays on its current holders, except
/// those that are draining or gone, and further nodes are added up to `cluster.copies`.
pub(super) fn choose_replica_nodes<'a>(facts: &'a ReplicationFacts) -> HolderChoice<'a> {
    let roster = facts.roster;
    let stays = |node: &&str| roster.member(node).is_some_and(|one| !one.is_draining);
    let holders = facts.copies.iter().filter_map(Location::holder);
    let staying = Vec::from_iter(holders.filter(stays));
    if facts.requirements.is_empty() && (facts.copies.is_empty() || !staying.is_empty()) {
        return HolderChoice {
            holders: staying,
            missing: 0,
        };
    }
    let mut best = roster.candidates(facts.image, facts.store);
    let copy_on = |node: &str| facts.copies.iter().find(|copy| copy.holder() == Some(node));
    if facts.requirements.iter().any(|want| want.is_default) {
        best.sort_by_key(|node| copy_on(node).is_none());
    }
    roster.spread_over_zones(&mut best);
    // Rank full nodes last, unless they already have a healthy copy.
    best.sort_by_key(|node| {
        roster.is_full(node, facts.store)
            && copy_on(node).is_none_or(|copy| copy.defect().is_some())
    });
    requirements::choose_holders(&facts.requirements, &best)
}

#[cfg(test)]
mod tests {
    use glimpse_data::copies::roster::roster;
    use glimpse_model::copies::HOLDER;

    use super::*;

    /// Parses a copy from its holder's name, or `-` for no holder. A trailing `*` marks it as defective.
    fn parse_copy(word: &str) -> Location {
        let holder = Some(word.trim_end_matches('*')).filter(|name| *name != "-");
        let location = Location {
            url: "file:///images/1".to_owned(),
            store: "local".to_owned(),
            metadata: holder
                .map(|name| (HOLDER.to_owned(), name.to_owned()))
                .into_iter()
                .collect(),
        };
        location.with_defect(word.contains('*').then_some("corrupt"))
    }

    fn describe_job(job: &ReplicationJob) -> String {
        let name = |copy: &Location| copy.holder().unwrap_or("-").to_owned();
        match job {
            ReplicationJob::MakeCopy(None) => "makes".to_owned(),
            ReplicationJob::MakeCopy(Some(copy)) => format!("mends {}", name(copy)),
            ReplicationJob::Claim(_) => "claims".to_owned(),
            ReplicationJob::Unspool => "unspools".to_owned(),
            ReplicationJob::Drop { kept, .. } => {
                format!("drops for {}", String::from_iter(kept.iter().map(name)))
            }
            ReplicationJob::Forget(copy) => format!("forgets {}", name(copy)),
        }
    }

    /// What each node has of the image in a test, in addition to the recorded copies.
    #[derive(Clone, Copy, PartialEq)]
    enum NodeContents {
        Nothing,
        Stray,
        Spooled,
        SpooledLong,
    }

    /// Describes the replication job that each node would choose. The test image is one that prefers the nodes in
    /// alphabetical order, and for which node `a` is responsible.
    fn describe_all_nodes(
        nodes: &str,
        copies: &str,
        wanted: Option<usize>,
        has: NodeContents,
    ) -> String {
        describe_jobs_for_requirement(
            nodes,
            copies,
            wanted.map(|copies| requirement(copies, false)),
            has,
        )
    }

    fn requirement(copies: usize, is_default: bool) -> PlacementRequirement<'static> {
        PlacementRequirement {
            copies,
            nodes: &[],
            is_default,
        }
    }

    fn describe_jobs_for_requirement(
        nodes: &str,
        copies: &str,
        wanted: Option<PlacementRequirement>,
        has: NodeContents,
    ) -> String {
        let all = roster("a", "a b c d");
        let mut images = (0_u128..).map(|number| ImageId(number.to_be_bytes()));
        let is_it =
            |id: &ImageId| all.owns(*id) && all.candidates(*id, "local") == ["a", "b", "c", "d"];
        let image = images.find(is_it).unwrap();
        let does = |me: &str| {
            let facts = ReplicationFacts {
                roster: &roster(me, nodes),
                unfit: Vec::new(),
                image,
                store: "local",
                copies: copies.split_whitespace().map(parse_copy).collect(),
                requirements: Vec::from_iter(wanted),
                unrecorded_copy: (has == NodeContents::Stray).then(|| parse_copy(me)),
                is_spooled: matches!(has, NodeContents::Spooled | NodeContents::SpooledLong),
            };
            let (_, job) =
                decide_replication_jobs(&[facts], has == NodeContents::SpooledLong).pop()?;
            Some(format!("{me} {}", describe_job(&job)))
        };
        let present = nodes.split(' ').filter(|word| !word.contains('?'));
        Vec::from_iter(present.filter_map(|word| does(&word[..1]))).join(", ")
    }

    #[test]
    fn placement_never_drops_needed_copies() {
        #[rustfmt::skip]
        let cases = [
            // nodes     copies     wanted
            ("a b c",    "a b",     Some(2), ""),
            ("a b c",    "",        Some(2), "a makes, b makes"),
            ("a b c",    "c",       Some(2), "a makes, b makes"),
            ("a b c",    "c a",     Some(2), "b makes"),
            ("a b c",    "c a b",   Some(2), "c drops for ab"),
            ("a b c",    "c a b*",  Some(2), "b mends b"),
            ("a b c",    "c* a b",  Some(2), "c drops for ab"),
            // A node is absent, returns, or is removed.
            ("a? b c",   "a b",     Some(2), "c makes"),
            ("a? b c",   "a b c",   Some(2), ""),
            ("b c",      "a b",     Some(2), "b forgets a, c makes"),
            ("b c",      "a",       Some(2), "b makes, c makes"),
            ("b c",      "a",       Some(1), "b makes, c claims"),
            ("c d",      "a b",     Some(1), "c makes, d claims"),
            ("c d",      "a* b*",   None,    "c makes, d claims"),
            // A node is draining: with and without a rule, and when too few copies would remain.
            ("a< b c",   "a b",     Some(2), "c makes"),
            ("a< b c",   "a b c",   Some(2), "a drops for bc"),
            ("a< b c",   "a",       None,    "b makes"),
            ("a< b c",   "a b",     None,    "a drops for b"),
            ("a< b c",   "a*",      None,    "a mends a, b makes"),
            ("a< b",     "a b",     Some(2), ""),
            ("a<",       "a",       None,    ""),
            // A node is full, and then has space again.
            ("a# b c",   "a b",     Some(2), ""),
            ("a# b c",   "b",       Some(2), "c makes"),
            ("a# b c",   "a* b c",  Some(2), "a drops for bc"),
            ("a# b",     "b",       Some(2), "a makes"),
            ("a b c",    "b c",     Some(2), "a makes"),
            // Without a rule nothing moves.
            ("a b c",    "c",       None,    ""),
            ("a b c?",   "c",       None,    ""),
            ("a b c",    "a b c",   None,    ""),
            ("a b c",    "c*",      None,    "c mends c"),
            // A copy's holder or a node's disk is unknown.
            ("a b",      "-",       Some(2), "a claims, b claims"),
            ("a b",      "-",       None,    ""),
            ("a b",      "-*",      Some(2), "a mends -"),
            ("a b c d!", "a b c d", Some(2), ""),
            // All nodes use the same storage.
            ("a= b= c",  "c",       Some(2), ""),
            ("a= b= c",  "a c",     Some(1), ""),
            ("a= b= c",  "a b c",   Some(1), "a forgets b"),
            ("a= b= c",  "",        Some(2), "a makes"),
            ("a= b=",    "b*",      None,    "b mends b"),
            ("a= b=?",   "b*",      None,    "a mends b"),
            ("a! b!",    "-*",      None,    "a mends -"),
        ];
        for (nodes, copies, wanted, expected) in cases {
            let done = describe_all_nodes(nodes, copies, wanted, NodeContents::Nothing);
            assert_eq!(done, expected, "{nodes} with {copies}, {wanted:?}");
        }
    }

    #[test]
    fn default_placement_moves_copies_only_across_zones() {
        for (nodes, copies, expected) in [
            ("a b c", "c b", ""),
            ("a b c", "c", "a makes"),
            ("a b c", "c* b", "c mends c"),
            ("a b c?", "c b", "a makes"),
            ("a b c", "a b c", "c drops for ab"),
            ("a1 b1 c2", "a", "c makes"),
            ("a1 b1 c2", "a b", "c makes"),
            ("a1 b1 c2", "a b c", "b drops for ac"),
            ("a1 b1 c2#", "a b", ""),
        ] {
            let done = describe_jobs_for_requirement(
                nodes,
                copies,
                Some(requirement(2, true)),
                NodeContents::Nothing,
            );
            assert_eq!(done, expected, "{nodes} with {copies}");
        }
    }

    #[test]
    fn node_with_spooled_image_repairs_defective_copy() {
        for (nodes, copies, wanted, expected) in [
            ("a b", "a*", None, "a mends a, b makes"),
            ("a b<", "a* b", None, "a mends a"),
            ("a b", "a", None, ""),
            ("a= b=", "b*", None, "a mends b, b mends b"),
        ] {
            let done = describe_all_nodes(nodes, copies, wanted, NodeContents::Spooled);
            assert_eq!(done, expected, "{nodes} with {copies}");
        }
    }

    #[test]
    fn spooled_image_stays_while_replication_work_remains() {
        let done = describe_all_nodes("a b", "a", Some(2), NodeContents::SpooledLong);
        assert_eq!(done, "a unspools, b makes");
    }

    #[test]
    fn unrecorded_copy_stays_until_placement_is_complete() {
        assert_eq!(
            describe_all_nodes("a b c", "a b", Some(2), NodeContents::Stray),
            "c drops for ab"
        );
        assert_eq!(
            describe_all_nodes("a b c", "a", Some(2), NodeContents::Stray),
            "b makes"
        );
        assert_eq!(
            describe_all_nodes("a b", "a*", None, NodeContents::Stray),
            "a mends a, b makes"
        );
        assert_eq!(describe_all_nodes("a b", "", None, NodeContents::Stray), "");
        assert_eq!(
            describe_all_nodes("a= b=", "a", None, NodeContents::Stray),
            ""
        );
    }
}

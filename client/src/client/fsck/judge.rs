//! Decides from the answers of a chunk's disks which of its replicas or fragments are problems.

use super::disks::Location;
use super::report::{BadReplica, FileState, ProblemKind};
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::map::{MemberState, Row};
use quarry_common::wire::data::inspect::Verdict;
use quarry_common::wire::meta::CommittedChunk;
use std::collections::{BTreeMap, BTreeSet};

/// The answers about one chunk. A disk that did not answer has no entry.
pub type Verdicts = BTreeMap<Location, Verdict>;

/// Where a chunk is looked for first: on every member and holder, or each fragment on the member at its position.
pub fn expected_locations(row: &Row, scheme: Option<Scheme>) -> Vec<Location> {
    let Some(scheme) = scheme else {
        return row.sources().into_iter().map(|disk| (disk, None)).collect();
    };
    let members = scheme.indexes().zip(&row.members);
    members
        .filter_map(|(index, member)| Some((member.as_ref()?.disk, Some(index))))
        .collect()
}

/// Where the fragments that their members lack are looked for: on the other disks of the row.
pub fn fallback_locations(row: &Row, scheme: Option<Scheme>, verdicts: &Verdicts) -> Vec<Location> {
    let mut locations = Vec::new();
    let indexes = scheme.into_iter().flat_map(Scheme::indexes);
    for (index, member) in indexes.zip(&row.members) {
        let own = member.map(|member| (member.disk, Some(index)));
        if own.and_then(|own| verdicts.get(&own)) != Some(&Verdict::Good) {
            let all = row.sources().into_iter().map(|disk| (disk, Some(index)));
            locations.extend(all.filter(|location| Some(*location) != own));
        }
    }
    locations
}

/// The condition of a chunk.
#[derive(Clone, Debug)]
pub struct Finding {
    pub pool: PoolId,
    pub chunk: CommittedChunk,
    /// The scheme of an erasure pool.
    pub scheme: Option<Scheme>,
    /// The good replicas, or the different good fragments, on members and holders.
    pub good: usize,
    pub bad: Vec<BadReplica>,
    /// The disks that may have the chunk and did not answer.
    pub unasked: Vec<DiskId>,
    /// Whether the chunk's placement group kept changing, so that nothing else is known.
    pub is_unsettled: bool,
}

impl Finding {
    /// A finding without any answers.
    pub fn new(pool: PoolId, scheme: Option<Scheme>, chunk: CommittedChunk) -> Finding {
        Finding {
            pool,
            chunk,
            scheme,
            good: 0,
            bad: Vec::new(),
            unasked: Vec::new(),
            is_unsettled: false,
        }
    }

    /// Judges the answers of the disks in `row`.
    pub fn judge(mut self, row: &Row, verdicts: &Verdicts) -> Finding {
        match self.scheme {
            Some(scheme) => {
                for index in scheme.indexes() {
                    self.judge_fragment(row, index, verdicts);
                }
            }
            None => self.judge_replicas(row, verdicts),
        }
        self
    }

    /// A complete member must have the fragment of its position. A backfilling member's missing fragment matters only
    /// if no other disk of the row may have it.
    fn judge_fragment(&mut self, row: &Row, index: FragmentIndex, verdicts: &Verdicts) {
        let fragment = Some(index);
        let member = row.members.get(index.position()).copied().flatten();
        let verdict = |disk: DiskId| verdicts.get(&(disk, fragment)).copied();
        let mut sources = row.sources().into_iter();
        let is_found = sources.any(|disk| verdict(disk) == Some(Verdict::Good));
        self.good += usize::from(is_found);
        let holders = row.holders.iter().map(|holder| holder.disk);
        let silent: Vec<DiskId> = holders
            .filter(|disk| !is_found && verdict(*disk).is_none())
            .collect();
        let may_be_elsewhere = is_found || !silent.is_empty();
        silent.into_iter().for_each(|disk| self.add_unasked(disk));
        let Some(member) = member else {
            if !may_be_elsewhere {
                self.add(None, fragment, Verdict::Missing);
            }
            return;
        };
        match verdict(member.disk) {
            None => self.add_unasked(member.disk),
            Some(Verdict::Good) => {}
            Some(Verdict::Missing | Verdict::Short { .. })
                if member.state == MemberState::Filling && may_be_elsewhere => {}
            Some(verdict) => self.add(Some(member.disk), fragment, verdict),
        }
    }

    /// A complete member must have the chunk. Backfilling members and holders each have only some of a group's chunks,
    /// so a missing replica there matters only if the chunk has fewer replicas than the row has positions.
    fn judge_replicas(&mut self, row: &Row, verdicts: &Verdicts) {
        let mut partial = Vec::new();
        for disk in row.sources() {
            let member = row.members.iter().flatten().find(|one| one.disk == disk);
            match (
                verdicts.get(&(disk, None)),
                member.map(|member| member.state),
            ) {
                (None, _) => self.add_unasked(disk),
                (Some(Verdict::Good), _) => self.good += 1,
                (Some(Verdict::Missing), None) => {}
                (Some(verdict @ Verdict::Corrupt), Some(_))
                | (Some(verdict), Some(MemberState::Complete)) => {
                    self.add(Some(disk), None, *verdict)
                }
                (Some(verdict), _) => partial.push((disk, *verdict)),
            }
        }
        let explained = self.good + self.unasked.len() + self.bad.len();
        let lacking = row.members.len().saturating_sub(explained);
        if lacking > 0 {
            let without_disk = lacking.saturating_sub(partial.len());
            for (disk, verdict) in partial {
                self.add(Some(disk), None, verdict);
            }
            (0..without_disk).for_each(|_| self.add(None, None, Verdict::Missing));
        }
    }

    fn add_unasked(&mut self, disk: DiskId) {
        if !self.unasked.contains(&disk) {
            self.unasked.push(disk);
        }
    }

    fn add(&mut self, disk: Option<DiskId>, fragment: Option<FragmentIndex>, verdict: Verdict) {
        let (kind, found_len) = match verdict {
            Verdict::Good => (ProblemKind::Misplaced, None),
            Verdict::Missing => (ProblemKind::Missing, None),
            Verdict::Short { len } => (ProblemKind::Short, Some(len)),
            Verdict::Corrupt => (ProblemKind::Corrupt, None),
        };
        let len = self.chunk.len;
        self.bad.push(BadReplica {
            kind,
            pool: self.pool,
            chunk: self.chunk.chunk,
            fragment,
            disk,
            len: self.scheme.map_or(len, |scheme| scheme.fragment_len(len)),
            found_len,
            repaired: false,
            repair_error: None,
        });
    }

    /// Adds the answer of a disk outside the chunk's placement group.
    pub fn add_outsider(&mut self, (disk, fragment): Location, verdict: Option<Verdict>) {
        match verdict {
            Some(Verdict::Good) => self.add(Some(disk), fragment, Verdict::Good),
            None if !self.is_readable() => self.add_unasked(disk),
            _ => {}
        }
    }

    pub fn is_clean(&self) -> bool {
        self.bad.is_empty() && self.unasked.is_empty()
    }

    /// How many good replicas or fragments give the chunk.
    fn needed(&self) -> usize {
        self.scheme.map_or(1, Scheme::data)
    }

    fn is_readable(&self) -> bool {
        self.good >= self.needed()
    }

    /// The copies to search for on disks outside the group: `None` for a replica, or the indexes of fragments.
    pub fn to_search(&self) -> BTreeSet<Option<FragmentIndex>> {
        let bad = self.bad.iter();
        let lacking = bad.filter(|one| one.kind == ProblemKind::Missing || !self.is_readable());
        lacking.map(|one| one.fragment).collect()
    }

    /// Whether the chunk can be repaired from the disks that answered, including those outside its group.
    pub fn has_enough_sources(&self) -> bool {
        let bad = self.bad.iter();
        let misplaced = bad.filter(|one| one.kind == ProblemKind::Misplaced);
        let misplaced: BTreeSet<_> = misplaced.map(|one| one.fragment).collect();
        self.good + misplaced.len() >= self.needed()
    }

    /// The state of the chunk's files, if they are affected, and the most serious problem.
    pub fn effect(&self) -> Option<(FileState, ProblemKind)> {
        let worst = self.bad.iter().map(|one| (!one.repaired, one.kind)).max();
        Some(match worst {
            _ if self.is_unsettled => return None,
            None if !self.is_readable() => (FileState::Unavailable, ProblemKind::Unchecked),
            None => return None,
            Some((false, kind)) => (FileState::Repaired, kind),
            Some((true, kind)) if self.is_readable() => (FileState::Degraded, kind),
            Some((true, kind)) if self.has_enough_sources() || !self.unasked.is_empty() => {
                (FileState::Unavailable, kind)
            }
            Some((true, kind)) => (FileState::Lost, kind),
        })
    }

    /// Takes over the result of the check after a repair. `None` means that the chunk is clean.
    pub fn update(&mut self, after: Option<Finding>) {
        let Some(after) = after else {
            self.unasked.clear();
            self.bad.iter_mut().for_each(|old| old.repaired = true);
            return;
        };
        if after.is_unsettled {
            return;
        }
        let place = |one: &BadReplica| (one.disk, one.fragment);
        for old in &mut self.bad {
            let is_unasked = old.disk.is_some_and(|disk| after.unasked.contains(&disk));
            old.repaired = !is_unasked && after.bad.iter().all(|new| place(new) != place(old));
        }
        for new in after.bad {
            if self.bad.iter().all(|old| place(old) != place(&new)) {
                self.bad.push(new);
            }
        }
        (self.good, self.unasked) = (after.good, after.unasked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::checksum::Crc;
    use quarry_common::ids::{ChunkId, Epoch};
    use quarry_common::map::{Holder, Member};

    /// One word per disk, from disk 1 on. Its role is `C`omplete, `F`illing, `H`older or `O`utside, and its answer
    /// `g`ood, `m`issing, `s`hort, `c`orrupt or `?` for none. `--` is an empty position.
    fn judge(disks: &str) -> Finding {
        judge_in(None, disks)
    }

    /// With a scheme, a third character is the fragment that the answer is about. Otherwise that is the one of the
    /// disk's position. A disk that answers lacks all other fragments.
    fn judge_in(scheme: Option<Scheme>, disks: &str) -> Finding {
        let (mut row, mut verdicts, mut outside) = (Row::default(), Verdicts::new(), Vec::new());
        for (disk, word) in (1..).map(DiskId).zip(disks.split(' ')) {
            let verdict = match &word[1..2] {
                "g" => Some(Verdict::Good),
                "m" => Some(Verdict::Missing),
                "s" => Some(Verdict::Short { len: 1 }),
                "c" => Some(Verdict::Corrupt),
                _ => None,
            };
            let index = word[2..].parse().unwrap_or(row.members.len() as u8);
            let location = (disk, scheme.map(|_| FragmentIndex(index)));
            if let Some(verdict) = verdict {
                let all = scheme.into_iter().flat_map(Scheme::indexes);
                verdicts.extend(all.map(|index| ((disk, Some(index)), Verdict::Missing)));
                verdicts.insert(location, verdict);
            }
            let (since, covers) = (Epoch(1), Vec::new());
            let member = |state| Some(Member { disk, state, since });
            match &word[..1] {
                "C" => row.members.push(member(MemberState::Complete)),
                "F" => row.members.push(member(MemberState::Filling)),
                "H" => row.holders.push(Holder { disk, covers }),
                "O" => outside.push((location, verdict)),
                _ => row.members.push(None),
            }
        }
        let chunk = CommittedChunk {
            chunk: ChunkId(9),
            len: 2,
            crc: Crc(0),
        };
        let mut finding = Finding::new(PoolId(1), scheme, chunk).judge(&row, &verdicts);
        for (location, verdict) in outside {
            finding.add_outsider(location, verdict);
        }
        finding
    }

    fn summary(finding: &Finding) -> String {
        let bad = finding.bad.iter().map(|replica| {
            let disk = replica.disk.map_or(0, |disk| disk.0);
            let repaired = if replica.repaired { " repaired" } else { "" };
            format!("{} {disk}{repaired}", replica.kind.name())
        });
        let unasked = finding.unasked.iter().map(|disk| format!("unasked {disk}"));
        let state = finding.effect().map(|(state, _)| state.name().to_owned());
        let parts: Vec<String> = bad.chain(unasked).chain(state).collect();
        parts.join(", ")
    }

    #[test]
    fn only_replicas_that_should_exist_are_problems() {
        for (disks, expected) in [
            ("Cg Cg Cg", ""),
            // A group that moves, with a chunk from before and one from after the change.
            ("Cg Cg Fm Hg", ""),
            ("Cg Cg Fg Hm", ""),
            ("Cg Cg Fg Hs", ""),
            ("Fm Fm Fm Hg Hg Hg", ""),
            ("Cg Cm Cg", "missing 2, degraded"),
            ("Cs Cc Cg", "short 1, corrupt 2, degraded"),
            ("Cg Cm Fm Hg", "missing 2, degraded"),
            ("Cg Cg Fc Hg", "corrupt 3, degraded"),
            ("Cg Cg Fm Hm", "missing 3, degraded"),
            ("Cg Cg Fm Hc", "corrupt 4, missing 3, degraded"),
            ("Cg Cg --", "missing 0, degraded"),
            ("Cg Cg Cm Og Om O?", "missing 3, misplaced 4, degraded"),
            ("Cg Cg Fm H?", "unasked 4"),
            ("C? C?", "unasked 1, unasked 2, unavailable"),
            ("Cm C?", "missing 1, unasked 2, unavailable"),
            ("Cm Og", "missing 1, misplaced 2, unavailable"),
            ("Cm O?", "missing 1, unasked 2, unavailable"),
            ("Cm Cc Oc", "missing 1, corrupt 2, lost"),
            ("Fm Fm", "missing 1, missing 2, lost"),
        ] {
            assert_eq!(summary(&judge(disks)), expected, "{disks}");
        }
    }

    #[test]
    fn a_coded_chunk_needs_k_different_fragments() {
        let scheme = Scheme::new(2, 2).ok();
        for (disks, expected) in [
            ("Cg Cg Cg Cg", ""),
            ("Cg Cg Cg Fm Hg3", ""),
            ("Cg Cg Cg Fg H?", ""),
            ("Cg Cg Cg Fm H?", "unasked 5"),
            ("Cg Cg Cg Fm Hg2", "missing 4, degraded"),
            ("Cg Cm Cc Cg", "missing 2, corrupt 3, degraded"),
            ("Cg1 Cg0 Cg Cg", "missing 1, missing 2, degraded"),
            ("Cg Cg Cg --", "missing 0, degraded"),
            (
                "Cg C? C? C?",
                "unasked 2, unasked 3, unasked 4, unavailable",
            ),
            ("Cg Cm Cm Cm Hg0", "missing 2, missing 3, missing 4, lost"),
            (
                "Cg Cm Cm Cm Og1",
                "missing 2, missing 3, missing 4, misplaced 5, unavailable",
            ),
        ] {
            assert_eq!(summary(&judge_in(scheme, disks)), expected, "{disks}");
        }
    }

    #[test]
    fn a_replica_is_repaired_only_if_its_disk_says_so_afterwards() {
        for (after, expected) in [
            (None, "missing 1 repaired, repaired"),
            (Some("Cm Cg Cg"), "missing 1, degraded"),
            (Some("C? Cg Cg"), "missing 1, unasked 1, degraded"),
            (Some("Cg Cc Cg"), "missing 1 repaired, corrupt 2, degraded"),
        ] {
            let mut finding = judge("Cm Cg Cg");
            finding.update(after.map(judge));
            assert_eq!(summary(&finding), expected, "{after:?}");
        }
    }
}

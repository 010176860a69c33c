//! Decides from the answers of a chunk's disks which of its replicas are problems.

use super::report::{BadReplica, FileState, ProblemKind};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::map::{MemberState, Row};
use quarry_common::wire::data::inspect::Verdict;
use quarry_common::wire::meta::CommittedChunk;
use std::collections::BTreeMap;

/// The answers about one chunk. A disk that did not answer has no entry.
pub type Verdicts = BTreeMap<DiskId, Verdict>;

/// The condition of a chunk.
#[derive(Clone, Debug)]
pub struct Finding {
    pub pool: PoolId,
    pub chunk: CommittedChunk,
    /// The good replicas on members and holders.
    pub good: usize,
    pub bad: Vec<BadReplica>,
    /// The disks that may have the chunk and did not answer.
    pub unasked: Vec<DiskId>,
    /// Its placement group kept changing, so nothing else is known.
    pub is_unsettled: bool,
}

impl Finding {
    /// A finding without any answers.
    pub fn new(pool: PoolId, chunk: CommittedChunk) -> Finding {
        Finding {
            pool,
            chunk,
            good: 0,
            bad: Vec::new(),
            unasked: Vec::new(),
            is_unsettled: false,
        }
    }

    /// Judges the answers of the disks in `row`.
    ///
    /// A complete member must have the chunk. Backfilling members and holders each have only some of a group's chunks,
    /// so what they lack matters only if the chunk has fewer replicas than the row has positions.
    pub fn of(pool: PoolId, chunk: CommittedChunk, row: &Row, verdicts: &Verdicts) -> Finding {
        let mut finding = Finding::new(pool, chunk);
        let mut partial = Vec::new();
        for disk in row.sources() {
            let member = row.members.iter().flatten().find(|one| one.disk == disk);
            match (verdicts.get(&disk), member.map(|member| member.state)) {
                (None, _) => finding.unasked.push(disk),
                (Some(Verdict::Good), _) => finding.good += 1,
                (Some(Verdict::Missing), None) => {}
                (Some(verdict @ Verdict::Corrupt), Some(_))
                | (Some(verdict), Some(MemberState::Complete)) => finding.add(Some(disk), *verdict),
                (Some(verdict), _) => partial.push((disk, *verdict)),
            }
        }
        let explained = finding.good + finding.unasked.len() + finding.bad.len();
        let lacking = row.members.len().saturating_sub(explained);
        if lacking > 0 {
            let without_disk = lacking.saturating_sub(partial.len());
            for (disk, verdict) in partial {
                finding.add(Some(disk), verdict);
            }
            (0..without_disk).for_each(|_| finding.add(None, Verdict::Missing));
        }
        finding
    }

    fn add(&mut self, disk: Option<DiskId>, verdict: Verdict) {
        let (kind, found_len) = match verdict {
            Verdict::Good => (ProblemKind::Misplaced, None),
            Verdict::Missing => (ProblemKind::Missing, None),
            Verdict::Short { len } => (ProblemKind::Short, Some(len)),
            Verdict::Corrupt => (ProblemKind::Corrupt, None),
        };
        self.bad.push(BadReplica {
            kind,
            pool: self.pool,
            chunk: self.chunk.chunk,
            disk,
            len: self.chunk.len,
            found_len,
            repaired: false,
            repair_error: None,
        });
    }

    /// Adds the answer of a disk outside the chunk's placement group.
    pub fn add_outsider(&mut self, disk: DiskId, verdict: Option<Verdict>) {
        match verdict {
            Some(Verdict::Good) => self.add(Some(disk), Verdict::Good),
            None if self.good == 0 => self.unasked.push(disk),
            _ => {}
        }
    }

    pub fn is_clean(&self) -> bool {
        self.bad.is_empty() && self.unasked.is_empty()
    }

    /// Whether the replicas that the group lacks should be searched for on other disks.
    pub fn needs_search(&self) -> bool {
        let is_missing = |replica: &BadReplica| replica.kind == ProblemKind::Missing;
        self.bad.iter().any(is_missing) || (self.good == 0 && !self.bad.is_empty())
    }

    pub fn has_misplaced(&self) -> bool {
        let mut kinds = self.bad.iter().map(|replica| replica.kind);
        kinds.any(|kind| kind == ProblemKind::Misplaced)
    }

    /// The state of the chunk's files, if they are affected, and the most serious problem.
    pub fn effect(&self) -> Option<(FileState, ProblemKind)> {
        let worst = self.bad.iter().map(|one| (!one.repaired, one.kind)).max();
        Some(match worst {
            _ if self.is_unsettled => return None,
            None if self.good == 0 => (FileState::Unavailable, ProblemKind::Unchecked),
            None => return None,
            Some((false, kind)) => (FileState::Repaired, kind),
            Some((true, kind)) if self.good > 0 => (FileState::Degraded, kind),
            Some((true, kind)) if self.has_misplaced() || !self.unasked.is_empty() => {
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
        for old in &mut self.bad {
            let is_unasked = old.disk.is_some_and(|disk| after.unasked.contains(&disk));
            old.repaired = !is_unasked && after.bad.iter().all(|new| new.disk != old.disk);
        }
        for new in after.bad {
            if self.bad.iter().all(|old| old.disk != new.disk) {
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
        let (mut row, mut verdicts, mut outside) = (Row::default(), Verdicts::new(), Vec::new());
        for (disk, word) in (1..).map(DiskId).zip(disks.split(' ')) {
            let verdict = match &word[1..] {
                "g" => Some(Verdict::Good),
                "m" => Some(Verdict::Missing),
                "s" => Some(Verdict::Short { len: 1 }),
                "c" => Some(Verdict::Corrupt),
                _ => None,
            };
            verdicts.extend(verdict.map(|verdict| (disk, verdict)));
            let (since, covers) = (Epoch(1), Vec::new());
            let member = |state| Some(Member { disk, state, since });
            match &word[..1] {
                "C" => row.members.push(member(MemberState::Complete)),
                "F" => row.members.push(member(MemberState::Filling)),
                "H" => row.holders.push(Holder { disk, covers }),
                "O" => outside.push((disk, verdict)),
                _ => row.members.push(None),
            }
        }
        let chunk = CommittedChunk {
            chunk: ChunkId(9),
            len: 2,
            crc: Crc(0),
        };
        let mut finding = Finding::of(PoolId(1), chunk, &row, &verdicts);
        for (disk, verdict) in outside {
            finding.add_outsider(disk, verdict);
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

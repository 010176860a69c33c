//! The table of what happens to everything that is attached to a directory. `docs/use/directory-settings.md` prints it, and
//! a test plays each of its cells.

/// Something that is attached to a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    Quota,
    /// An undelete period or a redundancy policy.
    Policy,
    Schedule,
    BucketSettings,
    /// The source of a mirror.
    Mirror,
    MachineGrant,
    Superuser,
    Cursor,
    /// The root of a mount.
    Mount,
}

/// Something that happens to a directory, or to one above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Rename,
    /// A rename, after which another directory takes the old path.
    Replacement,
    Removal,
    /// The undelete of a removal.
    Undelete,
    /// A restore from a snapshot in place.
    Rollback,
    /// A restore of the metadata to a time at which the attachment existed.
    MetadataRestore,
}

/// The effect of an [`Event`] on an [`Attachment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The attachment follows its directory. Another directory at the old path does not get it.
    Stays,
    /// The attachment has no effect while its directory is deleted.
    Rests,
    /// The attachment's users get an error until they start again.
    Fails,
    /// The attachment prevents the event.
    Refuses,
}

impl Attachment {
    /// All kinds.
    pub const ALL: [Attachment; 9] = [
        Attachment::Quota,
        Attachment::Policy,
        Attachment::Schedule,
        Attachment::BucketSettings,
        Attachment::Mirror,
        Attachment::MachineGrant,
        Attachment::Superuser,
        Attachment::Cursor,
        Attachment::Mount,
    ];

    /// The cell of the table. Each row names every event.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn outcome(self, event: Event) -> Outcome {
        use Event::{MetadataRestore, Removal, Rename, Replacement, Rollback, Undelete};
        match self {
            Attachment::Quota
            | Attachment::Policy
            | Attachment::Schedule
            | Attachment::BucketSettings
            | Attachment::MachineGrant
            | Attachment::Superuser => match event {
                Rename | Replacement | Undelete | Rollback | MetadataRestore => Outcome::Stays,
                Removal => Outcome::Rests,
            },
            // Its snapshots keep the directory.
            Attachment::Mirror => match event {
                Rename | Replacement | Rollback => Outcome::Stays,
                MetadataRestore => Outcome::Fails,
                Removal | Undelete => Outcome::Refuses,
            },
            Attachment::Cursor => match event {
                Rename | Rollback => Outcome::Stays,
                Replacement | Removal | Undelete | MetadataRestore => Outcome::Fails,
            },
            // The cluster does not know where mounts are, so a rollback replaces their roots like other directories.
            Attachment::Mount => match event {
                Rename | Replacement | Undelete | MetadataRestore => Outcome::Stays,
                Removal | Rollback => Outcome::Fails,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_prints_the_table() {
        use Event::*;
        let manual = include_str!("../../../../../docs/use/directory-settings.md");
        let rows = manual
            .lines()
            .skip_while(|line| !line.starts_with("| Attachment"));
        let rows = rows.skip(2).take_while(|line| line.starts_with('|'));
        let cells = |row: &str| row.split('|').skip(2).collect::<String>();
        let printed: Vec<String> = rows.map(|row| cells(row).replace(' ', "")).collect();
        let events = [
            Rename,
            Replacement,
            Removal,
            Undelete,
            Rollback,
            MetadataRestore,
        ];
        let row = |kind: Attachment| events.map(|event| format!("{:?}", kind.outcome(event)));
        assert_eq!(printed, Attachment::ALL.map(|kind| row(kind).concat()));
    }
}

//! Each kind of copy in a model folder: its agent dies after each step, and others write between
//! any two steps. All orders are tried, so this needs no seed.

use rackferry_agent_core::disks::Name::{Aside, Blank, Disk, Unfinished};
use rackferry_agent_core::disks::{Arrival, Copy, Left, Name, Step, may_have_written};

use super::arriving;
use super::folder::{Data, Folder, Image, Record, Use};

/// The inode of the copy that the rule is asked about.
const COPY: u32 = 1;
/// The inode of a placeholder or of an older copy.
const OLDER: u32 = 2;
/// The contents of the last whole copy of a disk.
const LAST: Data = Data::Whole(9);
/// The contents of a copy whose VM has a newer disk elsewhere, or may get one.
const OUTDATED: Data = Data::Whole(1);
/// So often the agent dies in one case, and so often somebody else acts.
const FAULTS: u8 = 2;

/// The names of images, with their inodes.
type Names = &'static [(Name, u32)];

/// A copy, its contents, its folder before, and its folder afterwards if nobody else acts.
type Case = (Copy, Data, Names, Names);

fn cases() -> Vec<Case> {
    let own = |stage| Copy::Arriving { has_placeholder: false, stage };
    let removed = |may_have_run, may_be_last| Arrival::Removed { may_have_run, may_be_last };
    let undone = |may_have_run| Arrival::Undone { may_have_run };
    let named = |has_moved, is_alive| Copy::Left(Left::Named { has_moved, is_alive });
    let expired = |is_pinned, is_settled| Copy::Left(Left::Expired { is_pinned, is_settled });
    let at_disk: Names = &[(Disk, COPY)];
    let hidden: Names = &[(Unfinished, COPY)];
    let aside: Names = &[(Aside, COPY)];
    let opened: Names = &[(Disk, COPY), (Blank, OLDER)];
    let behind_placeholder: Names = &[(Disk, OLDER), (Unfinished, COPY)];
    let older: Names = &[(Aside, OLDER)];
    let beside_placeholder: Names = &[(Disk, OLDER), (Aside, COPY)];
    vec![
        // A copy that arrives for a VM of the agent, or for a backup.
        (own(Arrival::Opened), Data::Blank, at_disk, hidden),
        (own(Arrival::Whole), OUTDATED, hidden, hidden),
        (own(Arrival::Committed), LAST, hidden, at_disk),
        (own(Arrival::Discarded), OUTDATED, hidden, &[]),
        (own(removed(false, false)), OUTDATED, at_disk, &[]),
        (own(removed(true, false)), LAST, hidden, hidden),
        (Copy::Departing(Disk), LAST, at_disk, aside),
        (Copy::Departing(Unfinished), LAST, hidden, aside),
        // A copy that arrives for a domain.
        (arriving(Arrival::Opened), Data::Blank, opened, behind_placeholder),
        (arriving(Arrival::Whole), OUTDATED, behind_placeholder, behind_placeholder),
        (arriving(Arrival::Committed), LAST, behind_placeholder, &[(Disk, COPY), (Aside, OLDER)]),
        (arriving(Arrival::Committed), LAST, hidden, at_disk),
        (arriving(removed(false, false)), Data::Blank, opened, &[]),
        (arriving(Arrival::Withdrawn), LAST, at_disk, hidden),
        (arriving(Arrival::Withdrawn), LAST, behind_placeholder, behind_placeholder),
        (arriving(removed(false, false)), OUTDATED, behind_placeholder, &[]),
        (arriving(removed(false, true)), LAST, behind_placeholder, hidden),
        (arriving(removed(false, true)), LAST, at_disk, at_disk),
        (arriving(removed(true, false)), Data::Partial, behind_placeholder, &[]),
        (arriving(removed(true, true)), LAST, behind_placeholder, hidden),
        (arriving(removed(true, false)), LAST, at_disk, at_disk),
        // The copy of a migration that is undone, and whose source may be lost.
        (own(undone(false)), Data::Partial, hidden, aside),
        (own(undone(false)), LAST, at_disk, aside),
        (own(undone(true)), LAST, hidden, aside),
        (own(undone(true)), LAST, at_disk, at_disk),
        (expired(may_have_written(false, true), true), LAST, aside, aside),
        (arriving(undone(false)), Data::Partial, behind_placeholder, beside_placeholder),
        (arriving(undone(false)), LAST, at_disk, aside),
        (arriving(undone(true)), LAST, behind_placeholder, beside_placeholder),
        (arriving(undone(true)), LAST, at_disk, at_disk),
        (expired(may_have_written(true, true), true), OUTDATED, aside, &[]),
        (arriving(removed(false, true)), Data::Partial, behind_placeholder, hidden),
        // The file of a shut-off domain, on its target and on its source.
        (Copy::Surplus, OUTDATED, aside, &[]),
        (Copy::Left(Left::Copied), LAST, at_disk, aside),
        // A left image.
        (named(true, true), OUTDATED, at_disk, aside),
        (named(false, true), LAST, at_disk, at_disk),
        (named(true, false), LAST, at_disk, at_disk),
        (expired(false, true), OUTDATED, aside, &[]),
        (expired(false, false), LAST, aside, aside),
        (expired(true, true), LAST, aside, aside),
        // A kept copy.
        (Copy::Kept, LAST, &[(Disk, COPY), (Aside, OLDER)], aside),
        (Copy::Recovered, LAST, aside, at_disk),
        (Copy::Recovered, LAST, at_disk, at_disk),
        (Copy::Kept, LAST, at_disk, aside),
        // The copy of a shared image that is given up, and an older file beside that image. The swap
        // has a rule of its own, which the simulation of protection runs.
        (Copy::Surplus, Data::Partial, aside, &[]),
        (Copy::Superseded, OUTDATED, older, &[]),
    ]
}

/// What somebody else does to the file of a name.
const DEEDS: [fn(&mut Option<Image>); 5] = [
    // A QEMU opens it, and has not written yet.
    |file| file.iter_mut().for_each(|image| image.used = Some(Use::Writes)),
    // A QEMU reads it as the base of an overlay.
    |file| file.iter_mut().for_each(|image| image.used = Some(Use::Reads)),
    // A tool writes it, and ends.
    |file| file.iter_mut().for_each(|image| image.write(Data::Theirs)),
    // A new file gets its name.
    |file| *file = Some(Image::new(7, Data::Theirs)),
    // A new file gets its name and its inode.
    |file| *file = file.map(|old| Image { writes: 7, ..Image::new(old.inode, Data::Theirs) }),
];

#[derive(Clone)]
struct Trial<'a> {
    case: &'a Case,
    record: &'a Record,
    folder: Folder,
    deaths: u8,
    deeds: u8,
}

impl Trial<'_> {
    /// Tries every way to go on from here.
    fn explore(mut self) -> Result<(), String> {
        let &(copy, _, _, after) = self.case;
        if self.deaths < FAULTS {
            let mut died = Self { deaths: self.deaths + 1, ..self.clone() };
            died.folder.end_run();
            died.explore()?;
        }
        // No definition has the hidden names, so only a lock protects their files.
        let opens = &DEEDS[..2];
        for (name, deeds) in
            [(Disk, &DEEDS[..]), (Aside, &DEEDS[..]), (Unfinished, opens), (Blank, opens)]
        {
            for deed in deeds.iter().filter(|_| self.deeds < FAULTS && !self.folder.is_locked(name))
            {
                let mut touched = Self { deeds: self.deeds + 1, ..self.clone() };
                deed(touched.folder.at(name));
                if touched.folder.get(name) != self.folder.get(name) {
                    touched.explore()?;
                }
            }
        }
        let (step, destroyed) = self.folder.step(copy, self.record);
        if destroyed.is_some_and(|it| it.used.is_some() || [LAST, Data::Theirs].contains(&it.data))
        {
            return Err(format!("{copy:?}: {step:?} destroys {destroyed:?}"));
        }
        let named = self.folder.get(Disk).map(|image| image.data);
        let is_naming = matches!(step, Step::Rename(_, Disk));
        if is_naming && named != Some(LAST) && named != Some(Data::Blank) {
            return Err(format!("{copy:?}: {step:?} names {named:?}"));
        }
        if !matches!(step, Step::Done | Step::Refuse(..)) {
            return self.explore();
        }
        let inode = |name| Some((name, self.folder.get(name)?.inode));
        let found = Vec::from_iter(Name::ALL.into_iter().filter_map(inode));
        if self.deeds == 0 && (found != after || !self.folder.displaced.is_empty()) {
            return Err(format!("{copy:?} leaves {:?}", self.folder));
        }
        Ok(())
    }
}

/// Gives the first step that breaks an invariant.
pub fn try_all() -> Result<(), String> {
    for case in &cases() {
        let &(copy, data, before, _) = case;
        let forerunner = match copy {
            Copy::Arriving { has_placeholder: true, .. } => Some(Disk),
            Copy::Kept | Copy::Surplus | Copy::Superseded => Some(Aside),
            _ => None,
        };
        let (mut folder, mut record) = (Folder::default(), Record::new(COPY, forerunner));
        for &(name, inode) in before {
            let other = if name == Aside { OUTDATED } else { Data::Blank };
            let image = Image::new(inode, if inode == COPY { data } else { other });
            record.seal(*folder.at(name).insert(image));
        }
        Trial { case, record: &record, folder, deaths: 0, deeds: 0 }.explore()?;
    }
    Ok(())
}

/// Plants each bug of the rule. Says what becomes of it, and whether [`try_all`] has found it.
#[cfg(feature = "planted-bugs")]
pub fn find_planted() -> impl Iterator<Item = (String, bool)> {
    use rackferry_agent_core::PlantedBug::{
        DeletesUnproven, DeletesUnsettled, NamesBeforeCommit, ReplacesUnproven,
    };

    [DeletesUnproven, ReplacesUnproven, NamesBeforeCommit, DeletesUnsettled].into_iter().map(
        |bug| {
            rackferry_agent_core::plant(Some(bug));
            let found = try_all().err();
            rackferry_agent_core::plant(None);
            let how = found.as_deref().unwrap_or("not found");
            (format!("{bug:?}, in the model folder: {how}"), found.is_some())
        },
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_last_whole_copy_survives_each_crash_and_each_foreign_write() {
        assert_eq!(super::try_all(), Ok(()));
    }
}

//! A small world in which an operator edits a definition while an agent gives it a bar, or removes
//! it. The agent's watch reads each version of libvirt's file at any later moment, and the agent's
//! own rule says what is saved.

use std::time::SystemTime;

use rackferry_agent_core::redefinition::{UNREAD, Version, overwritten};

use crate::dice::Dice;
use crate::invariants::Violation;

struct World {
    dice: Dice,
    /// libvirt's file; none while the domain is not defined.
    file: Option<Version>,
    /// How often libvirt has renamed a file into place since the watch began.
    replacements: u64,
    /// What the watch has read: at its start, and once for each replacement so far.
    seen: Vec<Option<Version>>,
    edits: u32,
}

pub fn play(seed: u64) -> Result<(), Violation> {
    let file = Some(Version { id: (0, SystemTime::UNIX_EPOCH), xml: "original".to_owned() });
    let seen = vec![file.clone()];
    let mut world = World { dice: Dice::new(seed), file, replacements: 0, seen, edits: 0 };
    world.meanwhile();
    let read = world.xml();
    world.meanwhile();
    let replaced = world.xml();
    if world.dice.chance(500) {
        world.define(read);
    } else {
        world.file = None;
    }
    let is_lost = replaced != "original" && replaced != world.xml();
    world.meanwhile();
    while world.look() {}
    if world.dice.chance(200) {
        world.edit();
    }
    world.seen.push(world.file.clone());

    let saved = overwritten(&world.seen);
    let is_told = saved.iter().any(|xml| *xml == replaced || xml.as_str() == UNREAD);
    if is_lost && !is_told || world.edits == 0 && !saved.is_empty() {
        let what = format!("the agent replaces {replaced}, sees {:?}, saves {saved:?}", world.seen);
        return Err(Violation { invariant: "edits kept", what });
    }
    Ok(())
}

impl World {
    fn xml(&self) -> String {
        self.file.as_ref().map(|it| it.xml.clone()).unwrap_or_default()
    }

    fn define(&mut self, xml: String) {
        self.replacements += 1;
        self.file = Some(Version { id: (self.replacements, SystemTime::UNIX_EPOCH), xml });
    }

    fn edit(&mut self) {
        self.edits += 1;
        self.define(format!("edit {}", self.edits));
    }

    /// False if the watch has no event left.
    fn look(&mut self) -> bool {
        let has_event = self.seen.len() as u64 <= self.replacements;
        if has_event {
            self.seen.push(self.file.clone());
        }
        has_event
    }

    /// What the operator and the watch do between two steps of the agent.
    fn meanwhile(&mut self) {
        for _ in 0..self.dice.below(4) {
            if self.dice.chance(400) {
                self.edit();
            } else {
                self.look();
            }
        }
    }
}

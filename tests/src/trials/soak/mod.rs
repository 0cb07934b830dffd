//! A site with an operator in it: the product's commands, faults, and `virsh`, mixed by a seed.
//!
//! One domain runs on three hosts with libvirt. Its guest confirms each flushed write to a client.
//! After each episode the site is repaired, and `judge` looks at the hosts.

mod bystander;
mod commands;
mod console;
mod faults;
mod hiccups;
mod judge;
mod ledger;
mod operator;
mod patience;
mod preparations;
mod schedule;
mod setup;
mod step;
mod storage;
mod tally;
mod traces;

use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rackferry_test_support::Wait;

use super::protect::client::Client;
use crate::lab::hold::{Hold, Point};
use crate::lab::rate::Rate;
use crate::lab::site::Site;
use crate::libvirt::Libvirt;
use bystander::Bystander;
use console::{Console, Copies};
use faults::Broken;
use operator::{Notes, Operator};
use patience::Patience;
use schedule::{Episode, Schedule};
pub use setup::run;
use step::{Act, Mode, Outcome, Role, Step};
use storage::{Layout, Storage};
use tally::Met;
pub use tally::Tally;

const VM: &str = "ledger";
/// A migration takes some seconds on such a link, so that steps meet it.
const LINK: Rate = Rate(50_000_000);
/// A repaired site comes to rest within this.
const REST_WITHIN: Patience = Patience::seconds(100);
/// The schedule goes on beside a command of the operator that takes longer.
const PROMPT_WITHIN: Wait = Wait::within(Duration::from_millis(2500)).every_ms(10);

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// It also chooses the kind of the disk, the number of coordinators, and whether there is a
    /// bystander.
    pub seed: u64,
    /// The disk is a clone at Ceph, whatever the seed. Few machines have Ceph installed.
    pub is_at_ceph: bool,
    /// Episodes that are left out, to repeat a later one sooner.
    pub skip: usize,
    pub episodes: usize,
    /// No episode begins after this.
    pub until: Option<Instant>,
    /// The folder of the programs, unless they are those of the lab's settings.
    pub programs: Option<PathBuf>,
    /// The site begins with these programs, and an episode before the others replaces them.
    pub upgrade_from: Option<PathBuf>,
    /// Where the daemons' logs are kept after a violation. Without it, their ends are printed.
    pub logs: Option<PathBuf>,
}

impl Options {
    fn layout(&self) -> Layout {
        if self.is_at_ceph { Layout::Ceph } else { Layout::of(self.seed) }
    }

    fn coordinators(&self) -> u8 {
        if self.seed % 4 == 3 { 3 } else { 1 }
    }

    fn has_bystander(&self) -> bool {
        self.seed % 3 == 2
    }

    /// The episodes with their numbers. The upgrade has none.
    fn episodes(&self) -> impl Iterator<Item = (Option<usize>, Episode)> {
        let schedule = || Schedule::of(self.seed).on(self.layout());
        let upgrade = self.upgrade_from.as_ref().map(|_| (None, schedule().upgrade()));
        let numbered = (0..).map(Some).zip(schedule());
        upgrade.into_iter().chain(numbered.skip(self.skip).take(self.episodes))
    }

    fn title(&self, number: Option<usize>, episode: &Episode) -> String {
        let Self { seed, .. } = *self;
        let which = number.map_or_else(|| "the upgrade".to_owned(), |it| format!("episode {it}"));
        let site = format!("{:?}, coordinators: {}", self.layout(), self.coordinators());
        format!("seed {seed} ({site}), {which}: {:?}", episode.steps)
    }

    /// A line for each episode.
    pub fn schedule(&self) -> Vec<String> {
        self.episodes().map(|(number, episode)| self.title(number, &episode)).collect()
    }
}

struct Soak<'a> {
    broken: Broken,
    bystander: Option<Bystander>,
    hold: Option<(Point, Hold)>,
    client: Client,
    site: Site<'a>,
    hosts: Vec<Libvirt<'a>>,
    consoles: Vec<Console>,
    storage: Storage<'a>,
    /// The programs that an upgrade installs.
    programs: PathBuf,
    has_holds: bool,
    /// The coordinator on which a point was armed last.
    armed_seat: u8,
    tally: &'a mut Tally,
    /// The host of each [`Role`] in this episode.
    roles: [usize; 3],
    began: Instant,
    history: History,
    notes: Notes,
    /// The operator's act that has not returned yet.
    pending: Option<Pending>,
    serial: u32,
    /// The operator has tried that in any episode so far.
    has_changed_disks: bool,
}

/// What the episode has ordered and caused so far.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// Migrations and evacuations that were ordered.
    moves: usize,
    is_post_copy: bool,
    /// The migration has been listed in its post-copy. Its guest may be too slow to show that.
    has_switched: bool,
    /// The mode in which a protection was ordered.
    protection: Option<Mode>,
    /// `protect` has exited with 0, and nobody has ended the protection.
    is_promised: bool,
    /// A fault or `cancel` may have rolled a migration back.
    is_disturbed: bool,
    /// A host or QEMU that the guest may have needed has ended.
    has_crashed: bool,
    /// The operator has forced a failover or a restart.
    is_forced: bool,
    /// The coordinators may have missed the domain's last change before a crash.
    is_unsaved: bool,
}

impl History {
    /// Another host may have gone on with the domain without asking its old one.
    fn may_be_replaced(self) -> bool {
        self.protection.is_some() || self.is_forced
    }
}

struct Pending {
    act: Act,
    met: Met,
    thread: JoinHandle<(Option<Outcome>, Notes)>,
}

impl Soak<'_> {
    fn run(&mut self, options: &Options) -> Result<()> {
        let mut home = 0;
        for (number, episode) in options.episodes() {
            if options.until.is_some_and(|until| Instant::now() > until) {
                break;
            }
            let peer = (home + 1 + episode.peer) % 3;
            self.roles = [home, peer, 3 - home - peer];
            let title = options.title(number, &episode);
            let hosts = [Role::Home, Role::Peer, Role::Third].map(|role| self.name(role));
            println!("{title}\n  home, peer and third host: {hosts:?}");
            let again = number.map_or_else(
                || "--episodes 0 --upgrade-from FOLDER".to_owned(),
                |number| format!("--skip {number} --episodes 1"),
            );
            home = self.play(&episode).inspect_err(|_| self.show()).with_context(|| {
                format!(
                    "{title}\nrepeat it: cargo xtask soak --seed {} {again}\nwhat is wrong",
                    options.seed
                )
            })?;
            self.tally.episodes += 1;
        }
        Ok(())
    }

    /// Returns the host that the domain runs on afterwards.
    fn play(&mut self, episode: &Episode) -> Result<usize> {
        (self.began, self.history) = (Instant::now(), History::default());
        // Later episodes must keep a change of the domain too.
        let Notes { description, has_spare, changed_at, .. } = std::mem::take(&mut self.notes);
        self.notes = Notes { description, has_spare, changed_at, ..Notes::default() };
        for &step in &episode.steps {
            self.step(step).with_context(|| format!("at {step:?}"))?;
        }
        self.tell("repair");
        let home = self.judge()?;
        self.tell(&format!("clean, on {}", self.consoles[home].name));
        Ok(home)
    }

    fn step(&mut self, step: Step) -> Result<()> {
        self.watch_bystander();
        let met = self.met();
        let outcome = match step {
            Step::Product(command) => self.command(command)?,
            Step::Fault(fault) => self.strike(fault)?.then_some(Outcome::Done),
            Step::Operator(act) => {
                self.act(act);
                None
            }
            Step::Mend(mend) => {
                self.tell(&format!("{step:?}"));
                return self.mend(mend);
            }
            Step::Arm(point) => return self.arm(point),
            Step::Held(otherwise) => return self.held(otherwise),
            Step::Reach(phase) => return self.reach(phase),
            Step::Confirm => {
                self.confirm();
                None
            }
            Step::SleepMs(ms) => {
                thread::sleep(Duration::from_millis(ms));
                None
            }
        };
        self.count(step, outcome, met);
        Ok(())
    }

    /// The operator does one thing at a time.
    fn act(&mut self, act: Act) {
        if self.pending.as_ref().is_some_and(|it| !it.thread.is_finished()) {
            return;
        }
        self.join();
        self.has_changed_disks |= act == Act::AttachDisk || act.switches_images();
        let (met, mut operator) = (self.met(), self.operator());
        let thread = thread::spawn(move || (operator.act(act), operator.notes));
        let has_returned = !act.may_wait() || PROMPT_WITHIN.sees(|| thread.is_finished());
        self.pending = Some(Pending { act, met, thread });
        if has_returned {
            self.join();
        }
    }

    fn join(&mut self) {
        let Some(Pending { act, met, thread }) = self.pending.take() else { return };
        // The act may wait for the end of a migration. The next mend of the links tries again.
        if let Some(at) = self.broken.crawling.filter(|_| act.may_wait() && !thread.is_finished())
            && let Err(why) = self.link(at).shape(LINK)
        {
            self.tell(&format!("the link still crawls: {why:#}"));
        }
        let outcome;
        (outcome, self.notes) = thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it));
        self.count(Step::Operator(act), outcome, met);
    }

    fn join_before_a_crash(&mut self) {
        if self.pending.as_ref().is_some_and(|it| it.act.switches_images()) {
            self.join();
        }
    }

    fn operator(&mut self) -> Operator {
        self.serial += 1;
        Operator {
            hosts: self.consoles.clone(),
            roles: self.roles,
            paths: self.storage.paths.clone(),
            history: self.history,
            ran_last: self.ran_last(),
            serial: self.serial,
            notes: self.notes.clone(),
        }
    }

    /// The operator ends a repair before the image is needed, or its host is switched off.
    fn close_nbd(&mut self) {
        if self.notes.nbd.is_some() {
            self.join();
            self.act(Act::Nbd);
        }
    }

    fn met(&self) -> Met {
        let has_two = self.consoles.iter().filter_map(Console::qemu).count() > 1;
        let checkpoints = has_two && self.history.protection.is_some();
        let has_moved = self.history.has_switched || self.ran_last() == self.host(Role::Peer);
        Met {
            migration: has_two && !checkpoints,
            post_copy: has_two && self.history.is_post_copy && has_moved,
            checkpoints,
            hold: self.hold.as_ref().is_some_and(|(_, hold)| hold.is_reached()),
        }
    }

    fn count(&mut self, step: Step, outcome: Option<Outcome>, met: Met) {
        if let Some((kind, outcome)) = step.kind().zip(outcome) {
            self.tell(&format!("{step:?}: {outcome:?}"));
            self.tally.count(kind, outcome != Outcome::Done, met);
        }
    }

    /// Prints a line with the time of day, by which it is found in the daemons' logs.
    fn tell(&self, text: &str) {
        let ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let (hour, minute, second) = (ms / 3_600_000 % 24, ms / 60_000 % 60, ms / 1000 % 60);
        let entry = self.client.answers().last().map_or(0, |answer| answer.on_disk);
        println!("  {hour:02}:{minute:02}:{second:02}.{:03} entry {entry}: {text}", ms % 1000);
    }

    /// Prints the state in which a violation has left the site.
    fn show(&self) {
        println!("  copies: {:?}", Copies::on(&self.consoles).0);
        println!("  {:?}: {:?}", self.bystander, Copies::on(&self.bystander_consoles()).0);
        for (at, host) in self.consoles.iter().enumerate() {
            let files = self.files(at).unwrap_or_default().into_iter().map(|(_, name)| name);
            let files: Vec<_> = files.collect();
            println!("  {}: is defined: {}; files: {files:?}", host.name, host.is_defined());
        }
        println!("  {:?}\n  {:?}", self.history, self.notes);
        println!("  migration: {:?}", self.unended().map(|it| it.map(|it| it.to_string())));
        println!("  doctor: {:?}", self.doctor());
        let log = self.site.lab().heartbeats().log(VM);
        println!("  console: {:?}", &log.lines()[log.lines().len().saturating_sub(5)..]);
    }

    fn host(&self, role: Role) -> usize {
        self.roles[role as usize]
    }

    fn name(&self, role: Role) -> String {
        self.consoles[self.host(role)].name.clone()
    }

    /// The host whose console has shown the guest last.
    fn ran_last(&self) -> usize {
        let name = self.site.lab().heartbeats().host_of(VM);
        self.consoles.iter().position(|it| name.as_ref() == Some(&it.name)).unwrap_or_default()
    }
}

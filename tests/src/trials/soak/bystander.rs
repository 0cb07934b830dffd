//! A second domain, which only evacuations and `recover` are told to move. It has no operating
//! system and no disk, so it costs little. Nothing but the end of its host may end it.

use std::time::Instant;

use anyhow::{Result, bail, ensure};

use super::console::{Console, Copies};
use super::patience::pause;
use super::step::Outcome;
use super::{REST_WITHIN, Soak};
use crate::libvirt::bare;

pub const BYSTANDER: &str = "bystander";

#[derive(Clone, Copy, Debug, Default)]
pub struct Bystander {
    /// The host on which it last had its only QEMU.
    pub ran_last: usize,
    /// A fault has ended a host on which it had a QEMU.
    may_have_ended: bool,
}

impl Soak<'_> {
    pub(super) fn start_bystander(&mut self) -> Result<()> {
        self.hosts[0].start_xml(BYSTANDER, &bare::domain(self.site.lab(), BYSTANDER, ""))?;
        self.bystander = Some(Bystander::default());
        Ok(())
    }

    pub(super) fn bystander_consoles(&self) -> Vec<Console> {
        self.consoles.iter().map(|host| host.showing(BYSTANDER)).collect()
    }

    pub(super) fn watch_bystander(&mut self) {
        let hosts = self.bystander_consoles();
        let qemus: Vec<_> = (0..hosts.len()).filter(|at| hosts[*at].qemu().is_some()).collect();
        if let (Some(bystander), &[at]) = (&mut self.bystander, &qemus[..]) {
            bystander.ran_last = at;
        }
    }

    /// To be called before a fault ends a host.
    pub(super) fn excuse_bystander(&mut self, at: usize) {
        if let Some(bystander) = &mut self.bystander {
            bystander.may_have_ended |= self.consoles[at].showing(BYSTANDER).qemu().is_some();
        }
    }

    /// Waits until it has one QEMU, which runs. The operator starts it if it has ended for a reason.
    pub(super) fn bring_bystander_up(&mut self) -> Result<()> {
        let (began, hosts) = (Instant::now(), self.bystander_consoles());
        loop {
            self.watch_bystander();
            let Some(Bystander { ran_last, may_have_ended }) = self.bystander else {
                return Ok(());
            };
            let copies = Copies::on(&hosts);
            if copies.0.len() == 1 && copies.running().len() == 1 {
                self.bystander = Some(Bystander { ran_last, may_have_ended: false });
                return Ok(());
            }
            ensure!(copies.running().len() < 2, "the bystander runs twice");
            ensure!(
                may_have_ended || !copies.0.is_empty(),
                "the bystander has ended without a reason"
            );
            if REST_WITHIN.is_over(began) {
                bail!("the bystander does not come to rest: {copies:?}");
            }
            let problems = self.doctor()?;
            self.follow(&problems)?;
            if hosts.iter().all(|host| host.qemu().is_none()) && self.unended()?.is_none() {
                let defined =
                    [&hosts[ran_last]].into_iter().chain(&hosts).find(|it| it.is_defined());
                let Some(host) = defined else { bail!("the bystander has lost its definition") };
                let done = Outcome::of(host.virsh(&format!("start {BYSTANDER}")));
                self.tell(&format!("the bystander is started on {}: {done:?}", host.name));
            }
            pause(began);
        }
    }

    /// Only the host on which it runs may have its definition, and that one must.
    pub(super) fn traces_of_bystander(&self) -> Vec<String> {
        let hosts = self.bystander_consoles().into_iter();
        let hosts = hosts.filter(|host| host.is_defined() != host.qemu().is_some());
        hosts
            .map(|host| format!("a stray definition or QEMU of the bystander on {}", host.name))
            .collect()
    }
}

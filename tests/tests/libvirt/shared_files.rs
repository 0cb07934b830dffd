//! Protected VMs whose disks are files on shared storage.
//!
//! Invariant: the guest finds its own last writes on both disks, and they are under the defined
//! names. In the end those have their owner, mode, link and base, and no copy is left.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rackferry_tests::Lab;
use rackferry_tests::lab::mounts;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt, QEMU_USER};
use rackferry_tests::procs::{Process, shell};
use rackferry_tests::trials::faults::strike::qemus;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::CHECK;
use super::power::{NAME, xml};
use crate::common::{libvirt_lab, two_libvirts};

/// Counts in the second sector of two disks, and stops if one has another count than it wrote.
#[rustfmt::skip]
pub(super) const GUEST: &[u8] = &[
    0x31, 0xf6,         // 0: xor si,si
    0x8e, 0xde,         // 2: mov ds,si
    0x8e, 0xc6,         // 4: mov es,si
    0xbb, 0x00, 0x80,   // 6: mov bx,0x8000
    0xb9, 0x02, 0x00,   // 9: mov cx,0x2
    0xfb,               // c: sti
    0xba, 0x80, 0x00,   // d: mov dx,0x80
    0xb8, 0x01, 0x02,   // 10: mov ax,0x201
    0xcd, 0x13,         // 13: int 0x13
    0x85, 0xf6,         // 15: test si,si
    0x74, 0x04,         // 17: je 1d
    0x39, 0x3f,         // 19: cmp [bx],di
    0x75, 0xfe,         // 1b: jne 1b
    0x80, 0xfa, 0x80,   // 1d: cmp dl,0x80
    0x0f, 0x44, 0x3f,   // 20: cmove di,[bx]
    0x8d, 0x45, 0x01,   // 23: lea ax,[di+0x1]
    0x89, 0x07,         // 26: mov [bx],ax
    0xb8, 0x01, 0x03,   // 28: mov ax,0x301
    0xcd, 0x13,         // 2b: int 0x13
    0x42,               // 2d: inc dx
    0x80, 0xfa, 0x82,   // 2e: cmp dl,0x82
    0x72, 0xdd,         // 31: jb 10
    0x47,               // 33: inc di
    0xbe, 0x01, 0x00,   // 34: mov si,0x1
    0xf4,               // 37: hlt
    0xeb, 0xd3,         // 38: jmp d
];
const HOSTS: [&str; 2] = ["a-1", "b-1"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Domain,
    /// A domain whose second disk is local.
    Mixed,
    /// A domain with shared UEFI variables, which does not boot the guest.
    Uefi,
    Own,
}

struct Pair<'a> {
    site: Site<'a>,
    hosts: [Libvirt<'a>; 2],
    kind: Kind,
    /// The storage as its server has it.
    stored: PathBuf,
    /// A backup's agent was killed, so nothing may prove who has written its copies last.
    may_keep_copies: bool,
    _server: Process,
}

fn with_pair(kind: Kind, test: impl FnOnce(&mut Pair<'_>)) {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut pair = Pair::start(&lab, kind);
    test(&mut pair);
    pair.unprotect();
    drop(pair);
    lab.down().unwrap();
}

impl<'a> Pair<'a> {
    fn start(lab: &'a Lab, kind: Kind) -> Self {
        let [stored, shared] = ["stored", "shared"].map(|name| lab.folder().join(name));
        fs::create_dir(&stored).unwrap();
        let boot = File::create(stored.join("real")).unwrap();
        boot.set_len(1 << 20).unwrap();
        boot.write_all_at(GUEST, 0).unwrap();
        boot.write_all_at(&[0x55, 0xaa], 510).unwrap();
        boot.set_permissions(Permissions::from_mode(0o640)).unwrap();
        symlink("real", stored.join("web.img")).unwrap();
        let overlay = r#"cd "$0"; truncate -s 64K base; yes | head -c 960K >>base; qemu-img create -f qcow2 -F raw -b base top"#;
        shell(overlay, &[&stored]).unwrap();
        let _server = mounts::share(lab, &stored, &shared).unwrap();
        let hosts = two_libvirts(lab);
        let site = Site::up(lab, Settings::with_libvirt()).unwrap();
        let shared = shared.to_str().unwrap();
        if kind == Kind::Own {
            let spec = format!(
                "name = '{NAME}'\naccel = 'tcg'\nmemory = '64MiB'\n[[disk]]\npath = '{shared}/web.img'\n\
                 [[disk]]\npath = '{shared}/top'\nformat = 'qcow2'"
            );
            site.start_spec(lab.host("a", 1), NAME, &spec).unwrap();
        } else {
            let [local, _] = hosts.each_ref().map(|host| host.disks().unwrap());
            shell(r#"qemu-img create -f qcow2 "$0/top" 1M"#, &[&local]).unwrap();
            let folder = if kind == Kind::Mixed { libvirt::DISKS } else { shared };
            let second = format!(
                "<boot order='1'/></disk><disk type='file'><driver type='qcow2'/>\
                 <source file='{folder}/top'/><target dev='vdb'/><boot order='2'/></disk>"
            );
            let mut domain = xml(lab).replace(libvirt::DISKS, shared).replace("</disk>", &second);
            if kind == Kind::Uefi {
                fs::copy("/usr/share/OVMF/OVMF_VARS.fd", stored.join("vars")).unwrap();
                let flash = format!(
                    "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE.fd</loader>\
                     <nvram>{shared}/vars</nvram></os>"
                );
                domain = domain.replace("</os>", &flash);
            }
            hosts[0].start_xml(NAME, &domain).unwrap();
        }
        site.wait_listed(&[NAME]).unwrap();
        site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
        let pair = Self { site, hosts, kind, stored, may_keep_copies: false, _server };
        pair.counts();
        pair
    }

    fn wait(&self, what: &str, is_so: impl Fn() -> bool) {
        let deadline = Instant::now() + CHECK;
        while !is_so() {
            let logs = || [0, 1].map(|at| self.log(at)).join("\n");
            assert!(Instant::now() < deadline, "{}\nnot {what}: {:?}", logs(), self.extras());
            sleep(Duration::from_millis(100));
        }
    }

    fn log(&self, host: usize) -> String {
        self.site.lab().printed(&format!("agent-{}", HOSTS[host]))
    }

    fn count(&self) -> u16 {
        let mut count = [0; 2];
        // FUSE hides an open file before it renames another one to its name.
        let Ok(image) = File::open(self.stored.join("web.img")) else { return 0 };
        image.read_exact_at(&mut count, 512).unwrap();
        u16::from_le_bytes(count)
    }

    fn counts(&self) {
        let before = self.count();
        self.wait("counting", || self.kind == Kind::Uefi || self.count() > before + 3);
    }

    fn view(&self) -> Value {
        self.site.cli_json(&["protection", "list"]).unwrap()["protections"][0].clone()
    }

    /// Waits for a backup, and gives the primary's host.
    fn protected(&self) -> usize {
        self.wait("protected", || self.view()["state"] == "protected");
        self.counts();
        usize::from(self.view()["host"] == HOSTS[1])
    }

    fn taken_over(&self, by: usize) {
        self.wait("taken over", || {
            let view = self.view();
            view["host"] == HOSTS[by] && view["state"] != "failing_over"
        });
        self.counts();
    }

    /// The files that Rackferry has added.
    fn extras(&self) -> Vec<String> {
        let names = fs::read_dir(&self.stored).unwrap().map(|it| it.unwrap().file_name());
        names.map(|it| it.into_string().unwrap()).filter(|it| it.contains("rackferry")).collect()
    }

    fn cut_power(&mut self, host: usize) {
        self.site.kill_agent(HOSTS[host]).unwrap();
        self.hosts[host].cut_power().unwrap();
        if self.kind == Kind::Own {
            self.kill_qemu(host);
        }
    }

    fn kill_qemu(&self, host: usize) {
        for qemu in qemus(self.site.lab()).unwrap().iter().filter(|it| it.host == HOSTS[host]) {
            kill_process(qemu.pid, Signal::KILL).unwrap();
        }
    }

    fn power_on(&mut self, host: usize) {
        self.hosts[host].boot_again().unwrap();
        self.site.start_agent(HOSTS[host]).unwrap();
    }

    fn fail_over_and_back(&mut self) {
        self.cut_power(0);
        self.taken_over(1);
        self.power_on(0);
        assert_eq!(self.protected(), 1);
        self.site.cli_json(&["failover", NAME]).unwrap();
        assert_eq!(self.protected(), 0);
        assert_eq!(self.site.lab().fallbacks(), [""; 0]);
    }

    fn survive_faults(&mut self) {
        let lab = self.site.lab();
        let ports = [lab.host("a", 1).port()];
        lab.management().part(&ports).unwrap();
        lab.core().cut().unwrap();
        self.taken_over(1);
        lab.core().heal().unwrap();
        lab.management().join(&ports).unwrap();
        assert_eq!(self.protected(), 1);
        self.kill_qemu(1);
        self.taken_over(0);
        for (step, is_backup) in
            [("state=handed_over", false), ("loading the last", true), ("state=loaded", true)]
        {
            let victim = self.protected() ^ usize::from(is_backup);
            let before = self.log(victim).len();
            let agent = self.site.agent(HOSTS[victim]).unwrap();
            let mut order = vec!["migrate", NAME, "--detach", "--to"];
            order.push(HOSTS[victim ^ usize::from(!is_backup)]);
            self.site.cli_json(&order).unwrap();
            let deadline = Instant::now() + CHECK;
            while !self.log(victim)[before..].contains(step) {
                assert!(Instant::now() < deadline, "{step} does not come: {}", self.log(victim));
                sleep(Duration::from_millis(1));
            }
            agent.signal(Signal::KILL).unwrap();
            self.site.kill_agent(HOSTS[victim]).unwrap();
            self.site.start_agent(HOSTS[victim]).unwrap();
        }
        self.protected();
        self.may_keep_copies = true;
    }

    /// The backup is lost, and the primary after it.
    fn recover(&mut self) {
        self.site.cli_json(&["failover", NAME]).unwrap();
        assert_eq!(self.protected(), 1);
        self.cut_power(0);
        let copies = Vec::from_iter(self.extras().into_iter().filter(|it| it.contains("-copy-")));
        self.wait("alone", || self.view()["backup_host"].is_null());
        self.counts();
        self.cut_power(1);
        let last = self.count();
        self.power_on(0);
        self.site.wait_connected(1).unwrap();
        // The agent of a lab closes its connection, as in a crash.
        let outcome = self.site.cli_json(&["recover", HOSTS[1], "--force", "--as-saved"]).unwrap();
        assert!(outcome["restarts"][0]["reason"] == "" && self.count() >= last, "{outcome:#}");
        self.counts();
        self.power_on(1);
        assert_eq!(self.protected(), 0);
        // Nothing proves who has written the lost backup's copies in its last second.
        for name in self.extras().iter().filter(|it| copies.iter().any(|copy| it.starts_with(copy)))
        {
            let doctor = || self.site.cli_outcome(&["doctor"]).unwrap().to_string();
            self.wait("named", || doctor().contains(name));
            fs::remove_file(self.stored.join(name)).unwrap();
        }
    }

    /// Deletes the copies of shared files that `doctor` leaves to the operator.
    fn delete_named_copies(&self) {
        let doctor = self.site.cli_outcome(&["doctor"]).unwrap().to_string();
        for name in self.extras().iter().filter(|it| it.contains("-copy-") && doctor.contains(*it))
        {
            fs::remove_file(self.stored.join(name)).unwrap();
        }
    }

    fn unprotect(&self) {
        self.site.cli_json(&["unprotect", NAME]).unwrap();
        let may_stay = |name: &String| {
            name.ends_with("-stale") || self.kind == Kind::Mixed && name.ends_with("-backup")
        };
        self.wait("tidy", || {
            if self.may_keep_copies {
                self.delete_named_copies();
            }
            self.extras().iter().all(may_stay)
        });
        self.counts();
        let image = self.stored.join("web.img");
        let about = image.metadata().unwrap();
        let owner = if self.kind == Kind::Own { 0 } else { QEMU_USER };
        assert_eq!((image.is_symlink(), about.uid(), about.mode() & 0o777), (true, owner, 0o640));
        shell(r#"qemu-img info -U "$0/top" | grep 'backing file: base '"#, &[&self.stored])
            .unwrap();
        // The guest writes only to the first cluster.
        shell(
            r#"qemu-img map -U "$0/top" | grep -E '0xf0000 .*base$|0x100000 .*base$'"#,
            &[&self.stored],
        )
        .unwrap();
        for qemu in qemus(self.site.lab()).unwrap() {
            let mounts = fs::read_to_string(format!("/proc/{}/mounts", qemu.pid.as_raw_nonzero()));
            assert!(!mounts.unwrap().contains("/shared/real"));
        }
    }
}

#[test]
fn a_domain_fails_over_and_back() {
    with_pair(Kind::Domain, |pair| pair.fail_over_and_back());
}

#[test]
#[ignore = "takes a minute: three labs"]
fn own_vms_local_disks_and_shared_variables_fail_over_too() {
    with_pair(Kind::Own, |pair| pair.fail_over_and_back());
    with_pair(Kind::Mixed, |pair| pair.fail_over_and_back());
    with_pair(Kind::Uefi, |pair| {
        pair.fail_over_and_back();
        assert!(pair.extras().contains(&"vars.rackferry-stale".to_owned()));
    });
}

#[test]
#[ignore = "takes minutes: a cut, and kills at each step of a failover"]
fn the_disks_fit_the_guest_after_cuts_and_kills() {
    for kind in [Kind::Domain, Kind::Own] {
        with_pair(kind, |pair| pair.survive_faults());
    }
}

#[test]
#[ignore = "takes a minute: both hosts lose power"]
fn a_vm_without_its_backup_is_restarted_from_the_images() {
    for kind in [Kind::Domain, Kind::Own] {
        with_pair(kind, |pair| pair.recover());
    }
}

//! Refuses the network disks that nothing proves to be a VM's own, if the host's settings say so
//! (decision 225).
//!
//! **Invariant:** with `unproved_disks = "refuse"`, a VM comes only if each network disk that
//! [matters](Remote::matters) has the same ID here and has been opened here, or is at a Ceph for which
//! the operator vouches.

use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_proto::v1::{Finding, FindingCode, NetworkDisk, Severity};

use super::blocks;
use super::network_disks::{not_compared, without_list};
use crate::config::{Config, UnprovedDisks};

const COMPARE: &str = "give both hosts a current agent, the programs rbd and rados, and a secret that is \
    not private; or, if all hosts reach the same Ceph with the same rights";
const ELSEWHERE: &str = "make sure that all hosts reach the same storage under its name, and not a copy; \
    then set unproved_disks = \"warn\" at the top of this host's agent.toml";

/// Which unproved disks a host refuses. By default it only warns of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Strictness {
    at_ceph: bool,
    elsewhere: bool,
    is_restart: bool,
}

impl Strictness {
    /// For a move.
    pub fn of(config: &Config) -> Self {
        let refuses = config.unproved_disks == UnprovedDisks::Refuse;
        let same_ceph = config.libvirt.as_ref().is_some_and(|it| it.same_ceph);
        Self { at_ceph: refuses && !same_ceph, elsewhere: refuses, is_restart: false }
    }

    /// For a restart. No source shows then that the names still lead to the VM's own images.
    pub fn of_restart(config: &Config) -> Self {
        let Self { at_ceph, elsewhere, .. } = Self::of(config);
        let lasting_names = config.libvirt.as_ref().is_some_and(|it| it.lasting_names);
        Self { at_ceph: at_ceph || elsewhere && !lasting_names, elsewhere, is_restart: true }
    }

    /// Turns a warning that this host could not try or compare an image into its refusal. Only for
    /// images at Ceph, because [`Self::refusals`] has all others.
    pub fn judge(self, image: &Remote, finding: Finding) -> Finding {
        if image.matters() && image.protocol == "rbd" {
            self.judge_at_ceph(finding)
        } else {
            finding
        }
    }

    /// The same for an image at Ceph that is known to matter.
    pub fn judge_at_ceph(self, finding: Finding) -> Finding {
        let warning = (finding.severity() == Severity::Warns).then_some(&finding);
        warning.and_then(|it| self.refusal(true, it)).unwrap_or(finding)
    }

    /// Refuses the disks of which their source has `told` no ID. `xml` is empty without libvirt.
    pub fn refusals(self, xml: &str, told: &[NetworkDisk]) -> Vec<Finding> {
        // Other checks report an XML that is not understood.
        let images = remotes(xml).unwrap_or_default();
        let matters = |disk: &&NetworkDisk| {
            let mut named = images.iter().filter(|it| it.to_string() == disk.label).peekable();
            // Nothing says how a VM uses a disk that this XML lacks.
            named.peek().is_none() || named.any(Remote::matters)
        };
        let without_id = told.iter().filter(|disk| disk.image_id.is_empty()).filter(matters);
        let without_id = without_id.map(|it| (it.ceph.is_some(), not_compared(it, &it.why_no_id)));
        let is_untold = |image: &&Remote| told.iter().all(|it| it.label != image.to_string());
        let untold = images.iter().filter(|it| it.matters()).filter(is_untold);
        let untold = untold.map(|it| (it.protocol == "rbd", without_list(it)));
        let all = without_id.chain(untold);
        all.filter_map(|(is_at_ceph, warning)| self.refusal(is_at_ceph, &warning)).collect()
    }

    fn refusal(self, is_at_ceph: bool, warning: &Finding) -> Option<Finding> {
        let word = match self.is_restart {
            true => ", and no other image has got its name, set same_ceph = true and lasting_names",
            false => ", set same_ceph",
        };
        let (is_due, fix) = match is_at_ceph {
            true => (
                self.at_ceph,
                format!("{COMPARE}{word} = true under [libvirt] in this host's agent.toml"),
            ),
            false => (self.elsewhere, ELSEWHERE.to_owned()),
        };
        let cause = format!("this host refuses unproved disks, and {}", warning.cause);
        is_due.then(|| blocks(FindingCode::Policy, cause, fix))
    }
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::CephImage;

    use super::super::warns;
    use super::*;

    const ALL: Strictness = Strictness { at_ceph: true, elsewhere: true, is_restart: false };
    const SAME_CEPH: Strictness = Strictness { at_ceph: false, elsewhere: true, is_restart: false };

    fn domain(protocol: &str, more: &str) -> String {
        format!(
            "<domain><devices><disk><source protocol='{protocol}' name='a/b'/>{more}
            <target dev='vda'/></disk></devices></domain>"
        )
    }

    fn told(protocol: &str, id: &str) -> Vec<NetworkDisk> {
        let ceph = (protocol == "rbd").then(CephImage::default);
        let label = format!("vda ({protocol} a/b)");
        vec![NetworkDisk { label, ceph, image_id: id.to_owned(), ..Default::default() }]
    }

    #[test]
    fn a_disk_that_matters_needs_an_id_or_the_operators_word() {
        let base = "<domain><devices><disk><source file='/a'/><backingStore>
            <source protocol='nbd' name='a/b'/></backingStore><target dev='vda'/></disk></devices></domain>";
        let read = "<readonly/>";
        for (case, xml, told, expected) in [
            ("an ID", domain("rbd", ""), told("rbd", "7"), [0, 0]),
            ("a hidden ID", domain("rbd", ""), told("rbd", ""), [1, 0]),
            ("iSCSI", domain("iscsi", ""), told("iscsi", ""), [1, 1]),
            ("a CD-ROM", domain("nbd", read), told("nbd", ""), [0, 0]),
            ("an older source", domain("rbd", ""), Vec::new(), [1, 0]),
            ("its CD-ROM", domain("rbd", read), Vec::new(), [0, 0]),
            ("its base", base.to_owned(), Vec::new(), [1, 1]),
            ("an argument of QEMU", String::new(), told("nbd", ""), [1, 1]),
        ] {
            assert_eq!(
                [ALL, SAME_CEPH].map(|it| it.refusals(&xml, &told).len()),
                expected,
                "{case}"
            );
            assert_eq!(Strictness::default().refusals(&xml, &told), [], "{case}");
        }
    }

    #[test]
    fn a_restart_without_an_id_needs_the_word_for_the_names_too() {
        for (words, expected) in [
            ("", [1, 1]),
            ("same_ceph = true", [0, 1]),
            ("lasting_names = true", [1, 1]),
            ("same_ceph = true\nlasting_names = true", [0, 0]),
        ] {
            let text = format!(
                "host = 'a'\nrack = 'a'\ncoordinator = 'c:1'\nlisten = '127.0.0.1:1'\nstate_dir = '/s'
                 guest_memory_mib = 1\nunproved_disks = 'refuse'\n[libvirt]\n{words}"
            );
            let config = toml::from_str(&text).unwrap();
            let refusals = |it: Strictness| it.refusals(&domain("rbd", ""), &told("rbd", "")).len();
            let found = [Strictness::of(&config), Strictness::of_restart(&config)].map(refusals);
            assert_eq!(found, expected, "{words}");
        }
    }

    #[test]
    fn an_image_at_ceph_that_was_not_tried_is_refused() {
        let warning = warns(FindingCode::File, "the secret is private", "");
        for (strictness, more, expected) in [
            (ALL, "", Severity::Blocks),
            (ALL, "<readonly/>", Severity::Warns),
            (SAME_CEPH, "", Severity::Warns),
            (Strictness::default(), "", Severity::Warns),
        ] {
            let image = &remotes(&domain("rbd", more)).unwrap()[0];
            let judged = strictness.judge(image, warning.clone());
            assert_eq!(judged.severity(), expected, "{strictness:?} {more}");
            assert!(judged.cause.ends_with("the secret is private"));
        }
    }
}

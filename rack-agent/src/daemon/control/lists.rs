//! Lists of VMs, as one stream sends them. Specs and properties of CPUs are most of a list and
//! hardly change: a stream sends them once, if its coordinator understands that. No message is
//! larger than coordinators take.

use std::collections::HashMap;
use std::iter::once;
use std::mem::{replace, take};

use prost::Message;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::{Hello, HostDetails, HostReport, VmDetails, VmState};

/// A message takes at most so much of the 4 MiB that gRPC allows.
const MESSAGE_BYTES: usize = 3 << 20;

/// What one stream has sent of VMs.
#[derive(Debug, Default)]
pub struct Lists {
    /// The coordinator knows what reports leave out.
    apart: bool,
    sent: HashMap<String, VmDetails>,
}

impl Lists {
    /// The lists of a stream, and its first messages. What an introduction has no room for follows
    /// it.
    pub fn begin(mut hello: Hello) -> (Self, Vec<Up>) {
        let details = part(&mut hello.vms);
        let sent = details.iter().map(|one| (one.vm.clone(), one.clone())).collect();
        let size = hello.encoded_len();
        let left = put_back(&mut hello.vms, details, size);
        let inline = hello.vms.len() - left.len();
        hello.vms[inline..].iter_mut().for_each(|vm| vm.details_apart = true);
        let messages = once(Up::Hello(hello)).chain(packed(left)).collect();
        (Self { apart: false, sent }, messages)
    }

    /// The coordinator has said whether it knows what reports leave out.
    pub fn welcomed(&mut self, apart: bool) {
        self.apart = apart;
    }

    /// The messages of a report. For a coordinator that knows nothing of what is left out, the last
    /// VMs of a report that is too large have no specs: it takes them for not known.
    pub fn report(&mut self, mut report: HostReport) -> Vec<Up> {
        let details = part(&mut report.vms);
        if !self.apart {
            let size = report.encoded_len();
            put_back(&mut report.vms, details, size);
            return vec![Up::HostReport(report)];
        }
        // What is not listed is forgotten at both ends: a VM that comes back under its name is
        // another one.
        let mut before = take(&mut self.sent);
        let mut news = Vec::new();
        for one in details {
            if before.remove(&one.vm).as_ref() != Some(&one) {
                news.push(one.clone());
            }
            self.sent.insert(one.vm.clone(), one);
        }
        report.vms.iter_mut().for_each(|vm| vm.details_apart = true);
        packed(news).into_iter().chain(once(Up::HostReport(report))).collect()
    }
}

/// Takes the details out of a list.
fn part(vms: &mut [VmState]) -> Vec<VmDetails> {
    let parted = vms.iter_mut().map(|vm| VmDetails {
        vm: vm.name.clone(),
        spec_toml: take(&mut vm.spec_toml),
        cpu_properties: take(&mut vm.cpu_properties),
    });
    parted.collect()
}

/// Puts as many details back into their list as its message, of this size without them, has room
/// for; returns the others.
fn put_back(vms: &mut [VmState], mut details: Vec<VmDetails>, size: usize) -> Vec<VmDetails> {
    let left = details.split_off(fitting(&details, MESSAGE_BYTES.saturating_sub(size)));
    for (vm, one) in vms.iter_mut().zip(details) {
        (vm.spec_toml, vm.cpu_properties) = (one.spec_toml, one.cpu_properties);
    }
    left
}

/// As few messages as these details need.
fn packed(mut details: Vec<VmDetails>) -> Vec<Up> {
    let mut messages = Vec::new();
    while !details.is_empty() {
        let rest = details.split_off(fitting(&details, MESSAGE_BYTES).max(1));
        let vms = replace(&mut details, rest);
        messages.push(Up::HostDetails(HostDetails { vms }));
    }
    messages
}

/// How many of the first ones have room.
fn fitting(details: &[VmDetails], mut room: usize) -> usize {
    let fits = |one: &&VmDetails| {
        let size = one.encoded_len();
        let fits = size <= room;
        room = room.saturating_sub(size);
        fits
    };
    details.iter().take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::RunState;

    use super::*;

    const VMS: usize = 2000;
    /// What gRPC takes unless it is told otherwise.
    const GRPC_BYTES: usize = 4 << 20;

    /// As an agent lists a VM that runs: with a spec of 1 KB, and 150 properties.
    fn vm(n: usize) -> VmState {
        VmState {
            name: format!("customer-{n:04}"),
            memory_bytes: 4 << 30,
            run_state: RunState::Running.into(),
            qemu_version: "10.0.2".to_owned(),
            machine_type: "pc-q35-10.0".to_owned(),
            spec_toml: format!("name = 'customer-{n:04}'\n{}", "#".repeat(1000)),
            may_have_run: true,
            cpu_properties: (0..150).map(|n| format!("cpu-property-{n:03}")).collect(),
            ..VmState::default()
        }
    }

    fn list() -> HostReport {
        HostReport { memory_free_bytes: 1, vms: (0..VMS).map(vm).collect(), ..Default::default() }
    }

    fn sizes(messages: &[Up]) -> Vec<usize> {
        let sizes: Vec<_> = messages.iter().map(Up::encoded_len).collect();
        assert!(sizes.iter().all(|&size| size < GRPC_BYTES), "{sizes:?}");
        sizes
    }

    fn begun(vms: Vec<VmState>, apart: bool) -> Lists {
        let (mut lists, _) = Lists::begin(Hello { vms, ..Hello::default() });
        lists.welcomed(apart);
        lists
    }

    /// The names of VMs whose details are sent.
    fn sent(messages: &[Up]) -> Vec<&str> {
        let details = messages.iter().filter_map(|message| match message {
            Up::HostDetails(details) => Some(&details.vms),
            _ => None,
        });
        details.flatten().map(|one| one.vm.as_str()).collect()
    }

    #[test]
    fn reports_of_idle_vms_say_nothing_again() {
        let (mut lists, first) = Lists::begin(Hello { vms: list().vms, ..Hello::default() });
        assert!(sizes(&first).iter().sum::<usize>() > GRPC_BYTES, "each VM once in full");
        let [Up::Hello(hello), ..] = &first[..] else { panic!("not hello") };
        assert_eq!(hello.vms.len(), VMS, "the introduction names every VM");
        let follow = hello.vms.iter().filter(|vm| vm.details_apart).map(|vm| vm.name.as_str());
        assert_eq!(follow.collect::<Vec<_>>(), sent(&first));
        lists.welcomed(true);
        for _ in 0..2 {
            let report = lists.report(list());
            assert_eq!(report.len(), 1);
            assert!(sizes(&report)[0] < 70 * VMS, "{} bytes", sizes(&report)[0]);
        }
    }

    #[test]
    fn what_has_changed_is_sent_before_its_report() {
        let mut lists = begun(vec![vm(1), vm(2)], true);
        let now = VmState { spec_toml: "new".to_owned(), ..vm(2) };
        let report =
            lists.report(HostReport { vms: vec![vm(1), now.clone()], ..Default::default() });
        assert_eq!(sent(&report), [now.name.as_str()]);
        assert!(matches!(report[..], [Up::HostDetails(_), Up::HostReport(_)]));
        let report = lists.report(HostReport { vms: vec![vm(1), now], ..Default::default() });
        assert!(sent(&report).is_empty());
    }

    #[test]
    fn a_vm_that_comes_back_is_sent_again() {
        let mut lists = begun(vec![vm(1)], true);
        lists.report(HostReport::default());
        let report = lists.report(HostReport { vms: vec![vm(1)], ..Default::default() });
        assert_eq!(sent(&report), [vm(1).name.as_str()]);
    }

    #[test]
    fn earlier_coordinators_get_everything_that_has_room() {
        let few: Vec<_> = (0..100).map(vm).collect();
        let mut lists = begun(few.clone(), false);
        for _ in 0..2 {
            let report = HostReport { vms: few.clone(), ..Default::default() };
            assert_eq!(lists.report(report.clone()), [Up::HostReport(report)]);
        }
        let report = lists.report(list());
        sizes(&report);
        let [Up::HostReport(report)] = &report[..] else { panic!("one message") };
        let told = report.vms.iter().take_while(|vm| !vm.spec_toml.is_empty()).count();
        assert!(report.vms.len() == VMS && told > 500, "{told}");
        assert!(report.vms.iter().all(|vm| !vm.details_apart));
    }
}

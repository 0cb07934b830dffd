//! VMs, as agents list them. Specs and properties of CPUs are most of a list and hardly change: an
//! agent may send them once a stream, and leave them out of its lists.

use std::{collections::HashMap, mem::take, sync::Arc};

use rackferry_fleet::{SpecText, VmReport};
use rackferry_model::name::is_received_name;
use rackferry_proto::{
    convert::{Invalid, name},
    v1::{self, VmState},
};

/// The most VMs a host may list.
const VMS_LIMIT: usize = 10_000;
/// Longest spec; agents take no longer ones either.
const SPEC_BYTES_MAX: usize = 64 << 10;
/// True properties of a CPU; QEMU 10.0 has 500, true or not.
const CPU_PROPERTIES_LIMIT: usize = 1024;
/// The most that is kept of a host's specs and properties: 6 KiB for each of the most VMs.
const DETAILS_BYTES_MAX: usize = 64 << 20;

/// What lists may leave out of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Detail {
    spec_toml: SpecText,
    cpu_properties: Arc<[String]>,
}

impl Detail {
    fn bytes(&self) -> usize {
        let properties = self.cpu_properties.iter().map(String::len).sum::<usize>();
        self.spec_toml.as_str().len() + properties
    }
}

/// What an agent has sent of its VMs on one stream.
#[derive(Debug, Default)]
pub struct Details {
    of: HashMap<String, Detail>,
    bytes: usize,
    /// Those of the last VM: most VMs of a host have the same.
    cpu_properties: Arc<[String]>,
}

impl Details {
    /// Takes what lists leave out.
    pub fn hear(&mut self, message: v1::HostDetails) -> Result<(), Invalid> {
        for v1::VmDetails { vm, spec_toml, cpu_properties } in message.vms {
            let detail = self.detail(&vm, spec_toml, cpu_properties)?;
            self.put(name(vm, "vm name")?, detail)?;
        }
        Ok(())
    }

    /// Whether a list leaves out what has not come yet.
    pub fn lack(&self, states: &[VmState]) -> bool {
        states.iter().any(|state| state.details_apart && !self.of.contains_key(&state.name))
    }

    /// The VMs of a complete list. What was known of others is forgotten: their agent does the
    /// same.
    pub fn vms(&mut self, states: Vec<VmState>) -> Result<Vec<VmReport>, Invalid> {
        if states.len() > VMS_LIMIT {
            return Err(Invalid("vms"));
        }
        let mut before = take(self);
        let vms = states.into_iter().map(|mut state| {
            let detail = if state.details_apart {
                let known = before.of.get(&state.name).cloned();
                known.ok_or(Invalid("vms: details are left out that were not sent"))?
            } else {
                let spec = take(&mut state.spec_toml);
                let properties = take(&mut state.cpu_properties);
                before.detail(&state.name, spec, properties)?
            };
            self.put(state.name.clone(), detail.clone())?;
            let Detail { spec_toml, cpu_properties } = detail;
            Ok(VmReport { spec_toml, cpu_properties, ..state.try_into()? })
        });
        let vms = vms.collect();
        self.cpu_properties = before.cpu_properties;
        vms
    }

    /// Texts that are known already are shared: they are kept once, and are equal at a glance.
    fn detail(
        &mut self,
        vm: &str,
        spec_toml: String,
        properties: Vec<String>,
    ) -> Result<Detail, Invalid> {
        if spec_toml.len() > SPEC_BYTES_MAX {
            return Err(Invalid("spec_toml"));
        }
        let properties = cpu_properties(properties);
        if *self.cpu_properties != *properties {
            self.cpu_properties = properties.into();
        }
        let known = self.of.get(vm).map(|known| &known.spec_toml);
        let known = known.filter(|known| known.as_str() == spec_toml).cloned();
        Ok(Detail {
            spec_toml: known.unwrap_or_else(|| spec_toml.into()),
            cpu_properties: self.cpu_properties.clone(),
        })
    }

    fn put(&mut self, vm: String, detail: Detail) -> Result<(), Invalid> {
        self.bytes += detail.bytes();
        if let Some(old) = self.of.insert(vm, detail) {
            self.bytes -= old.bytes();
        }
        if self.of.len() > VMS_LIMIT || self.bytes > DETAILS_BYTES_MAX {
            return Err(Invalid("vms: their specs and CPU properties are longer than 64 MiB"));
        }
        Ok(())
    }
}

/// Names of a CPU's properties; none if they cannot be such names.
pub fn cpu_properties(names: Vec<String>) -> Vec<String> {
    if names.len() <= CPU_PROPERTIES_LIMIT && names.iter().all(|name| is_received_name(name)) {
        names
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use rackferry_model::name::RECEIVED_NAME_LIMIT;

    use super::*;

    fn state(name: &str) -> VmState {
        VmState {
            name: name.to_owned(),
            run_state: v1::RunState::Running.into(),
            ..VmState::default()
        }
    }

    /// As an agent lists it that has sent the rest before.
    fn apart(name: &str) -> VmState {
        VmState { details_apart: true, ..state(name) }
    }

    fn told(name: &str, spec: &str) -> v1::HostDetails {
        let (vm, spec_toml) = (name.to_owned(), spec.to_owned());
        let cpu_properties = vec!["sse2".to_owned()];
        v1::HostDetails { vms: vec![v1::VmDetails { vm, spec_toml, cpu_properties }] }
    }

    fn specs(list: Result<Vec<VmReport>, Invalid>) -> Vec<String> {
        list.unwrap().into_iter().map(|vm| vm.spec_toml.into()).collect()
    }

    #[test]
    fn what_a_list_leaves_out_is_what_was_sent_last() {
        let mut details = Details::default();
        let inline = VmState { spec_toml: "old".to_owned(), ..state("web") };
        assert_eq!(specs(details.vms(vec![inline, state("db")])), ["old", ""]);
        assert_eq!(specs(details.vms(vec![apart("web"), apart("db")])), ["old", ""]);
        details.hear(told("web", "new")).unwrap();
        let list = details.vms(vec![apart("web"), apart("db")]).unwrap();
        assert_eq!(
            (list[0].spec_toml.as_str(), &*list[0].cpu_properties),
            ("new", &["sse2".to_owned()][..])
        );
        assert_eq!((list[1].spec_toml.as_str(), &*list[1].cpu_properties), ("", &[][..]));
    }

    #[test]
    fn a_vm_that_was_gone_is_another_one_under_its_name() {
        let mut details = Details::default();
        details.hear(told("web", "old")).unwrap();
        assert_eq!(specs(details.vms(vec![apart("web")])), ["old"]);
        details.vms(vec![]).unwrap();
        assert!(details.lack(&[apart("web")]));
        assert!(details.vms(vec![apart("web")]).is_err(), "nothing is guessed");
    }

    #[test]
    fn what_follows_an_introduction_is_waited_for() {
        let mut details = Details::default();
        let hello = [state("db"), apart("web")];
        assert!(details.lack(&hello));
        details.hear(told("web", "spec")).unwrap();
        assert!(!details.lack(&hello));
        assert_eq!(specs(details.vms(hello.to_vec())), ["", "spec"]);
    }

    #[test]
    fn texts_of_lists_are_kept_once() {
        let mut details = Details::default();
        let full = |name: &str| VmState {
            spec_toml: "spec".to_owned(),
            cpu_properties: vec!["sse2".to_owned()],
            ..state(name)
        };
        let first = details.vms(vec![full("a"), full("b")]).unwrap();
        let second = details.vms(vec![full("a"), full("b")]).unwrap();
        assert!(Arc::ptr_eq(&first[0].cpu_properties, &first[1].cpu_properties));
        assert!(Arc::ptr_eq(&first[0].cpu_properties, &second[1].cpu_properties));
        assert_eq!(first, second);
    }

    #[test]
    fn properties_of_a_cpu_are_names_of_bounded_number() {
        let names = |n: usize| (0..n).map(|n| format!("f{n}")).collect::<Vec<_>>();
        assert_eq!(cpu_properties(names(CPU_PROPERTIES_LIMIT)).len(), CPU_PROPERTIES_LIMIT);
        assert!(cpu_properties(names(CPU_PROPERTIES_LIMIT + 1)).is_empty());
        assert!(cpu_properties(vec!["x".repeat(RECEIVED_NAME_LIMIT + 1)]).is_empty());
    }

    #[test]
    fn too_much_is_refused() {
        let mut details = Details::default();
        assert_eq!(details.vms(vec![state("web"); VMS_LIMIT + 1]), Err(Invalid("vms")));
        let with = |bytes| vec![VmState { spec_toml: "#".repeat(bytes), ..state("web") }];
        assert!(details.vms(with(SPEC_BYTES_MAX)).is_ok());
        assert_eq!(details.vms(with(SPEC_BYTES_MAX + 1)), Err(Invalid("spec_toml")));
        let spec = "#".repeat(SPEC_BYTES_MAX);
        let mut names = (0..VMS_LIMIT).map(|n| format!("vm-{n}"));
        assert!(names.any(|name| details.hear(told(&name, &spec)).is_err()));
        assert!(details.bytes < DETAILS_BYTES_MAX + 2 * SPEC_BYTES_MAX);
    }
}

//! Topology of a VM's CPUs. A spec has only their number; for a VM that others started, the
//! topology is stored among the options of its machine type, where every version of the agent
//! passes it on.

use rackferry_migrator::qmp::Topology;
use toml::Spanned;

use super::{Fields, SpecError, VmSpec};

/// The beginning of such an option.
const OPTION: &str = "smp.";

impl VmSpec {
    /// The same spec for CPUs that are arranged so.
    pub(crate) fn with_topology(&self, topology: &Topology) -> Result<Self, SpecError> {
        let written = &self.fields.machine;
        let others = written.split(',').filter(|option| !option.starts_with(OPTION));
        let mut parts: Vec<String> = others.map(str::to_owned).collect();
        if !is_usual(parts.first().map_or("", String::as_str), topology) {
            parts.extend(options(topology));
        }
        let machine = parts.join(",");
        if machine == *written && topology.cpus == *self.fields.cpus.get_ref() {
            return Ok(self.clone());
        }
        let cpus = Spanned::new(0..0, topology.cpus);
        Self::parse(&toml::to_string(&Fields { machine, cpus, ..self.fields.clone() })?)
    }
}

/// Whether QEMU arranges so many CPUs so without being told: in one socket, with machine types
/// before 6.2 each in its own.
fn is_usual(machine: &str, topology: &Topology) -> bool {
    let Topology { cpus, maxcpus, sockets, dies, modules, cores, threads } = *topology;
    let version = machine.rsplit('-').next().and_then(|version| version.split_once('.'));
    let version =
        version.and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    let is_old = version.is_some_and(|version: (u32, u32)| version < (6, 2));
    let (usual_sockets, usual_cores) = if is_old { (cpus, 1) } else { (1, cpus) };
    (maxcpus, dies, modules, threads) == (cpus, 1, 1, 1)
        && (sockets, cores) == (usual_sockets, usual_cores)
}

fn options(topology: &Topology) -> impl Iterator<Item = String> {
    let Topology { cpus, maxcpus, sockets, dies, modules, cores, threads } = *topology;
    let all = [
        ("maxcpus", maxcpus, maxcpus != cpus),
        ("sockets", sockets, true),
        // Not every machine type knows them.
        ("dies", dies, dies > 1),
        ("modules", modules, modules > 1),
        ("cores", cores, true),
        ("threads", threads, true),
    ];
    all.into_iter()
        .filter(|(_, _, is_said)| *is_said)
        .map(|(key, value, _)| format!("{OPTION}{key}={value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_SOCKET: Topology =
        Topology { cpus: 8, maxcpus: 8, sockets: 1, dies: 1, modules: 1, cores: 8, threads: 1 };

    fn machine(of: &str, topology: Topology) -> String {
        let text = format!("name = 'a'\nmemory = '64MiB'\ncpus = 8\nmachine = '{of}'");
        let spec = VmSpec::parse(&text).unwrap().with_topology(&topology).unwrap();
        assert_eq!(*spec.fields.cpus.get_ref(), 8);
        assert_eq!(spec.with_topology(&topology).unwrap(), spec, "once is enough");
        spec.machine().to_owned()
    }

    #[test]
    fn unusual_topologies_are_options_of_the_machine() {
        let pair = Topology { sockets: 2, cores: 2, threads: 2, ..ONE_SOCKET };
        let options = "smp.sockets=2,smp.cores=2,smp.threads=2";
        assert_eq!(machine("pc-q35-7.2,hpet=off", pair), format!("pc-q35-7.2,hpet=off,{options}"));
        let wrong = "pc-q35-7.2,smp.sockets=4,smp.cores=2,smp.threads=1";
        assert_eq!(machine(wrong, pair), format!("pc-q35-7.2,{options}"));
        let more = Topology { maxcpus: 16, dies: 2, ..ONE_SOCKET };
        let options = "smp.maxcpus=16,smp.sockets=1,smp.dies=2,smp.cores=8,smp.threads=1";
        assert_eq!(machine("pc-q35-7.2", more), format!("pc-q35-7.2,{options}"));
    }

    #[test]
    fn what_qemu_does_by_itself_is_not_written_down() {
        let sockets = Topology { sockets: 8, cores: 1, ..ONE_SOCKET };
        for usual in ["pc-q35-7.2", "pc-q35-10.0"] {
            assert_eq!(machine(usual, ONE_SOCKET), usual);
            assert_ne!(machine(usual, sockets), usual);
        }
        assert_eq!(machine("pc-i440fx-6.1", sockets), "pc-i440fx-6.1");
        assert_ne!(machine("pc-i440fx-6.1", ONE_SOCKET), "pc-i440fx-6.1");
    }

    #[test]
    fn the_number_of_cpus_is_that_of_the_vm() {
        let spec = VmSpec::parse("name = 'a'\nmemory = '64MiB'\nmachine = 'pc-q35-7.2'").unwrap();
        let text = spec.with_topology(&ONE_SOCKET).unwrap();
        assert!(text.text().contains("cpus = 8"), "{}", text.text());
    }
}

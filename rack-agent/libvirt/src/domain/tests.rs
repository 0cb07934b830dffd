use super::*;

const XML: &str = "<domain type='kvm' id='3'>
  <name>R&amp;D</name>
  <uuid>c0ffee00-0000-4000-8000-000000000001</uuid>
  <memory unit='KiB'>196608</memory>
  <currentMemory unit='KiB'>196608</currentMemory>
  <vcpu placement='static'>2</vcpu>
  <os><type arch='x86_64' machine='pc-q35-7.2'>hvm</type><kernel>/k</kernel></os>
  <cpu mode='host-passthrough' check='none'><topology sockets='1'/></cpu>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'><driver name='qemu' type='qcow2'/><source file='/srv/a.img' index='1'/><target dev='vda'/></disk>
    <controller type='pci' index='0'/>
    <disk type='block' device='disk'><source dev='/dev/vg/b'/><readonly/></disk>
    <disk type='file' device='cdrom'><target dev='sda'/></disk>
  </devices>
  <qemu:commandline xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><qemu:arg value='-no-hpet'/></qemu:commandline>
</domain>";

#[test]
fn a_domain_is_described() {
    let read = Description::read(XML).unwrap();
    let image = |name: &str, path: &str, format: &str, readonly| Image {
        name: name.to_owned(),
        path: path.into(),
        format: format.into(),
        readonly,
    };
    let expected = Description {
        name: "R&D".to_owned(),
        memory_bytes: 192 << 20,
        unplugged_bytes: 0,
        cpus: 2,
        machine: "pc-q35-7.2".to_owned(),
        kvm: true,
        has_host_cpu: true,
        emulator: "/usr/bin/qemu-system-x86_64".into(),
        boot: Some(("/k".into(), None)),
        disks: vec![
            image("vda", "/srv/a.img", "qcow2", false),
            image("", "/dev/vg/b", "raw", true),
        ],
        arguments: vec!["-no-hpet".to_owned()],
        has_tpm: false,
        networks: Vec::new(),
        obstacles: Vec::new(),
    };
    assert_eq!(read, expected);
}

#[test]
fn what_cannot_move_is_told() {
    for (insert, told) in [
        ("<hostdev mode='subsystem'><source/></hostdev>", "a device of its host"),
        ("<interface type='hostdev'><source/></interface>", "by its PCI address"),
        ("<interface type='network'><teaming type='transient'/></interface>", "after a reboot"),
        ("<filesystem type='mount'><source dir='/srv'/></filesystem>", "a folder of its host"),
        ("<tpm><backend type='passthrough'/></tpm>", "the TPM of its host"),
        (
            "<disk type='volume'><source pool='default' volume='a' mode='direct'/></disk>",
            "by iSCSI",
        ),
    ] {
        let xml = XML.replace("</devices>", &format!("{insert}</devices>"));
        let obstacles = Description::read(&xml).unwrap().obstacles;
        assert!(matches!(&obstacles[..], [one] if one.cause.contains(told)), "{obstacles:?}");
    }
    let tpm = "<tpm model='tpm-crb'><backend type='emulator'/></tpm></devices>";
    let read = Description::read(&XML.replace("</devices>", tpm)).unwrap();
    assert!(read.has_tpm && read.obstacles.is_empty(), "{read:?}");
    assert!(Description::read("<network/>").is_err());
}

#[test]
fn a_manager_is_known_by_the_namespace_of_its_metadata() {
    let causes = |more: &str| {
        let read = Description::read(&XML.replace("<os>", &format!("{more}<os>"))).unwrap();
        read.obstacles.into_iter().map(|one| one.cause).collect::<String>()
    };
    for (metadata, manager) in [
        ("<n:instance xmlns:n='http://openstack.org/xmlns/libvirt/nova/1.1'/>", "OpenStack"),
        (
            "<a xmlns='urn:a'><b/></a><kubevirt xmlns='http://kubevirt.io'><uid/></kubevirt>",
            "KubeVirt",
        ),
        ("<o:vm xmlns:o='http://ovirt.org/vm/1.0'></o:vm>", "oVirt"),
    ] {
        assert!(causes(&format!("<metadata>{metadata}</metadata>")).contains(manager), "{manager}");
    }
    for harmless in [
        "<description>see https://kubevirt.io/labs</description>",
        "<metadata><a xmlns='urn:a' from='http://ovirt.org/vm/1.0'>http://kubevirt.io</a></metadata>",
        "<metadata><a xmlns='http://kubevirt.io.example.org/'/></metadata>",
    ] {
        assert_eq!(causes(harmless), "", "{harmless}");
    }
}

#[test]
fn a_port_is_found_beside_a_channel_with_two_sources() {
    let channels = "<channel type='udp'><source mode='bind' service='1'/><source mode='connect' host='h' service='2'/>
              <target type='virtio' name='log'/></channel>
            <channel type='unix'><source mode='bind' path='/run/a'/><target type='virtio' name='ours'/></channel></devices>";
    let xml = XML.replace("</devices>", channels);
    assert_eq!(Description::read(&xml).unwrap(), Description::read(XML).unwrap());
    assert_eq!(
        [port_socket(&xml, "ours"), port_socket(&xml, "log")],
        [Some("/run/a".into()), None]
    );
}

#[test]
fn the_project_is_the_owner_that_nova_has_noted() {
    let noted = "<metadata><o:project xmlns:o='urn:o' uuid='other'/>
        <n:instance xmlns:n='http://openstack.org/xmlns/libvirt/nova/1.1'>
        <n:name>&lt;n:project uuid='chosen'/></n:name>
        <n:owner><n:user uuid='u'>me</n:user><n:project uuid='p'>shop</n:project></n:owner>
        </n:instance></metadata><os>";
    assert_eq!(super::nova_project(&XML.replace("<os>", noted)).as_deref(), Some("p"));
    assert_eq!(super::nova_project(XML), None);
}

#[test]
fn labels_are_the_words_of_our_namespace() {
    let of =
        |inner: &str| labels(&XML.replace("<os>", &format!("<metadata>{inner}</metadata><os>")));
    for ours in [
        "<rackferry:labels xmlns:rackferry='urn:rackferry:labels'>web batch</rackferry:labels>",
        "<x:tags xmlns:x='urn:rackferry:labels'>\n web,\n batch </x:tags><o:a xmlns:o='urn:o'>db</o:a>",
        "<labels xmlns='urn:rackferry:labels'><label>web</label><label>batch</label></labels>",
    ] {
        assert_eq!(of(ours), ["web", "batch"], "{ours}");
    }
    for none in
        ["", "<o:labels xmlns:o='urn:other'>web</o:labels>", "<l xmlns='urn:rackferry:labels'/>"]
    {
        assert_eq!(of(none), [""; 0], "{none}");
    }
}

#[test]
fn virtio_mem_counts_with_what_is_plugged_or_requested() {
    let unplugged = |model: &str, sizes: &str| {
        let device = format!(
            "<memory model='{model}'><target><size unit='MiB'>64</size>{sizes}</target></memory></devices>"
        );
        Description::read(&XML.replace("</devices>", &device)).unwrap().unplugged_bytes >> 20
    };
    let requested = "<requested unit='MiB'>16</requested>";
    assert_eq!(unplugged("virtio-mem", requested), 48);
    assert_eq!(unplugged("virtio-mem", &format!("{requested}<current>8192</current>")), 48);
    assert_eq!(unplugged("virtio-mem", &format!("{requested}<current>32768</current>")), 32);
    assert_eq!(unplugged("dimm", ""), 0);
}

//! The packages, and the files of the repository that each one has.

/// A package, for dpkg and for rpm.
pub struct Package {
    /// Its name, and that of its `.control` in `tests/xtask/debian`.
    pub name: &'static str,
    /// Its programs, with their man pages and completions.
    pub programs: &'static [&'static str],
    /// The crates that its programs are built from.
    pub crates: &'static [&'static str],
    /// Files and folders of the repository, and where they go; a place that ends with `/` is a
    /// folder.
    pub files: &'static [(&'static str, &'static str)],
    /// Whether it has a service of its name.
    pub service: bool,
}

/// The packages for hosts.
pub const PACKAGES: [Package; 3] = [
    Package {
        name: "rackferry-agent",
        programs: &["rackferry-agent"],
        crates: &["rackferry-agent"],
        files: &[
            ("docs/examples/firewalld/rackferry-agent.xml", "usr/lib/firewalld/services/"),
            ("docs/examples/systemd/rackferry-agent.service", "usr/lib/systemd/system/"),
            ("docs/examples/systemd/agent.toml", "usr/share/doc/rackferry-agent/examples/"),
            ("docs/examples/systemd/policy.toml", "usr/share/doc/rackferry-agent/examples/"),
            ("docs/examples/hooks/rackferry-hook", "usr/share/doc/rackferry-agent/examples/"),
            ("tests/xtask/debian/no-vms", "usr/lib/rackferry-agent/"),
            ("tests/xtask/debian/molly-guard", "etc/molly-guard/run.d/50-rackferry-agent"),
        ],
        service: true,
    },
    Package {
        name: "rackferry-coordinator",
        programs: &["rackferry-coordinator"],
        crates: &["rackferry-coordinator"],
        files: &[
            (
                "docs/examples/manager/access-rules.json",
                "usr/share/doc/rackferry-coordinator/examples/",
            ),
            ("docs/examples/fence/fence-ipmi", "usr/share/doc/rackferry-coordinator/examples/"),
            ("docs/examples/manager/virsh-driver", "usr/share/doc/rackferry-coordinator/examples/"),
            ("docs/examples/firewalld/rackferry-coordinator.xml", "usr/lib/firewalld/services/"),
            ("docs/examples/systemd/rackferry-coordinator.service", "usr/lib/systemd/system/"),
            (
                "docs/examples/systemd/rackferry.conf",
                "usr/lib/sysusers.d/rackferry-coordinator.conf",
            ),
            (
                "docs/examples/systemd/coordinator.toml",
                "usr/share/doc/rackferry-coordinator/examples/",
            ),
        ],
        service: true,
    },
    Package {
        name: "rackferry",
        programs: &["rackferry", "rackferry-sim"],
        crates: &["rackferry", "rackferry-traffic"],
        files: &[
            // The manual as it lies here: its links lead from one page to the other.
            ("LICENSE", "usr/share/doc/rackferry/"),
            ("SECURITY.md", "usr/share/doc/rackferry/"),
            ("README.md", "usr/share/doc/rackferry/"),
            ("CONTRIBUTING.md", "usr/share/doc/rackferry/"),
            ("docs", "usr/share/doc/rackferry/"),
            ("sim/traffic/scenarios", "usr/share/doc/rackferry/sim/traffic/"),
            // Programs of others, such as load balancers, are built with these messages.
            ("proto/proto", "usr/share/doc/rackferry/proto/"),
        ],
        service: false,
    },
];

/// The package for guests. Its program is static, and may be for another architecture: nothing runs
/// or strips it here.
pub const GUEST: Package = Package {
    name: "rackferry-guest",
    programs: &[],
    crates: &["rackferry-guest"],
    files: &[
        ("docs/examples/systemd/rackferry-guest.service", "usr/lib/systemd/system/"),
        ("docs/examples/systemd/rackferry-guest.conf", "usr/lib/sysusers.d/"),
        ("docs/api/guest.md", "usr/share/doc/rackferry-guest/"),
        ("rack-agent/guest/c/rackferry_group.h", "usr/include/"),
        ("rack-agent/guest/c/exchange.c", "usr/share/doc/rackferry-guest/examples/"),
    ],
    service: true,
};

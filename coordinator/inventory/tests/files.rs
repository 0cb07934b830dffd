//! Valid and invalid inventory files.

use proptest::prelude::*;
use rackferry_inventory::{Disruption, Inventory, Mistakes, SIZE_LIMIT, read};

const SITE: &str = include_str!("site.yaml");

fn site() -> Inventory {
    read("site.yaml", SITE).expect("it is well formed")
}

fn mistakes(text: &str) -> String {
    read("site.yaml", text).expect_err("it has a mistake").to_string()
}

#[test]
fn a_site_is_read() {
    let site = site();
    let hosts: Vec<usize> = site.racks.iter().map(|rack| rack.hosts.len()).collect();
    assert_eq!(hosts, [20, 20]);
    let last = &site.racks[0].hosts[19];
    assert_eq!((last.name.as_str(), last.mem, last.cpus), ("r12-h20", Some(512 << 30), Some(64)));
    assert_eq!((last.nic, last.mem_headroom), (Some(3_125_000_000), Some(10)));
    assert_eq!(last.mig_addr.map(|addr| addr.to_string()).as_deref(), Some("10.112.0.20"));
    assert_eq!(last.addr, None, "a template's addr is not inherited");
    assert_eq!(
        site.racks[1].hosts[0]
            .labels
            .iter()
            .flat_map(|layer| layer.keys())
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        2
    );
    let links: Vec<&str> = site.links.iter().map(|link| link.name.as_str()).collect();
    assert_eq!(links, ["r12-spine1", "r12-spine2", "r13-spine1", "r13-spine2", "core0"]);
    assert_eq!(site.links[4].rate, 5_000_000_000);
    assert_eq!(site.policies[0].max_downtime_ms, Some(100));
    assert_eq!(site.policies[1].disruption, Some(Disruption::Allow));
    assert_eq!(site.vms.len(), 9);
}

#[test]
fn a_rack_without_a_link_is_accepted_with_a_warning() {
    let text = "version: 1\nracks:\n  - {name: a, hosts: [{name: a1}]}\n  - {name: b, hosts: [{name: b1}]}\n  - {name: c, hosts: [{name: c1}]}\n";
    assert!(read("site.yaml", text).unwrap().warnings.is_empty());
    let site = read("site.yaml", &format!("{text}links: [{{a: a, b: b, rate: 1Gbit}}]\n")).unwrap();
    let warnings = Mistakes::new("site.yaml", site.warnings).to_string();
    assert!(warnings.contains("rack c has no link") && !warnings.contains("rack b"), "{warnings}");
}

#[test]
fn a_rack_names_its_storage_by_paths_pools_and_portals() {
    let with = |path| SITE.replace("name: r13\n", &format!("name: r13\n    storage: [{path}]\n"));
    let racks = read("site.yaml", &with("/mnt/vms")).unwrap().racks;
    assert!(racks[0].storage.is_empty());
    assert_eq!(racks[1].storage, ["/mnt/vms"]);
    let racks = read("site.yaml", &with("rbd:vms, iscsi://10.0.0.5:3260")).unwrap().racks;
    assert_eq!(racks[1].storage, ["rbd:vms", "iscsi://10.0.0.5:3260"]);
    for path in ["vms", "/mnt/../vms", "nfs://server"] {
        assert!(mistakes(&with(path)).contains("is not an absolute path"));
    }
}

#[test]
fn a_policy_allows_post_copy_forbids_it_or_leaves_it_open() {
    let site = read("site.yaml", &SITE.replace("post_copy: false", "post_copy: true")).unwrap();
    assert_eq!([0, 1].map(|n| site.policies[n].post_copy), [Some(true), None]);
    assert_eq!(self::site().policies[0].post_copy, Some(false));
    assert!(site.warnings.is_empty());
}

/// The good file with one thing changed: the mistake is told with its line and column, what it is,
/// and what to do.
#[test]
fn mistakes_are_told_where_they_are() {
    let changed = [
        ("version: 1", "version: 2"),
        ("  - name: r12\n", "  - nmae: r12\n"),
        ("cpus: 64", "cores: 64"),
        ("cpus: 64", "cpus: many"),
        ("cpus: 64", "cpus: 0"),
        ("mem: 512GiB", "mem: 512"),
        ("{name: spine2}]", "{name: spine1}]"),
        ("name: r13\n", "name: r12\n"),
        ("template: r12-h01, mig_addr", "template: r12-h99, mig_addr"),
        ("r12-h[02-20]", "r12-h[20-02]"),
        ("r12-h[02-20]", "r12-h[01-20]"),
        ("10.112.0.[2-20]", "10.112.0.[2-9]"),
        ("10.112.0.[2-20]", "10.112.0.[1-19]"),
        ("addr: 10.12.0.1,", "addr: r12-h01.example,"),
        ("b: r13, rate", "b: r14, rate"),
        ("b: r13, rate", "b: r12, rate"),
        ("rate: 40Gbit", "rate: 40gb"),
        ("name: core0", "name: r12-spine1"),
        ("cost: 1}", "cost: 0}"),
        ("disruption: allow", "disruption: maybe"),
        ("max_downtime: 100ms", "max_downtime: soon"),
        ("match: {workload: db}", "match: {}"),
        ("nic: 25Gbit", "nic: fast"),
        ("name: db-1", "name: \"db 1\""),
        ("spines: [", "spines: {"),
        ("{name: spine2}]", "spine2]"),
        ("\"r12-h[02-20]\"", "r12-h[02-20]"),
        ("racks:\n", "racks\n"),
    ];
    let told = changed.map(|(from, to)| {
        assert!(SITE.contains(from), "{from}");
        format!(
            "{} -> {}\n    {}\n",
            from.trim(),
            to.trim(),
            mistakes(&SITE.replacen(from, to, 1)).replace('\n', "\n    ")
        )
    });
    insta::assert_snapshot!("mistakes", told.concat());
}

#[test]
fn all_mistakes_are_told_at_once() {
    let text = SITE.replace("100Gbit", "fast").replace("name: db-1", "name: '-'");
    let told = mistakes(&text);
    assert_eq!(told.lines().count(), 5, "{told}");
    assert!(told.starts_with("site.yaml:5:"), "{told}");
    let many: String = (0..30).map(|_| "  - {name: '-'}\n").collect();
    assert!(mistakes(&format!("version: 1\nvms:\n{many}")).ends_with("and 10 more"));
}

#[test]
fn nothing_and_too_much_are_refused() {
    for text in ["", "\0", "- 1", "version: 1\n---\nversion: 1\n", "version: &a [*a]", "\t"] {
        assert!(mistakes(text).starts_with("site.yaml:"), "{text:?}");
    }
    assert!(mistakes(&" ".repeat(SIZE_LIMIT + 1)).starts_with("site.yaml:1:1: the file has"));
    let vms: String = (0..30).map(|n| format!("  - {{name: \"v{n}-[1-4000]\"}}\n")).collect();
    assert!(mistakes(&format!("version: 1\nvms:\n{vms}")).contains("more than 100000"));
    // Names that are refused count as well: each would be a mistake in memory.
    let same = "  - {name: \"v[1-4000]\"}\n".repeat(3000);
    assert!(mistakes(&format!("version: 1\nvms:\n{same}")).len() < 1 << 25);
    let long = format!("version: 1\nvms: [{{name: \"{}[1-4000]\"}}]", "v".repeat(1000));
    assert!(mistakes(&long).contains("longer than 255 bytes"));
    let empty = read("site.yaml", "version: 1").expect("a site without anything is one");
    assert_eq!(empty, Inventory::default());
}

/// As many labelled VMs as the limits allow.
#[test]
fn a_large_site_is_read() {
    let vms: String =
        (1..=50_000).map(|n| format!("  - {{name: vm-{n}, labels: {{workload: db}}}}\n")).collect();
    assert_eq!(
        read("f", &format!("version: 1\nvms:\n{vms}")).map(|site| site.vms.len()),
        Ok(50_000)
    );
}

/// Units as people write them,.
#[test]
fn values_are_read_as_they_are_written() {
    let text = SITE.replacen("mem: 512GiB", "mem: 512 GB", 1).replacen("40Gbit", "40 Gbps", 1);
    assert_eq!(read("site.yaml", &text), Ok(site()));
}

#[test]
fn a_mistake_cannot_write_to_the_terminal() {
    let told = mistakes("version: 1\nvms:\n  - {name: \"a\\e[31m\\n\\r\"}\n");
    assert!(!told.contains(|c: char| c.is_control()), "{told:?}");
}

/// A bad file's mistakes are each at a line that it has.
fn is_sound(text: &str) -> bool {
    let lines = text.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']).count() as u64 + 1;
    match read("f", text) {
        Ok(_) => true,
        Err(mistakes) => {
            let at = |line: u64| (1..=lines).contains(&line);
            !mistakes.all().is_empty()
                && mistakes
                    .all()
                    .iter()
                    .all(|one| at(one.line) && one.column > 0 && !one.what.is_empty())
                && mistakes.to_string().starts_with("f:")
        }
    }
}

proptest! {
    #[test]
    fn any_text_is_read_or_refused_with_a_line(text in "\\PC{0,200}") {
        prop_assert!(is_sound(&text));
    }

    #[test]
    fn a_damaged_file_is_read_or_refused_with_a_line(
        at in 0..SITE.len(),
        length in 0..40_usize,
        with in "[-\\[\\]{}:,&*!|>'\"%@`# \\n\\ta-z0-9é]{0,8}",
    ) {
        let end = (at + length).min(SITE.len());
        let text = format!("{}{with}{}", &SITE[..at], &SITE[end..]);
        prop_assert!(is_sound(&text));
    }
}

#[test]
fn the_names_of_a_range_share_their_labels() {
    let range = "[{name: 'x[1-2]', labels: {a: b}}]";
    let text = format!("version: 1\nracks: [{{name: r, hosts: {range}}}]\nvms: {range}");
    let Inventory { racks, vms, .. } = read("site.yaml", &text).expect("it is well formed");
    assert!(std::sync::Arc::ptr_eq(&racks[0].hosts[0].labels[1], &racks[0].hosts[1].labels[1]));
    assert!(std::sync::Arc::ptr_eq(&vms[0].labels, &vms[1].labels));
}

#[test]
fn odd_names_of_jobs_and_groups_get_a_warning() {
    for (label, count) in
        [("job: --help", 1), ("job: ''", 1), ("suspend_group: a b", 1), ("job: mpi", 0)]
    {
        let text = format!("version: 1\nvms: [{{name: web, labels: {{{label}}}}}]");
        assert_eq!(read("site.yaml", &text).expect(label).warnings.len(), count, "{label}");
    }
}

#[test]
fn a_no_break_space_is_named() {
    let rack = "racks:\n  - name: a\n    hosts: [{name: a1}]\n";
    for text in [
        format!("version:\u{a0}1\n{rack}"),
        format!("version: 1\n{}", rack.replace("    ", "\u{a0}\u{a0}\u{a0}\u{a0}")),
    ] {
        let error = rackferry_inventory::read("site.yaml", &text).unwrap_err().to_string();
        assert!(error.contains("a no-break space (U+00A0)"), "{error}");
    }
}

#[test]
fn a_policy_needs_a_value_for_protect_and_a_budget_that_is_allowed() {
    let of =
        |keys: &str| mistakes(&format!("version: 1\npolicies:\n  - name: vital\n    {keys}\n"));
    for keys in ["protect:", "protect: ~", "protect:\n    priority: 1"] {
        assert!(of(keys).contains("use standby, full or none"), "{}", of(keys));
    }
    for budget in ["20", "0%", "51%", "200%"] {
        let found = of(&format!("protect: full\n    budget: {budget}"));
        assert!(found.contains("1% to 50%") && !found.contains("100%"), "{found}");
    }
}

#[test]
fn no_slip_in_a_dedup_domain_is_silent() {
    let warnings = |key: &str, value: &str| {
        let text = format!("version: 1\nvms: [{{name: web, labels: {{{key}: {value}}}}}]");
        read("site.yaml", &text).ok().map(|site| site.warnings.len())
    };
    for value in ["None", "OFF", "no", "false", "null", "~", "", "''", "no-dedup", "project"] {
        assert_eq!(warnings("dedup_domain", value), None, "{value}");
    }
    for value in ["none", "project-7"] {
        assert_eq!(warnings("dedup_domain", value), Some(0), "{value}");
    }
    for key in ["dedup-domain", "dedup_domains", "Dedup_Domain", "de-dup_domain"] {
        assert_eq!(warnings(key, "none"), Some(1), "{key}");
    }
}

/// Each slip comes with the lines that get a warning.
#[test]
fn whatever_has_no_effect_gets_a_warning() {
    let good = "version: 1
defaults: {labels: {zone: a}}
racks: [{name: a, hosts: [{name: a1, labels: {row: one}}]}]
policies:
  - {name: databases, match: {tier: database}, post_copy: false}
  - {name: others, match: {env: prod}, post_copy: true}
vms:
  - {name: db-1, labels: {tier: database, env: prod, anti_affinity: db}}
  - {name: db-2, labels: {env: prod, tier: database, anti_affinity: db, owner: anna}}
  - {name: web, labels: {env: prod, tier: web}}
";
    let lines = |text: &str| {
        let all = Mistakes::new("", read("site.yaml", text).expect(text).warnings);
        all.all().iter().map(|it| it.line).collect::<Vec<_>>()
    };
    assert!(lines(good).is_empty());
    let slips: [(&str, &str, &[u64]); 14] = [
        ("match: {tier: database}", "match: {teir: database}", &[5, 8, 10]),
        ("match: {tier: database}", "match: {tier: gold}", &[5]),
        ("match: {tier: database}", "match: {tier: database, env: test}", &[5]),
        ("policies:\n", "policies:\n  - {name: all, match: {env: prod}, post_copy: true}\n", &[6]),
        (", post_copy: false", "", &[5]),
        ("zone: a", "dedup_domain: none", &[2]),
        ("zone: a", "env: prod", &[2]),
        ("row: one", "anti_affinity: db", &[3]),
        ("owner: anna", "dedub_domain: red", &[9]),
        ("owner: anna", "protect: full", &[9]),
        ("owner: anna", "post-copy: 'no'", &[9]),
        ("env: prod, tier: database", "env: prod, teir: database", &[9]),
        ("env: prod, tier: database", "env: prod, tier: Database", &[9]),
        ("anti_affinity: db, owner", "anti-affinity: db, owner", &[8, 9]),
    ];
    for (right, slip, warned) in slips {
        assert_eq!(lines(&good.replace(right, slip)), warned, "{slip}");
    }
    assert!(mistakes(&good.replace("false", "flase")).contains("not true or false;"));
}

#[test]
fn numbers_may_be_in_quotes() {
    let text = "version: '1'\nracks: [{name: a, hosts: [{name: a1, cpus: \"64\"}]}]\n\
                policies: [{name: p, match: {a: b}, priority: '3', post_copy: 'true'}]\n";
    let site = read("site.yaml", text).unwrap();
    assert_eq!(site.racks[0].hosts[0].cpus, Some(64));
    let plain = read("site.yaml", &text.replace(['\'', '"'], "")).unwrap();
    assert_eq!(site.policies, plain.policies);
}

#[test]
fn a_list_or_a_map_without_a_value_is_empty() {
    let text = "version: 1\ndefaults: @\nspines: @\nlinks: @\npolicies: @\n\
                vms:\n  - name: v\n    labels: @\nracks:\n  - name: a\n    uplinks: @\n    storage: @\n    \
                hosts:\n      - name: a1\n        labels: @\n  - name: b\n    hosts: @\n";
    for nothing in ["", "# none yet", "~", "null"] {
        let site = read("site.yaml", &text.replace('@', nothing)).unwrap();
        let hosts: Vec<usize> = site.racks.iter().map(|rack| rack.hosts.len()).collect();
        assert_eq!((hosts, site.links.len(), site.vms.len()), (vec![1, 0], 0, 1), "{nothing:?}");
    }
}

//! Reads the advice of `doctor` as an operator does who follows it to the letter.

/// Commands begin with one of these.
const PROGRAMS: [&str; 9] = [
    "virsh",
    "rackferry",
    "rackferry-agent",
    "systemctl",
    "mv",
    "rm",
    "umount",
    "chown",
    "nsenter",
];
const CONDITIONS: [&str; 4] = ["if", "unless", "once", "until"];

/// What `virsh` and the guest's console show.
pub struct Facts<'a> {
    pub hosts: Vec<&'a str>,
    pub runs_on: Vec<&'a str>,
    pub ran_last: &'a str,
    /// The running copy has a definition.
    pub is_persistent: bool,
    /// The operator has suspended the domain.
    pub is_suspended: bool,
    /// The operator has attached a disk to it, or taken a snapshot.
    pub has_changed_disks: bool,
}

/// The commands of a fix whose conditions hold, each with its host. `host` is that of the problem.
pub fn commands<'a>(fix: &str, mut host: &'a str, facts: &Facts<'a>) -> Vec<(&'a str, String)> {
    let mut found = Vec::new();
    for sentence in without_brackets(fix).split(". ") {
        // A condition reaches to the next one, or to the end of its sentence.
        let mut applies = true;
        // The operator takes the first of several ways.
        let is_other_way = |part: &&str| part.starts_with("or ") || part.starts_with("or,");
        for part in sentence.split("; ").take_while(|part| !is_other_way(part)) {
            let mut lead = String::new();
            for piece in part.split(": ").flat_map(|piece| piece.split(", then ")) {
                if !PROGRAMS.iter().any(|it| piece.starts_with(&format!("{it} "))) {
                    lead += &format!("{} ", piece.to_lowercase());
                    host = named(piece, facts).unwrap_or(host);
                    applies = holds(&lead, host, facts).unwrap_or(applies);
                    if piece.contains("end the other") {
                        let other = other_copy(piece, facts);
                        (host, applies) = (other.unwrap_or(host), other.is_some());
                    }
                    continue;
                }
                let end = [", ", " on ", " and ", " there"].iter().filter_map(|it| piece.find(it));
                let (command, rest) = piece.split_at(end.min().unwrap_or(piece.len()));
                // The operator would have to fill something in.
                applies &= !command.contains(|it: char| it.is_uppercase() || it == '>');
                host = named(rest, facts).unwrap_or(host);
                if applies {
                    found.push((host, command.trim_end_matches('.').to_owned()));
                }
            }
        }
    }
    found
}

/// The last host that a text places something on.
fn named<'a>(text: &str, facts: &Facts<'a>) -> Option<&'a str> {
    let text = text.to_lowercase();
    let places = facts.hosts.iter().filter_map(|it| Some((text.rfind(&format!("on {it}"))?, *it)));
    places.max().map(|(_, host)| host)
}

/// Of two hosts that a text names, the one that users do not reach. Nothing tells that if both run.
fn other_copy<'a>(text: &str, facts: &Facts<'a>) -> Option<&'a str> {
    let is_clear = facts.runs_on == [facts.ran_last] && text.contains(facts.ran_last);
    facts.hosts.iter().copied().find(|it| is_clear && *it != facts.ran_last && text.contains(*it))
}

/// None if the text makes no condition. One that `facts` cannot decide does not hold.
fn holds(text: &str, host: &str, facts: &Facts<'_>) -> Option<bool> {
    let has = |phrases: &[&str]| phrases.iter().any(|it| text.contains(it));
    if has(&["other host,", "the others", "its host", "other,"]) {
        return Some(false);
    }
    text.split([' ', ',']).find(|word| CONDITIONS.contains(word))?;
    Some(if has(&["\"persistent yes\""]) {
        facts.is_persistent
    } else if has(&["ran here last", "no host has a newer file"]) {
        facts.runs_on.is_empty() && facts.ran_last == host
    } else if has(&["unless it runs there"]) {
        !facts.runs_on.contains(&host)
    } else if has(&["unless it runs", "if it runs on no host"]) {
        facts.runs_on.is_empty()
    } else if has(&["if the vm runs elsewhere", "if it does,"]) {
        facts.runs_on.iter().any(|it| *it != host)
    } else if has(&["unless somebody has suspended it"]) {
        !facts.is_suspended && facts.runs_on.is_empty()
    } else {
        has(&["if its user has changed it"]) && facts.has_changed_disks
    })
}

fn without_brackets(text: &str) -> String {
    let mut parts = text.split(" (");
    let first = parts.next().unwrap_or_default();
    parts.fold(first.to_owned(), |all, part| all + part.split_once(')').map_or("", |it| it.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP_ONE: &str = "keep the copy that its users reach, on c-1 or on a-1, and end the other; \
                            save it, then virsh destroy db";

    #[test]
    fn commands_are_run_where_and_when_the_advice_says() {
        // The fix of a problem on a-1; where the domain runs; what the operator does.
        let cases: [(&str, &[&str], &[&str]); 10] = [
            (
                "do not start it on b-1; there: virsh autostart --disable db. If virsh dominfo db \
                 on c-1 says \"Persistent: yes\", on b-1: virsh undefine db (with a TPM; also \
                 --keep-tpm); leave its disks",
                &["c-1"],
                &["b-1 virsh autostart --disable db", "b-1 virsh undefine db"],
            ),
            (
                "unless it runs elsewhere, start it on b-1: virsh start db; if it is meant to be \
                 off: rackferry unprotect db",
                &[],
                &["b-1 virsh start db"],
            ),
            ("unless it runs elsewhere, start it on b-1: virsh start db", &["c-1"], &[]),
            (
                "to boot it: rackferry unprotect --force db; or, to go on: rackferry failover db",
                &[],
                &["a-1 rackferry unprotect --force db"],
            ),
            (
                "end it: virsh autostart --disable db, then virsh destroy db on c-1",
                &["b-1"],
                &["a-1 virsh autostart --disable db", "c-1 virsh destroy db"],
            ),
            (KEEP_ONE, &["a-1"], &["c-1 virsh destroy db"]),
            (KEEP_ONE, &["a-1", "c-1"], &[]),
            ("if b-1 is lost, power it off, then: rackferry recover b-1 --force", &[], &[]),
            ("rename one: virsh domrename db NEW-NAME, then virsh start db", &[], &[]),
            ("keep one, and end the other, on its host: virsh destroy db", &["a-1", "b-1"], &[]),
        ];
        for (fix, runs_on, expected) in cases {
            let (hosts, runs_on) = (vec!["a-1", "b-1", "c-1"], runs_on.to_vec());
            let facts = Facts {
                hosts,
                runs_on,
                ran_last: "a-1",
                is_persistent: true,
                is_suspended: false,
                has_changed_disks: false,
            };
            let found = commands(fix, "a-1", &facts);
            let found: Vec<_> = found.iter().map(|(host, it)| format!("{host} {it}")).collect();
            assert_eq!(found, expected, "{fix}");
        }
    }
}

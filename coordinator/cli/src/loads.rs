//! The file of `rebalance --loads`: one line per VM with its name and its CPU load.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use rackferry_proto::v1::VmLoad;
use rackferry_text::{file, print};

use crate::{exit::Failure, units::first_names};

/// The largest file: a long line for each of 100,000 VMs.
const SIZE_LIMIT: u64 = 16 << 20;
/// Names in a message.
const NAMED: usize = 5;

/// Reads the loads of VMs.
///
/// # Errors
/// If the file cannot be read; the first line that is no load, and why.
pub fn read(path: &Path) -> Result<Vec<VmLoad>, Failure> {
    let text = file::read(path, SIZE_LIMIT)
        .map_err(|source| Failure::File { path: path.to_owned(), source })?;
    let loads = parse(&text).map_err(|why| Failure::Usage(format!("{}: {why}", path.display())))?;
    if loads.is_empty() {
        print::note(format!("{}: the file has no loads: the plan is by memory", path.display()));
    }
    Ok(loads)
}

/// Names what a file has beside the VMs of the site.
pub fn compare(path: &Path, loads: &[VmLoad], site: &BTreeSet<String>) -> Result<(), Failure> {
    let foreign: Vec<&str> =
        loads.iter().map(|load| load.vm.as_str()).filter(|vm| !site.contains(*vm)).collect();
    if foreign.is_empty() {
        return Ok(());
    }
    let why = format!("these VMs are not at this site: {}", first_names(&foreign, NAMED));
    if foreign.len() == loads.len() {
        return Err(Failure::Usage(format!("{}: {why}", path.display())));
    }
    print::note(format!("{}: {why}", path.display()));
    Ok(())
}

/// A comment begins with `#`, at the start of a line or behind white space. Excel writes `sep=;`
/// into the first line.
fn parse(text: &str) -> Result<Vec<VmLoad>, String> {
    let mut loads = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        let comment = line
            .match_indices('#')
            .find(|(at, _)| line[..*at].chars().next_back().is_none_or(char::is_whitespace));
        let line = line[..comment.map_or(line.len(), |(at, _)| at)].trim();
        if line.chars().all(separates) || (number == 1 && line.starts_with("sep=")) {
            continue;
        }
        let (vm, cpus) = load(line).map_err(|why| format!("line {number}: {why}"))?;
        if let Some((first, _)) = loads.insert(vm.to_owned(), (number, cpus)) {
            return Err(format!("line {number}: {vm} is already in line {first}"));
        }
    }
    Ok(loads.into_iter().map(|(vm, (_, cpus))| VmLoad { vm, cpus }).collect())
}

fn separates(c: char) -> bool {
    matches!(c, ',' | ';') || c.is_whitespace()
}

/// A name and a number, with white space, a comma or a semicolon between them.
fn load(line: &str) -> Result<(&str, f64), String> {
    let end = line.find(separates).unwrap_or(line.len());
    let (vm, rest) = line.split_at(end);
    let written = rest.trim_matches(separates);
    let between = &rest[..rest.len() - rest.trim_start_matches(separates).len()];
    let bare = written.trim_matches('"');
    // Behind a comma that separates, another one may do so too.
    let may_be_point = !between.contains(',') || bare != written;
    let cpus = bare.parse().ok().or_else(|| decimal_comma(bare).filter(|_| may_be_point));
    let vm = vm.trim_matches('"');
    let like = "write lines such as: web-1 1.5";
    match cpus.filter(|cpus: &f64| cpus.is_finite() && *cpus >= 0.0) {
        _ if vm.is_empty() => Err(format!("the VM's name is missing; {like}")),
        Some(cpus) => Ok((vm, cpus)),
        None if bare.is_empty() => Err(format!("the number of CPUs is missing; {like}")),
        None if !bare.contains(|c: char| c.is_ascii_digit()) => Err(format!(
            "{bare:?} is not a number of CPUs; remove the line if it is a heading, else {like}"
        )),
        None => Err(format!("{bare:?} is not a number of CPUs; {like}")),
    }
}

/// `1,5` is 1.5; `1,500` may be 1500 as well, and is neither.
fn decimal_comma(text: &str) -> Option<f64> {
    let (whole, part) = text.split_once(',')?;
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_clear = part.len() != 3 || whole == "0";
    (digits(whole) && digits(part) && is_clear).then(|| format!("{whole}.{part}").parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<(String, f64)>, String> {
        parse(text).map(|loads| loads.into_iter().map(|one| (one.vm, one.cpus)).collect())
    }

    #[test]
    fn loads_are_read_however_they_are_written() {
        let expected = Ok(vec![("db".to_owned(), 12.0), ("web-1".to_owned(), 1.5)]);
        for text in [
            "# of prometheus\nweb-1 1.5\n\ndb, 12  # busy\n",
            "web-1;1,5\ndb;12\n",
            "web-1 1,5\ndb 12",
            "web-1\t1.5\ndb\t12\t\n",
            "web-1,1.5\ndb,12",
            "\"web-1\",\"1,5\"\n\"db\",\"12\"",
            "web-1; 1.5;\ndb; 12;",
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
    }

    #[test]
    fn a_line_that_is_no_load_is_named_with_its_cause() {
        for (bad, why) in [
            ("vm cpus\nweb-1 1.5", "line 1: \"cpus\" is not a number"),
            ("web", "line 1: the number of CPUs is missing"),
            ("web;#REF!", "line 1: \"#REF!\" is not a number of CPUs; remove the line if"),
            ("sep=;\nweb;1\n;2", "line 3: the VM's name is missing"),
            ("\nweb -1", "line 2: \"-1\" is not a number"),
            ("web 1 2", "line 1: \"1 2\" is not a number"),
            ("web,1,5", "line 1: \"1,5\" is not a number"),
            ("web 1,500", "line 1: \"1,500\" is not a number"),
            ("web 1\nweb 2", "line 2: web is already in line 1"),
        ] {
            let error = read(bad).unwrap_err();
            assert!(error.starts_with(why), "{error}");
        }
    }

    #[test]
    fn a_file_of_another_site_is_refused() {
        let loads = parse("a 1\nb 2").unwrap();
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        assert!(compare(Path::new("l"), &loads, &of(&["a", "c"])).is_ok());
        let error = compare(Path::new("l"), &loads, &of(&["c"])).unwrap_err();
        assert_eq!(error.to_string(), "l: these VMs are not at this site: a, b");
    }

    #[test]
    fn empty_rows_of_a_spreadsheet_are_skipped() {
        assert_eq!(parse("web,1\n,\n ;; \n"), Ok(vec![VmLoad { vm: "web".to_owned(), cpus: 1.0 }]));
    }
}

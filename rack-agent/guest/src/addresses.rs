//! A guest has one address, and may have several participants. Its address is theirs by their
//! names, as JSON; each participant gets the addresses of its own name back.

use std::collections::BTreeMap;
use std::fmt::Write;

use rackferry_model::control::{GUEST_TEXT_MAX, Table, is_address};

/// The addresses of a guest's participants. Processes of one application have the same name.
#[derive(Debug, Default)]
pub struct Addresses(BTreeMap<String, Vec<String>>);

impl Addresses {
    /// Adds what a participant has said after `reopen`.
    pub fn add(&mut self, name: &str, address: String) {
        if !address.is_empty() {
            self.0.entry(name.to_owned()).or_default().push(address);
        }
    }

    /// The address of the guest.
    pub fn combined(&self) -> Result<String, String> {
        if let Some((name, _)) =
            self.0.iter().find(|(_, all)| !all.iter().all(|one| is_address(one)))
        {
            return Err(format!(
                "the address of {name} has control characters, or more than {GUEST_TEXT_MAX} bytes"
            ));
        }
        let text = serde_json::to_string(&self.0).map_err(|error| error.to_string())?;
        if text.len() > GUEST_TEXT_MAX {
            return Err(format!(
                "its addresses have {} bytes together, {GUEST_TEXT_MAX} are allowed",
                text.len()
            ));
        }
        Ok(text)
    }
}

/// The lines `VM ADDRESS` for the participants of a name.
pub fn lines_for(name: &str, table: &Table) -> String {
    let mut lines = String::new();
    for (vm, combined) in table.iter().filter(|(vm, _)| is_word(vm.as_str())) {
        let mut all: BTreeMap<String, Vec<String>> =
            serde_json::from_str(combined).unwrap_or_default();
        // Another guest must not add lines in the names of others.
        for address in all.remove(name).into_iter().flatten().filter(|one| is_address(one)) {
            let _ = writeln!(lines, "{vm} {address}");
        }
    }
    lines
}

/// Whether a text can be a field of a line.
pub fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.chars().any(|c| c.is_whitespace() || c.is_control())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn combined(all: &[(&str, &str)]) -> Result<String, String> {
        let mut addresses = Addresses::default();
        all.iter().for_each(|(name, address)| addresses.add(name, (*address).to_owned()));
        addresses.combined()
    }

    #[test]
    fn participants_get_the_addresses_of_their_name() {
        let table = Table::from([
            (
                "a".into(),
                combined(&[("mpi", "rank \"0\""), ("mpi", "rank 1"), ("net", "")]).unwrap(),
            ),
            ("b".into(), combined(&[("store", "x"), ("mpi", "rank 2")]).unwrap()),
            ("c".into(), r#"{"mpi":["x\na forged"]}"#.to_owned()),
            ("d".into(), "no JSON".to_owned()),
        ]);
        assert_eq!(lines_for("mpi", &table), "a rank \"0\"\na rank 1\nb rank 2\n");
        assert_eq!(lines_for("store", &table), "b x\n");
        assert_eq!(lines_for("net", &table), "");
    }

    #[test]
    fn addresses_that_do_not_fit_a_table_are_refused() {
        assert!(combined(&[("mpi", "a\tb")]).unwrap_err().contains("of mpi"));
        let half = "x".repeat(GUEST_TEXT_MAX / 2);
        assert!(combined(&[("a", &half), ("b", &half)]).unwrap_err().contains("together"));
    }
}

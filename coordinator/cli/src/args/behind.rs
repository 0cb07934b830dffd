//! Detects a space typed for a comma behind `--to`: `evacuate r12 --to r13 r14` would empty rack
//! r14.

use clap::ArgMatches;

/// Ids of the arguments that name what is emptied or checked.
const SOURCES: [&str; 2] = ["sources", "places"];

/// Why a command is refused: it names a place before `--to`, and another one directly behind the
/// targets. All places may stand behind them, as `xargs` writes it.
pub fn misplaced(command: &ArgMatches) -> Option<String> {
    let texts = |id: &str| -> Option<Vec<(usize, String)>> {
        let texts = command.try_get_raw(id).ok()??.map(|text| text.to_string_lossy().into_owned());
        Some(command.indices_of(id)?.zip(texts).collect())
    };
    let targets = texts("to")?;
    let sources = SOURCES.iter().find_map(|id| texts(id))?;
    let first = sources.first()?.0;
    let behind = |at: usize| targets.iter().find(|(target, _)| target + 1 == at && first < at);
    sources.iter().find_map(|(at, source)| {
        let (_, target) = behind(*at)?;
        Some(format!(
            "{source} comes directly after --to {target}: for two targets write --to {target},{source}; for a source, \
             put it before --to"
        ))
    })
}

#[cfg(test)]
mod tests {
    use crate::args::Args;

    fn refused(line: &str) -> Option<String> {
        Args::read(line.split(' ')).err().map(|error| error.to_string())
    }

    #[test]
    fn a_space_for_a_comma_is_refused() {
        for line in [
            "rackferry evacuate r12 --to r13 14 --yes",
            "rackferry plan r12 --to r13 14",
            "rackferry check r12 --to=r13 14",
        ] {
            let why = refused(line).expect(line);
            assert!(why.contains("14 comes directly after --to r13: for two targets"), "{why}");
            assert!(why.contains("write --to r13,14; for a source"), "{why}");
        }
    }

    #[test]
    fn options_may_stand_first() {
        for line in [
            "rackferry evacuate --to r13 r12",
            "rackferry evacuate --yes --to b a1 a2",
            "rackferry check --to b vm1 vm2",
            "rackferry evacuate --to r13 --yes r11 r12",
            "rackferry evacuate r11 r12 --to r13,r14 --yes",
            "rackferry migrate --to r13-h1 web-1",
        ] {
            assert_eq!(refused(line), None, "{line}");
        }
    }
}

//! Explains TOML errors in terms of what to write.

/// What is wrong, and what to write in place of `line`, if that is clear. `tables` are keys that
/// are written as `[[key]]`, each with the first key below it.
pub fn explain(message: &str, line: &str, tables: &[(&str, &str)]) -> (String, Option<String>) {
    let what = message.lines().next().unwrap_or("this is not valid TOML");
    let what = [("unknown field", "unknown key"), ("missing field", "missing key")]
        .into_iter()
        .fold(what.to_owned(), |what, (theirs, ours)| what.replace(theirs, ours));
    let advice = match line.split_once('=') {
        Some((key, value)) => {
            let value = value.split('#').next().unwrap_or_default();
            advice(&what, key.trim(), value.trim(), tables)
        }
        None => {
            let known = |(key, _): &&(&str, &str)| line.trim() == format!("[{key}]");
            tables.iter().find(known).map(|(key, _)| format!("write [[{key}]]"))
        }
    };
    let what = match what.rsplit_once(", expected ") {
        Some((found, kind)) => format!("{found}, expected {}", crate::setting::in_words(kind)),
        None => what,
    };
    (what, crate::file::invisible(line).or(advice))
}

fn advice(what: &str, key: &str, value: &str, tables: &[(&str, &str)]) -> Option<String> {
    let expected = |kinds: &[&str]| {
        let (_, expected) = what.rsplit_once("expected ")?;
        kinds.iter().any(|kind| expected.trim_start_matches('`').starts_with(kind)).then_some(())
    };
    let is_value = what.starts_with("invalid type");
    if is_value && expected(&["a sequence"]).is_some() {
        let table = tables.iter().find(|(table, _)| *table == key && !value.starts_with('{'));
        return Some(match table {
            Some((_, first)) => format!("write [[{key}]], and on the next line {first} = {value}"),
            None => format!("write {key} = [{value}]"),
        });
    }
    if is_value && expected(&["a string", "a path", "path"]).is_some() {
        return Some(format!("write {key} = \"{value}\", with its unit if it has one"));
    }
    if is_value && expected(&["u8", "u16", "u32", "u64", "usize"]).is_some() {
        return Some(format!("write {key} = NUMBER, a whole number without quotes"));
    }
    if is_value && expected(&["a boolean"]).is_some() {
        return Some(format!("write {key} = true or {key} = false"));
    }
    let is_bare =
        value.starts_with(|c: char| !matches!(c, '"' | '\'' | '[' | '{')) && !value.contains('"');
    // A switch in quotes is no value of a key that takes words.
    let is_word = is_bare && !matches!(value, "true" | "false");
    (is_word && !is_value && !what.contains("key")).then(|| format!("write {key} = \"{value}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_say_what_to_write() {
        for (message, line, advice) in [
            (
                "invalid type: string \"/srv/web-1.img\", expected a sequence",
                "disk = \"/srv/web-1.img\"",
                "write [[disk]], and on the next line path = \"/srv/web-1.img\"",
            ),
            ("invalid type: map, expected a sequence", "[disk]", "write [[disk]]"),
            (
                "invalid type: string \"r01\", expected a sequence",
                "empty = \"r01\" # one rack",
                "write empty = [\"r01\"]",
            ),
            (
                "invalid type: integer `30`, expected a string",
                "deadline = 30",
                "write deadline = \"30\", with its unit if it has one",
            ),
            (
                "invalid type: string \"4\", expected u32",
                "cpus = \"4\"",
                "write cpus = NUMBER, a whole number without quotes",
            ),
            ("invalid string, expected `\"`, `'`", "name = web-1", "write name = \"web-1\""),
        ] {
            assert_eq!(explain(message, line, &[("disk", "path")]).1.as_deref(), Some(advice));
        }
        let what = explain("invalid type: string \"4\", expected f64", "x = \"4\"", &[]).0;
        assert_eq!(what, "invalid type: string \"4\", expected a number without a unit");
        let (what, advice) = explain("unknown field `x`, expected `y`\nmore", "x = 1", &[]);
        assert_eq!((what.as_str(), advice), ("unknown key `x`, expected `y`", None));
    }

    #[test]
    fn a_no_break_space_is_named() {
        let advice = explain("invalid key", "host\u{a0}= 'a1'", &[]).1.unwrap();
        assert!(advice.starts_with("column 5 has a no-break space (U+00A0)"), "{advice}");
    }
}

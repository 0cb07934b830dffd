//! Lists of names with commas or spaces between them, and ranges in names: `r12-h[02-04,07]` is
//! four hosts.

use std::str::FromStr;

use thiserror::Error;

/// The most names one range may stand for.
const RANGE_LIMIT: u64 = 4096;
/// The most bytes around a range: they are repeated in each of its names.
const AROUND_LIMIT: usize = 255;

/// The text is no list of names; says what is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct NoList(String);

/// A list of at least one name. Its ranges are counted, but not yet expanded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    text: String,
    count: usize,
}

impl FromStr for Names {
    type Err = NoList;

    fn from_str(text: &str) -> Result<Self, NoList> {
        match items(text).map(count).sum::<Result<usize, _>>().map_err(NoList)? {
            0 => Err(NoList("it contains no name".to_owned())),
            count => Ok(Self { text: text.to_owned(), count }),
        }
    }
}

impl Names {
    /// Refuses lists that stand for more than `limit` names together.
    pub fn at_most<'a>(
        lists: impl IntoIterator<Item = &'a Self>,
        limit: usize,
    ) -> Result<(), NoList> {
        match lists.into_iter().map(|list| list.count).sum::<usize>() {
            count if count > limit => Err(NoList(format!(
                "{count} names are more than the limit of {limit}; split the request"
            ))),
            _ => Ok(()),
        }
    }

    /// All names of several lists, in their order. Check [`Names::at_most`] first.
    pub fn all(lists: Vec<Self>) -> Vec<String> {
        let items = lists.iter().flat_map(|list| items(&list.text));
        items.flat_map(|item| expand(item).expect("the list was read before")).collect()
    }
}

/// The items of a list, without ranges expanded: what stands between commas, semicolons and white
/// space that are not in `[ ]`.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    let parts = text.split(move |c: char| {
        inside = c == '[' || (inside && c != ']');
        !inside && (matches!(c, ',' | ';') || c.is_whitespace())
    });
    parts.filter(|item| !item.is_empty())
}

/// Every name that a text stands for: itself, if there is no range in it.
pub fn expand(text: &str) -> Result<Vec<String>, String> {
    let Some(Range { before, parts, after }) = range(text)? else {
        return Ok(vec![text.to_owned()]);
    };
    let names =
        |Part { from, to, width }| (from..=to).map(move |n| format!("{before}{n:0width$}{after}"));
    Ok(parts.into_iter().flat_map(names).collect())
}

/// How many names [`expand`] would make.
pub fn count(text: &str) -> Result<usize, String> {
    Ok(range(text)?.map_or(1, |range| range.parts.iter().map(Part::count).sum::<u64>() as usize))
}

struct Range<'a> {
    before: &'a str,
    parts: Vec<Part>,
    after: &'a str,
}

struct Part {
    from: u64,
    to: u64,
    width: usize,
}

impl Part {
    const fn count(&self) -> u64 {
        self.to - self.from + 1
    }
}

fn range(text: &str) -> Result<Option<Range<'_>>, String> {
    let Some((before, rest)) = text.split_once('[') else {
        return if text.contains(']') { Err("a ] without a [".to_owned()) } else { Ok(None) };
    };
    let (inside, after) = rest.split_once(']').ok_or("a [ without a ]")?;
    if after.contains(['[', ']']) || inside.contains('[') {
        return Err("only one range per name is supported".to_owned());
    }
    if before.len() + after.len() > AROUND_LIMIT {
        return Err(format!("a name is longer than {AROUND_LIMIT} bytes"));
    }
    let mut parts = Vec::new();
    let mut count = 0;
    for part in inside.split(',').map(str::trim) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let from = number(first)?;
        let to = number(last)?;
        if from > to {
            return Err(format!("the range {part} runs backwards"));
        }
        let part = Part { from, to, width: first.len() };
        count += part.count();
        if count > RANGE_LIMIT {
            return Err(format!("more than {RANGE_LIMIT} names in a range"));
        }
        parts.push(part);
    }
    Ok(Some(Range { before, parts, after }))
}

fn number(text: &str) -> Result<u64, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = text.parse().ok().filter(|_| digits && text.len() <= 9);
    number.ok_or_else(|| format!("{text:?} in a range is not a number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_expanded() {
        let expanded = |text: &str| expand(text).expect("it is well formed");
        assert_eq!(expanded("r12-h01"), ["r12-h01"]);
        assert_eq!(expanded("r12-h[08-10]"), ["r12-h08", "r12-h09", "r12-h10"]);
        assert_eq!(expanded("h[1-2,7]x"), ["h1x", "h2x", "h7x"]);
        assert_eq!(expanded("10.0.0.[9-10]"), ["10.0.0.9", "10.0.0.10"]);
    }

    #[test]
    fn lists_are_read_however_they_are_separated() {
        let read = |text: &str| text.parse().map(|names| Names::all(vec![names]));
        let names = ["r13", "r14-h1", "r14-h2"].map(str::to_owned).to_vec();
        for text in
            ["r13,r14-h[1-2]", "r13, r14-h[1, 2]", "r13 r14-h1 r14-h2", " r13 ;r14-h[1-2] ,"]
        {
            assert_eq!(read(text), Ok(names.clone()), "{text}");
        }
        assert_eq!(read(" ,").unwrap_err().to_string(), "it contains no name");
        assert_eq!(read("a,h[3-1]").unwrap_err().to_string(), "the range 3-1 runs backwards");
        let addresses: Vec<_> = items("[::1]:7400, a:7400").collect();
        assert_eq!(addresses, ["[::1]:7400", "a:7400"]);
    }

    #[test]
    fn names_are_counted_without_being_made() {
        let many: Names = "h[1-4096] ".repeat(100_000).parse().unwrap();
        let refused = Names::at_most([&many], 1000).unwrap_err().to_string();
        assert!(
            refused.starts_with("409600000 names are more than the limit of 1000"),
            "{refused}"
        );
        let half: Names = "h[1-498,7],x".parse().unwrap();
        assert!(Names::at_most([&half, &half], 1000).is_ok());
        assert!(Names::at_most([&half, &half], 999).is_err());
        assert!(expand(&format!("{}[1-2]", "x".repeat(256))).is_err());
    }

    #[test]
    fn what_is_no_range_is_refused() {
        for bad in [
            "h[",
            "h]",
            "h[]",
            "h[a-b]",
            "h[3-1]",
            "h[1-2][3-4]",
            "h[1-[2]]",
            "h[1-999999999]",
            "h[+1-2]",
        ] {
            assert!(expand(bad).is_err(), "{bad}");
        }
        assert!(expand("h[0-4095]").is_ok());
        assert!(expand("h[0-4096]").is_err());
        assert!(expand("h[0-4000,5000-5200]").is_err());
    }
}

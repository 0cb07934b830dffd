//! YAML as PyYAML reads it, but every scalar stays text: a password may look like a number.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use serde_saphyr::granit_parser::{Event, ParseResult, Parser, ScalarStyle, Tag};

use super::SECRETS;

const DEPTH: usize = 32;
/// The most bytes that all anchors and aliases together may copy.
const COPIED_BYTES: usize = 4 << 20;

/// The error is the number of a line. It quotes nothing: the text has secrets.
pub(super) fn parse(text: &str) -> Result<Value, usize> {
    let events = Parser::new_from_str(text);
    let mut reader = Reader { events, line: 1, anchors: BTreeMap::new(), copied: 0 };
    let mut all = Value::Null;
    while let Some(document) = reader.node(0)? {
        match document {
            Value::Null => {}
            Value::Object(_) if all.is_null() => all = document,
            _ => return Err(reader.line),
        }
    }
    Ok(all)
}

struct Reader<E> {
    events: E,
    line: usize,
    anchors: BTreeMap<usize, Value>,
    copied: usize,
}

impl<'a, E: Iterator<Item = ParseResult<'a>>> Reader<E> {
    /// None at the end of a list, a map or the text.
    fn node(&mut self, depth: usize) -> Result<Option<Value>, usize> {
        while let Some(event) = self.events.next() {
            let (event, span) = event.map_err(|error| error.marker().line())?;
            self.line = span.start.line();
            let (value, anchor) = match event {
                _ if depth > DEPTH => return Err(self.line),
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
                Event::Scalar { value, style, anchor_id, tag, .. } => {
                    (scalar(&value, style, tag.as_deref()).ok_or(self.line)?, anchor_id)
                }
                Event::SequenceStart { anchor_id, .. } => {
                    let items = std::iter::from_fn(|| self.node(depth + 1).transpose());
                    (Value::Array(items.collect::<Result<_, _>>()?), anchor_id)
                }
                Event::MappingStart { anchor_id, .. } => (self.map(depth + 1)?, anchor_id),
                Event::Alias { anchor_id, .. } => {
                    (self.anchors.get(&anchor_id).ok_or(self.line)?.clone(), anchor_id)
                }
                Event::UnresolvedAlias { .. } => return Err(self.line),
                _ => continue,
            };
            if anchor > 0 {
                self.copied += value.to_string().len();
                self.anchors.insert(anchor, value.clone());
            }
            let fits = self.copied <= COPIED_BYTES && depth + height(&value) <= DEPTH;
            return if fits { Ok(Some(value)) } else { Err(self.line) };
        }
        Ok(None)
    }

    /// If a key is written twice, the last counts. A map's own key counts before a merged one.
    fn map(&mut self, depth: usize) -> Result<Value, usize> {
        let (mut merged, mut own) = (Map::new(), Map::new());
        while let Some(key) = self.node(depth)? {
            let line = self.line;
            match (key.as_str().ok_or(line)?, self.node(depth)?.ok_or(line)?) {
                ("<<", Value::Array(maps)) => {
                    for map in maps.iter().rev() {
                        merged.extend(map.as_object().ok_or(line)?.clone());
                    }
                }
                ("<<", map) => merged.extend(map.as_object().ok_or(line)?.clone()),
                // It lacks its quotes.
                (key, value) if SECRETS.contains(&key) && height(&value) > 0 => return Err(line),
                (key, value) => drop(own.insert(key.to_owned(), value)),
            }
        }
        merged.extend(own);
        Ok(merged.into())
    }
}

/// None for a tag such as Ansible's `!vault`.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Option<Value> {
    let is_null = matches!(style, ScalarStyle::Plain { .. })
        && ["", "~", "null", "Null", "NULL"].contains(&text);
    match tag.map(Tag::core_suffix) {
        None | Some(Some("null")) if is_null => Some(Value::Null),
        None | Some(Some("str" | "int" | "float" | "bool")) => Some(text.into()),
        Some(_) => None,
    }
}

fn height(value: &Value) -> usize {
    match value {
        Value::Array(all) => 1 + all.iter().map(height).max().unwrap_or(0),
        Value::Object(all) => 1 + all.values().map(height).max().unwrap_or(0),
        _ => 0,
    }
}

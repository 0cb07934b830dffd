//! Checks the arguments of a command against a QEMU's answer to `query-qmp-schema`.

use std::collections::HashMap;

use serde_json::{Map, Value};

/// QEMU's commands and types, by name.
pub(super) struct Schema(HashMap<String, Value>);

impl Schema {
    pub(super) fn new(entries: Vec<Value>) -> Self {
        Self(entries.into_iter().map(|entry| (text(&entry["name"]).to_owned(), entry)).collect())
    }

    /// Says why QEMU would refuse a message, if it would.
    pub(super) fn check(&self, message: &Value) -> Result<(), String> {
        let name = text(&message["execute"]);
        let command = self.0.get(name).ok_or("unknown command")?;
        let mut arguments = message["arguments"].as_object().cloned().unwrap_or_default();
        self.take_members(&command["arg-type"], &mut arguments)?;
        // The schema lacks the properties of devices.
        if name == "device_add" { Ok(()) } else { none_left(&arguments) }
    }

    fn fits(&self, kind: &Value, value: &Value) -> Result<(), String> {
        let entry = &self.0[text(kind)];
        let fits = match (text(&entry["meta-type"]), value) {
            ("object", Value::Object(members)) => {
                let mut members = members.clone();
                return self.take_members(kind, &mut members).and_then(|()| none_left(&members));
            }
            ("array", Value::Array(all)) => {
                return all.iter().try_for_each(|one| self.fits(&entry["element-type"], one));
            }
            ("alternate", _) => {
                list(&entry["members"]).any(|one| self.fits(&one["type"], value).is_ok())
            }
            ("enum", _) => list(&entry["members"]).any(|one| one["name"] == *value),
            ("builtin", _) => match text(&entry["json-type"]) {
                "string" => value.is_string(),
                "int" => value.is_i64() || value.is_u64(),
                "number" => value.is_number(),
                "boolean" => value.is_boolean(),
                "null" => value.is_null(),
                other => other == "value",
            },
            _ => false,
        };
        if fits { Ok(()) } else { Err(format!("wrong value {value}")) }
    }

    /// Checks and removes the members that an object's type has, with those of its variant.
    fn take_members(&self, kind: &Value, given: &mut Map<String, Value>) -> Result<(), String> {
        let entry = &self.0[text(kind)];
        let case = given.get(text(&entry["tag"])).cloned();
        for member in list(&entry["members"]) {
            let name = text(&member["name"]);
            match given.remove(name) {
                Some(value) => self.fits(&member["type"], &value)?,
                None if member.get("default").is_some() => {}
                None => return Err(format!("missing {name}")),
            }
        }
        let variant = list(&entry["variants"]).find(|one| Some(&one["case"]) == case.as_ref());
        variant.map_or(Ok(()), |variant| self.take_members(&variant["type"], given))
    }
}

fn none_left(members: &Map<String, Value>) -> Result<(), String> {
    members.keys().next().map_or(Ok(()), |name| Err(format!("unknown {name}")))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

//! JSON schemas of the values that views write in their own way.

use std::{borrow::Cow, collections::BTreeMap};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use super::Received;
use crate::{ByteKind, Counters, End, HostName, Listed, ResultCode, Saving, VmName, Word};

impl<T: Word> JsonSchema for Received<T> {
    fn schema_name() -> Cow<'static, str> {
        std::any::type_name::<T>().rsplit(':').next().unwrap_or_default().into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let words: Vec<_> =
            T::ALL.iter().map(|word| word.as_str()).chain(["unspecified"]).collect();
        json_schema!({"type": "string", "enum": words})
    }
}

impl JsonSchema for Counters {
    fn schema_name() -> Cow<'static, str> {
        "Counters".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let about =
            |kind: &ByteKind| json_schema!({"type": "integer", "description": kind.about()});
        let mut all: BTreeMap<_, _> =
            ByteKind::ALL.iter().map(|kind| (format!("{kind}_bytes"), about(kind))).collect();
        all.insert("saving".to_owned(), generator.subschema_for::<Option<Saving>>());
        json_schema!({"type": "object", "properties": all, "required": Vec::from_iter(all.keys())})
    }
}

macro_rules! written_as {
    ($($value:ty: $form:ty,)*) => {$(
        impl JsonSchema for $value {
            fn schema_name() -> Cow<'static, str> {
                stringify!($value).into()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                <$form>::json_schema(generator)
            }
        }
    )*};
}

written_as! {
    HostName: String,
    VmName: String,
    ResultCode: u8,
    End: Received<End>,
    Listed: Received<Listed>,
}

//! Derives docs/openapi.json from the handlers. It is a test, so the program needs no generator.

use axum::{
    Json,
    extract::{Path, Query, State},
    response::Response,
};
use schemars::{JsonSchema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Value, json};

use super::{refusal::Refusal, routes};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");

pub struct Description {
    paths: Value,
    answers: SchemaGenerator,
}

fn request_schema<T: JsonSchema>() -> Value {
    let inline = SchemaSettings::draft2020_12().with(|it| it.inline_subschemas = true);
    inline.into_generator().subschema_for::<T>().to_value()
}

/// An argument of a handler.
pub trait Input {
    fn describe(_operation: &mut Value) {}
}

impl<T> Input for State<T> {}
impl<T> Input for Path<T> {}

impl<T: JsonSchema> Input for Query<T> {
    fn describe(operation: &mut Value) {
        for (name, schema) in request_schema::<T>()["properties"].as_object().unwrap() {
            operation["parameters"]
                .as_array_mut()
                .unwrap()
                .push(json!({"name": name, "in": "query", "schema": schema}));
        }
    }
}

impl<T: JsonSchema> Input for Json<T> {
    fn describe(operation: &mut Value) {
        operation["requestBody"] = json!({"required": true, "content": {"application/json": {"schema": request_schema::<T>()}}});
    }
}

/// What a handler returns.
pub trait Output {
    fn content(answers: &mut SchemaGenerator) -> Value;
}

impl<T: JsonSchema> Output for Json<T> {
    fn content(answers: &mut SchemaGenerator) -> Value {
        json!({"application/json": {"schema": answers.subschema_for::<T>()}})
    }
}

impl Output for Response {
    fn content(_: &mut SchemaGenerator) -> Value {
        json!({"text/html": {}, "text/csv": {}})
    }
}

impl<T: Output> Output for Result<T, Refusal> {
    fn content(answers: &mut SchemaGenerator) -> Value {
        T::content(answers)
    }
}

pub trait Handler<Inputs> {
    fn describe(operation: &mut Value, answers: &mut SchemaGenerator);
}

macro_rules! handlers {
    ($(($($input:ident)*))*) => {$(
        impl<H, F, $($input: Input),*> Handler<($($input,)*)> for H
        where
            H: Fn($($input),*) -> F,
            F: Future<Output: Output>,
        {
            fn describe(operation: &mut Value, answers: &mut SchemaGenerator) {
                $($input::describe(operation);)*
                operation["responses"]["200"]["content"] = F::Output::content(answers);
            }
        }
    )*};
}

handlers! { (A) (A B) (A B C) }

impl Description {
    pub fn add<I, H: Handler<I>>(&mut self, method: &str, path: &str, summary: &str, _: H) {
        let names = path.split(['{', '}']).skip(1).step_by(2);
        let parameter = |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}});
        let operation = &mut self.paths[path][method];
        *operation = json!({
            "summary": summary,
            "parameters": Vec::from_iter(names.map(parameter)),
            "responses": {"200": {"description": "Done"}, "default": {"$ref": "#/components/responses/Refused"}},
        });
        H::describe(operation, &mut self.answers);
    }
}

#[test]
fn the_description_is_current() {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let answers =
        settings.with(|it| it.definitions_path = "/components/schemas".into()).into_generator();
    let mut api = Description { paths: json!({}), answers };
    routes::describe(&mut api);
    let refused = json!({
        "description": "401: no token; 403: not allowed; 409: not possible now; 503: no coordinator",
        "content": Json::<Refusal>::content(&mut api.answers),
    });
    let wanted = json!({
        "openapi": "3.1.0",
        "info": {"title": "rackferry dashboard", "version": "1"},
        "servers": [{"url": routes::API}],
        "security": [{"token": []}],
        "paths": api.paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {"Refused": refused},
            "schemas": api.answers.definitions(),
        },
    });
    if std::env::var_os("RACKFERRY_UPDATE").is_some() {
        std::fs::write(FILE, format!("{wanted:#}\n")).unwrap();
    }
    let written: Value = serde_json::from_slice(&std::fs::read(FILE).unwrap()).unwrap();
    assert!(written == wanted, "run this test with RACKFERRY_UPDATE=1 to update docs/openapi.json");
}

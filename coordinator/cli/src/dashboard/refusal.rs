//! Errors over HTTP, with the keys of the command line's JSON.

use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use rackferry_client::Error;
use rackferry_model::Reason;
use rackferry_text::causes;
use serde::Serialize;

use crate::exit::Code;

pub type Answer<T> = Result<Json<T>, Refusal>;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Refusal {
    #[serde(skip)]
    status: StatusCode,
    /// The exit code of the command line.
    result_code: Code,
    error: String,
    /// The coordinator's reason, as in gRPC.
    reason: Option<&'static str>,
}

impl Refusal {
    pub fn new(status: StatusCode, error: impl ToString) -> Self {
        let is_denied =
            [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::SERVICE_UNAVAILABLE]
                .contains(&status);
        let result_code = if is_denied { Code::Unreachable } else { Code::Usage };
        Self { status, result_code, error: error.to_string(), reason: None }
    }

    pub fn usage(error: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error)
    }

    pub fn unknown(kind: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("there is no {kind} {name}"))
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let result_code = error.code();
        let reason = error.reason();
        let status = match (reason, result_code) {
            (Some(Reason::NotPermitted), _) => StatusCode::FORBIDDEN,
            (Some(Reason::UnknownEvacuation | Reason::UnknownMigration), _) => {
                StatusCode::NOT_FOUND
            }
            (_, Code::Usage) => StatusCode::BAD_REQUEST,
            (_, Code::Unreachable) => StatusCode::SERVICE_UNAVAILABLE,
            (_, Code::Unexpected) => StatusCode::BAD_GATEWAY,
            _ => StatusCode::CONFLICT,
        };
        Self { status, result_code, error: causes(&error), reason: reason.map(|it| it.as_str()) }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.status, Json(self)).into_response()
    }
}

//! Keeps other users of the machine and other pages of the browser out.

use axum::{
    body::to_bytes,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};

use super::refusal::Refusal;

const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];
const COMPLAINT_LIMIT: usize = 64 << 10;

fn text(headers: &HeaderMap, name: header::HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// A foreign name can resolve to 127.0.0.1. The port may be any, as behind `ssh -L`.
fn is_own(headers: &HeaderMap) -> bool {
    let host = text(headers, header::HOST).unwrap_or_default();
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    ["127.0.0.1", "localhost", "[::1]"].contains(&name.map_or(host, |(name, _)| name))
        && text(headers, header::ORIGIN).is_none_or(|origin| origin == format!("http://{host}"))
}

/// For every request.
pub async fn origin(request: Request, next: Next) -> Response {
    let mut response = if is_own(request.headers()) {
        next.run(request).await
    } else {
        Refusal::new(
            StatusCode::FORBIDDEN,
            "the dashboard answers only its own page, at 127.0.0.1 or localhost",
        )
        .into_response()
    };
    // The framework's own complaints are plain text.
    let status = response.status();
    if status.is_client_error()
        && text(response.headers(), header::CONTENT_TYPE) != Some("application/json")
    {
        let body = to_bytes(response.into_body(), COMPLAINT_LIMIT).await.unwrap_or_default();
        let why = if body.is_empty() {
            status.to_string()
        } else {
            String::from_utf8_lossy(&body).into()
        };
        response = Refusal::new(status, why).into_response();
    }
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// For the site's data. Not a cookie: browsers send those to every port of a host. Digests are
/// compared in constant time.
pub async fn token(
    State(digest): State<blake3::Hash>,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let shown = text(request.headers(), header::AUTHORIZATION).and_then(|it| it.split_once(' '));
    if shown.is_some_and(|(scheme, token)| {
        scheme.eq_ignore_ascii_case("bearer") && blake3::hash(token.as_bytes()) == digest
    }) {
        return Ok(next.run(request).await);
    }
    Err(Refusal::new(
        StatusCode::UNAUTHORIZED,
        "the token is missing or wrong: use the address that rackferry dashboard has printed",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_hosts_and_origins_are_refused() {
        for (host, origin, is_admitted) in [
            ("127.0.0.1:80", None, true),
            ("[::1]", None, true),
            ("localhost:9", Some("http://localhost:9"), true),
            ("localhost:9", Some("http://localhost:8"), false),
            ("localhost:9", Some("null"), false),
            ("localhost.example:9", Some("http://localhost.example:9"), false),
            ("localhost:9@example", None, false),
            ("", None, false),
        ] {
            let headers =
                [(header::HOST, host)].into_iter().chain(origin.map(|it| (header::ORIGIN, it)));
            let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
            assert_eq!(is_own(&headers.collect()), is_admitted, "{host} {origin:?}");
        }
    }
}

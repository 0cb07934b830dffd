//! A token of Keystone, and requests to Nova with it.

use std::io::ErrorKind::ConnectionRefused;
use std::sync::Arc;
use std::time::Duration;

use rackferry_model::manager::ManagerError::{self, Unavailable, Unknown};
use serde_json::Value;
use ureq::http::{Request, Response};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

use super::cloud::Cloud;
use crate::ANSWER_BYTES;

/// Ussuri. It is the first that gives the reason of a veto.
const MICROVERSION: &str = "compute 2.84";
const ANSWER: Duration = Duration::from_secs(60);
const CONNECT: Duration = Duration::from_secs(10);

/// This type has no `Debug`: it holds a token.
pub(super) struct Session {
    agent: ureq::Agent,
    token: String,
    compute: String,
    cloud: Cloud,
    /// What Keystone says of the token, with its catalog.
    issued: Value,
}

/// Why there is no session.
pub(super) enum Denied {
    /// Keystone has refused it.
    Credential(String),
    Otherwise(String),
}

impl From<String> for Denied {
    fn from(why: String) -> Self {
        Self::Otherwise(why)
    }
}

/// An extension of every response.
#[derive(Clone)]
pub(super) struct BodyBytes(pub usize);

impl Session {
    pub fn log_in(cloud: Cloud) -> Result<Self, Denied> {
        // A redirect would take the token to another server.
        let config = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0);
        let config = config.timeout_global(Some(ANSWER)).timeout_connect(Some(CONNECT));
        // A start call cannot be repeated, so it must not meet a connection that was closed.
        let agent = config.max_idle_connections(0).tls_config(tls(&cloud)?).build().new_agent();
        let root = cloud
            .need("auth_url")?
            .trim_end_matches('/')
            .trim_end_matches("/v3")
            .trim_end_matches("/v2.0");
        let answer =
            send(&agent, Request::post(format!("{root}/v3/auth/tokens")), Some(&cloud.login()?));
        let answer =
            answer.map_err(|error| format!("Keystone at {root}: {}", with_advice(&error)))?;
        let token = answer.headers().get("X-Subject-Token").and_then(|token| token.to_str().ok());
        let refusal = || {
            format!(
                "Keystone at {root} answers {}; check auth_url and the credential",
                cloud.without_secrets(&message(&answer))
            )
        };
        if answer.status() == 401 {
            return Err(Denied::Credential(refusal()));
        }
        let (token, issued) =
            (token.ok_or_else(refusal)?.to_owned(), answer.body()["token"].clone());
        Ok(Self { compute: cloud.endpoint("compute", &issued)?, agent, token, cloud, issued })
    }

    /// Asks any service of the catalog. `version` may be empty.
    pub fn get_from(
        &self,
        service: &str,
        version: &str,
        path: &str,
    ) -> Result<Response<Value>, String> {
        let root = self.cloud.endpoint(service, &self.issued)?;
        // The paths of Glance begin with its version, and some catalogs name that, too.
        let root = root.trim_end_matches("/v2");
        let mut request = Request::get(format!("{root}{path}")).header("X-Auth-Token", &self.token);
        if !version.is_empty() {
            request = request.header("OpenStack-API-Version", version);
        }
        send(&self.agent, request, None)
            .map_err(|error| format!("{service} at {root}: {}", with_advice(&error)))
    }

    pub fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Value>, ManagerError> {
        let request = Request::builder().method(method).uri(format!("{}{path}", self.compute));
        let request = request
            .header("X-Auth-Token", &self.token)
            .header("OpenStack-API-Version", MICROVERSION);
        send(&self.agent, request, body).map_err(|error| {
            let why = format!("Nova at {}: {}", self.compute, with_advice(&error));
            match error {
                // No connection was made.
                ureq::Error::HostNotFound
                | ureq::Error::Timeout(ureq::Timeout::Resolve | ureq::Timeout::Connect) => {
                    Unavailable(why)
                }
                ureq::Error::Io(error) if error.kind() == ConnectionRefused => Unavailable(why),
                _ => Unknown(why),
            }
        })
    }
}

fn with_advice(error: &ureq::Error) -> String {
    let tls = match error {
        ureq::Error::Io(error) => error.get_ref().and_then(|inner| inner.downcast_ref()),
        _ => None,
    };
    let advice = match (error, tls) {
        (_, Some(rustls::Error::InvalidCertificate(_))) => {
            "; set cacert to the CA that has issued its certificate, which must name the host and not be a CA's own"
        }
        (ureq::Error::Http(_) | ureq::Error::BadUri(_), _)
        | (_, Some(rustls::Error::InvalidMessage(_))) => {
            "; check whether its address must begin with http:// or https://"
        }
        _ => "",
    };
    format!("{error}{advice}")
}

/// A body that is no JSON, such as a proxy's page, becomes null.
fn send(
    agent: &ureq::Agent,
    request: ureq::http::request::Builder,
    body: Option<&Value>,
) -> Result<Response<Value>, ureq::Error> {
    let request = request.header("Accept", "application/json");
    let mut answer = match body {
        Some(body) => {
            agent.run(request.header("Content-Type", "application/json").body(body.to_string())?)
        }
        None => agent.run(request.body(())?),
    }?;
    let bytes = answer.body_mut().with_config().limit(ANSWER_BYTES).read_to_vec()?;
    answer.extensions_mut().insert(BodyBytes(bytes.len()));
    Ok(answer.map(|_| serde_json::from_slice(&bytes).unwrap_or_default()))
}

/// The status of an error, and its text, whose key differs from one status to the next.
pub(super) fn message(answer: &Response<Value>) -> String {
    let text = answer
        .body()
        .as_object()
        .and_then(|all| all.values().find_map(|it| it["message"].as_str()));
    text.map_or_else(|| answer.status().to_string(), |text| format!("{}: {text}", answer.status()))
}

fn tls(cloud: &Cloud) -> Result<TlsConfig, String> {
    let read = |path: &str| {
        let own =
            std::env::home_dir().zip(path.strip_prefix("~/")).map(|(home, rest)| home.join(rest));
        std::fs::read(own.unwrap_or_else(|| path.into()))
            .map_err(|error| format!("cannot read {path}: {error}"))
    };
    let certificates = |path: &str| -> Result<Vec<Certificate<'static>>, String> {
        let only = |item| if let Ok(PemItem::Certificate(it)) = item { Some(it) } else { None };
        let all: Vec<_> = parse_pem(&read(path)?).filter_map(only).collect();
        if all.is_empty() { Err(format!("{path} has no certificate in PEM")) } else { Ok(all) }
    };
    let roots = match cloud.get("cacert") {
        Some(path) => certificates(path)?,
        None => rustls_native_certs::load_native_certs()
            .certs
            .iter()
            .map(|it| Certificate::from_der(it).to_owned())
            .collect(),
    };
    let own = cloud.get("cert").zip(cloud.get("key cert")).map(|(cert, key)| {
        let key =
            PrivateKey::from_pem(&read(key)?).map_err(|_| format!("{key} has no key in PEM"))?;
        certificates(cert).map(|chain| ClientCert::new_with_certs(&chain, key))
    });
    if cloud.is_insecure() {
        tracing::warn!("the cloud's settings turn off the check of its certificates");
    }
    #[expect(deprecated, reason = "ring needs only a C compiler (decision 224)")]
    let config = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Ok(config
        .root_certs(RootCerts::new_with_certs(&roots))
        .client_cert(own.transpose()?)
        .disable_verification(cloud.is_insecure())
        .build())
}

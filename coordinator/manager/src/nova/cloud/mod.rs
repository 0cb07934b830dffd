//! The address of a cloud and its credential, from where OpenStack's clients take them.

mod catalog;
mod sources;
mod yaml;

use serde_json::{Map, Value, json};

pub use sources::Sources;
use sources::entries;

const SECRETS: [&str; 2] = ["password", "application_credential_secret"];

/// This type has no `Debug`: it holds a secret.
pub(super) struct Cloud {
    /// With those of `auth`.
    settings: Map<String, Value>,
}

/// Keys may have hyphens.
fn normalized(map: &Value) -> Result<Map<String, Value>, String> {
    let mut all = Map::new();
    for (written, value) in entries(map) {
        let key = written.replace('-', "_");
        if written.ends_with("endpoint-type") {
            return Err(format!("openstacksdk ignores {written}: write {key}, or remove it"));
        }
        if all.insert(key.clone(), value.clone()).is_some_and(|other| other != *value) {
            return Err(format!("the cloud has {key} with and without hyphens: remove one"));
        }
    }
    Ok(all)
}

impl Cloud {
    fn new(all: &Value) -> Result<Self, String> {
        let mut cloud = Self { settings: normalized(all)? };
        // A setting may name others, as in `https://{region_name}.example.org`.
        let named = cloud.settings.clone();
        for (key, value) in normalized(&all["auth"])? {
            let comes_first = ["auth_url", "username", "user_id", "password"].contains(&&*key)
                || key.starts_with("application_credential");
            if !value.is_null() && value != "" && (comes_first || cloud.get(&key).is_none()) {
                cloud.settings.insert(key, value);
            }
        }
        let is_open = |key: &str| !SECRETS.contains(&key);
        for (_, value) in cloud.settings.iter_mut().filter(|(key, _)| is_open(key)) {
            let Some(text) = value.as_str() else { continue };
            let filled = text.split_inclusive('}').map(|piece| {
                let name = piece.strip_suffix('}').and_then(|it| it.rsplit_once('{'));
                name.filter(|(_, key)| is_open(key))
                    .and_then(|(before, key)| Some(before.to_owned() + named.get(key)?.as_str()?))
                    .unwrap_or_else(|| piece.to_owned())
            });
            *value = filled.collect::<String>().into();
        }
        Ok(cloud)
    }

    /// The value of the first of these keys that has one.
    pub fn get(&self, keys: &str) -> Option<&str> {
        keys.split(' ').find_map(|key| self.settings.get(key)?.as_str().filter(|it| !it.is_empty()))
    }

    pub fn need(&self, key: &str) -> Result<&str, String> {
        self.get(key).ok_or_else(|| {
            format!(
                "the cloud has no {key}: set it in clouds.yaml, or OS_{}",
                key.to_ascii_uppercase()
            )
        })
    }

    pub fn is_insecure(&self) -> bool {
        let is = |key, words: [&str; 4]| {
            self.get(key).is_some_and(|value| words.contains(&&*value.to_ascii_lowercase()))
        };
        is("verify", ["false", "no", "off", "0"]) || is("insecure", ["true", "yes", "on", "1"])
    }

    pub fn without_secrets(&self, text: &str) -> String {
        let secrets = SECRETS.iter().filter_map(|key| self.get(key));
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "***"))
    }

    /// The body of a request for a token.
    pub fn login(&self) -> Result<Value, String> {
        let user = || self.named("user_id", "username user_name", "user");
        let has_credential =
            self.get("application_credential_id application_credential_name").is_some();
        match self.get("auth_type").unwrap_or(if has_credential {
            "v3applicationcredential"
        } else {
            "password"
        }) {
            "v3applicationcredential" => {
                let secret = self.need("application_credential_secret")?;
                let credential = match self
                    .get("application_credential_name")
                    .filter(|_| self.get("application_credential_id").is_none())
                {
                    Some(name) => json!({ "name": name, "user": user()?, "secret": secret }),
                    None => {
                        json!({ "id": self.need("application_credential_id")?, "secret": secret })
                    }
                };
                Ok(
                    json!({ "auth": { "identity": { "methods": ["application_credential"], "application_credential": credential } } }),
                )
            }
            "password" | "v3password" => {
                let mut user = user()?;
                user["password"] = self.need("password")?.into();
                let project =
                    self.named("project_id tenant_id", "project_name tenant_name", "project")?;
                let identity = json!({ "methods": ["password"], "password": { "user": user } });
                Ok(json!({ "auth": { "identity": identity, "scope": { "project": project } } }))
            }
            other => Err(format!(
                "auth_type {other} is not supported: use v3applicationcredential or password"
            )),
        }
    }

    /// A user or a project: by id, or by name and domain.
    fn named(&self, ids: &str, names: &str, kind: &str) -> Result<Value, String> {
        if let Some(id) = self.get(ids) {
            return Ok(json!({ "id": id }));
        }
        let name = self
            .get(names)
            .map_or_else(|| self.need(names.split(' ').next().unwrap_or(names)), Ok)?;
        let mut keys = [&format!("{kind}_"), "", "default_"]
            .map(|start| ["id", "name"].map(|by| (by, format!("{start}domain_{by}"))))
            .into_iter()
            .flatten();
        let domain = keys.find_map(|(by, key)| Some(json!({ by: self.get(&key)? })));
        let domain = domain
            .unwrap_or_else(|| json!({ "id": self.get("default_domain").unwrap_or("default") }));
        Ok(json!({ "name": name, "domain": domain }))
    }
}

//! The address of a cloud and its credential, from where OpenStack's clients take them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Value, json};

const FILE_BYTES: u64 = 1 << 20;
/// Others are passed over: they may be lists or maps.
const KEYS: &str = "auth_url auth_type application_credential_id application_credential_name \
    application_credential_secret username user_id password user_domain_name user_domain_id project_name \
    project_id tenant_name tenant_id project_domain_name project_domain_id domain_name domain_id default_domain \
    default_domain_name default_domain_id region_name interface endpoint_type compute_interface \
    compute_endpoint_override cacert cert key verify insecure profile";
const SECRETS: [&str; 2] = ["password", "application_credential_secret"];

/// Where to look.
#[derive(Clone, Default)]
pub struct Sources {
    /// The cloud's name in `clouds.yaml`, if the settings give one.
    pub cloud: Option<String>,
    pub variables: BTreeMap<String, String>,
    pub folders: Vec<PathBuf>,
}

impl Sources {
    pub fn of_process(cloud: Option<String>) -> Self {
        let texts = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let variables: BTreeMap<_, _> = texts.filter(|(_, value)| !value.is_empty()).collect();
        let own = [("XDG_CONFIG_HOME", "openstack"), ("HOME", ".config/openstack")];
        let own = own
            .into_iter()
            .filter_map(|(name, below)| Some(Path::new(variables.get(name)?).join(below)));
        let folders = [".".into()]
            .into_iter()
            .chain(own)
            .chain(["/etc/xdg/openstack".into(), "/etc/openstack".into()])
            .collect();
        Self { cloud, variables, folders }
    }

    /// The clouds of the first such file. Errors never quote it: it has secrets.
    fn read(&self, stem: &str, variable: &str) -> Result<BTreeMap<String, Cloud>, String> {
        #[derive(Deserialize)]
        struct File {
            #[serde(default, alias = "public-clouds")]
            clouds: BTreeMap<String, Cloud>,
        }
        let mut usual = self.folders.iter().flat_map(|folder| {
            ["yaml", "yml", "json"].map(|end| folder.join(format!("{stem}.{end}")))
        });
        let Some(path) = self
            .variables
            .get(variable)
            .map(PathBuf::from)
            .or_else(|| usual.find(|path| path.exists()))
        else {
            return Ok(BTreeMap::new());
        };
        let shown = path.display();
        let text = rackferry_text::file::read(&path, FILE_BYTES)
            .map_err(|error| format!("cannot read {shown}: {error}"))?;
        let file: Option<File> = serde_saphyr::from_str(&text).map_err(|error| {
            let line = error.without_snippet().location().map_or(1, |at| at.line());
            format!("{shown}, line {line}: this is not a list of clouds in YAML; check quotes and indentation")
        })?;
        Ok(file.map(|file| file.clouds).unwrap_or_default())
    }

    pub(super) fn cloud(&self) -> Result<Cloud, String> {
        let own = self.variables.iter().filter_map(|(name, value)| {
            Some((name.strip_prefix("OS_")?.to_ascii_lowercase(), value.clone()))
        });
        let mut cloud = Cloud(own.collect());
        let name = self.cloud.as_ref().or(self.variables.get("OS_CLOUD"));
        if name.is_none() && cloud.get("auth_url").is_some() {
            let why = |why| {
                format!("{why}; with OS_AUTH_URL, clouds.yaml counts only if manager.cloud is set")
            };
            return cloud.login().map_err(why).map(|_| cloud);
        }
        let mut all = self.read("clouds", "OS_CLIENT_CONFIG_FILE")?;
        for (name, secrets) in self.read("secure", "OS_CLIENT_SECURE_FILE")? {
            all.entry(name).or_default().0.extend(secrets.0);
        }
        let names: Vec<String> = all.keys().cloned().collect();
        let chosen =
            name.or(names.first().filter(|_| names.len() == 1)).and_then(|name| all.remove(name));
        let chosen = chosen.ok_or_else(|| match names.join(", ") {
            none if none.is_empty() => "no cloud is known: write /etc/openstack/clouds.yaml, or set OS_AUTH_URL and a credential".to_owned(),
            names => format!("set manager.cloud to one of the clouds in clouds.yaml: {names}"),
        })?;
        // Variables may belong to another cloud. Only these complete a named one.
        let region = cloud.0.remove_entry("region_name");
        cloud.0.retain(|key, _| SECRETS.contains(&key.as_str()) || key == "cacert");
        if let Some(profile) = chosen.get("profile") {
            cloud.0.extend(self.read("clouds-public", "")?.remove(profile).unwrap_or_default().0);
        }
        cloud.0.extend(chosen.0.into_iter().chain(region));
        Ok(cloud)
    }
}

/// This type has no `Debug`: it holds a secret.
#[derive(Default)]
pub(super) struct Cloud(BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Cloud {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Cloud {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the settings of a cloud")
    }

    /// Values are read as text: a password may look like a number.
    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            let key = key.replace('-', "_");
            if key == "auth" {
                self.0.extend(map.next_value::<Self>()?.0);
            } else if key == "regions" {
                let first = &map.next_value::<Value>()?[0];
                self.0.extend(
                    first.as_str().or(first["name"].as_str()).map(|name| (key, name.to_owned())),
                );
            } else if KEYS.split_whitespace().any(|known| known == key) {
                self.0.extend(map.next_value::<Option<String>>()?.map(|value| (key, value)));
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(self)
    }
}

impl Cloud {
    /// The value of the first of these keys that has one.
    pub fn get(&self, keys: &str) -> Option<&str> {
        keys.split(' ')
            .find_map(|key| self.0.get(key).filter(|value| !value.is_empty()))
            .map(String::as_str)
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
        let is = |key, words: [&str; 3]| {
            self.get(key).is_some_and(|value| words.contains(&&*value.to_ascii_lowercase()))
        };
        is("verify", ["false", "no", "0"]) || is("insecure", ["true", "yes", "1"])
    }

    pub fn without_secrets(&self, text: &str) -> String {
        let secrets = SECRETS.iter().filter_map(|key| self.get(key));
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "***"))
    }

    /// The body of a request for a token.
    pub fn login(&self) -> Result<Value, String> {
        let user = || self.named("user_id", "username", "user");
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

//! Files and variables, combined as `openstack/config/loader.py` of openstacksdk combines them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::{Map, Value, json};

use super::{Cloud, SECRETS, normalized, yaml};

const FILE_BYTES: u64 = 1 << 20;
/// Each file's name, and the variable that names another.
const CLOUDS: [&str; 2] = ["clouds", "OS_CLIENT_CONFIG_FILE"];
const SECURE: [&str; 2] = ["secure", "OS_CLIENT_SECURE_FILE"];
const PROFILES: [&str; 2] = ["clouds-public", ""];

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
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let sources = Self { cloud, variables: variables.collect(), folders: Vec::new() };
        let roots = [
            sources.variable("XDG_CONFIG_HOME").map(PathBuf::from),
            sources.variable("HOME").map(|home| Path::new(home).join(".config")),
            Some(sources.variable("XDG_CONFIG_DIRS").unwrap_or("/etc/xdg").into()),
            Some("/etc".into()),
        ];
        let folders = roots.into_iter().flatten().map(|root| root.join("openstack"));
        Self { folders: [".".into()].into_iter().chain(folders).collect(), ..sources }
    }

    fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn find(&self, [stem, variable]: [&str; 2]) -> Option<PathBuf> {
        let mut usual = self.folders.iter().flat_map(|folder| {
            ["yaml", "yml", "json"].map(|end| folder.join(format!("{stem}.{end}")))
        });
        self.variable(variable).map(PathBuf::from).or_else(|| usual.find(|path| path.exists()))
    }

    /// When the files with the credential were last written.
    pub(in crate::nova) fn written(&self) -> [Option<SystemTime>; 2] {
        [CLOUDS, SECURE].map(|file| self.find(file)?.metadata().ok()?.modified().ok())
    }

    fn read(&self, file: [&str; 2]) -> Result<Value, String> {
        let Some(path) = self.find(file) else { return Ok(json!({})) };
        let shown = path.display();
        let text = rackferry_text::file::read(&path, FILE_BYTES)
            .map_err(|error| format!("cannot read {shown}: {error}"))?;
        let all = yaml::parse(&text).map_err(|line| {
            format!("{shown}, line {line}: this is not a list of clouds in YAML; check quotes and indentation")
        })?;
        Ok(if all["clouds"].is_null() && file != PROFILES { json!({}) } else { all })
    }

    pub(in crate::nova) fn cloud(&self) -> Result<Cloud, String> {
        let variables = self.variables.iter().filter_map(|(name, value)| {
            Some((name.strip_prefix("OS_")?.to_ascii_lowercase(), json!(value)))
        });
        let mut variables: Map<_, _> = variables.filter(|(key, _)| key != "cloud").collect();
        let name = self.cloud.as_deref().or(self.variable("OS_CLOUD"));
        let of_variables = self.variable("OS_CLOUD_NAME").unwrap_or("envvars");
        let has_address = self.variable("OS_AUTH_URL").or(self.variable("OS_PROFILE")).is_some();
        if has_address && name.is_none_or(|name| name == of_variables) {
            // There the default comes before a profile's value.
            variables.entry("interface").or_insert(json!("public"));
            let cloud = self.complete(&variables.into(), None)?;
            return cloud.login().map(|_| cloud).map_err(|why| {
                format!("{why}; with OS_AUTH_URL, clouds.yaml counts only if manager.cloud is set")
            });
        }
        let mut all = self.read(CLOUDS)?;
        merge(&mut all, &self.read(SECURE)?);
        let names: Vec<&str> = entries(&all["clouds"]).map(|(name, _)| name.as_str()).collect();
        let name = name.or(names.first().copied().filter(|_| names.len() == 1));
        let chosen = name.and_then(|name| all["clouds"].get(name));
        let chosen = chosen.ok_or_else(|| match names.join(", ") {
            none if none.is_empty() => "no cloud is known: write /etc/openstack/clouds.yaml, or set OS_AUTH_URL and a credential".to_owned(),
            names => format!("set manager.cloud to one of the clouds in clouds.yaml: {names}"),
        })?;
        let mut cloud = self.complete(chosen, self.variable("OS_REGION_NAME"))?;
        // Variables may belong to another cloud. Only these complete a named one.
        for key in SECRETS.into_iter().chain(["cacert"]) {
            if cloud.get(key).is_none() {
                cloud.settings.extend(variables.remove_entry(key));
            }
        }
        Ok(cloud)
    }

    /// Lays a cloud over its profile, and the values of the wanted or first region over both.
    fn complete(&self, own: &Value, wanted: Option<&str>) -> Result<Cloud, String> {
        let mut all = self.profile(own)?;
        let region = first_region(&normalized(own)?.into()).or_else(|| first_region(&all));
        if region.is_none() && wanted.is_none() && !all["region-name"].is_null() {
            return Err("openstacksdk ignores region-name in a profile: write region_name".into());
        }
        let mut region = region.unwrap_or(json!(""));
        merge(&mut all, own);
        if let Some(wanted) = wanted.filter(|it| region != *it && region["name"] != *it) {
            tracing::warn!(
                "OS_REGION_NAME replaces the region of clouds.yaml by {wanted}, as for the command \
                 openstack but not for openstacksdk: write it there as region_name"
            );
            let mut listed = all["regions"].as_array().into_iter().flatten();
            region = listed.find(|it| it["name"] == wanted).cloned().unwrap_or(json!(wanted));
        }
        let values = entries(&region["values"]).filter(|(_, value)| !value.is_null());
        merge(&mut all, &values.map(|(key, value)| (key.clone(), value.clone())).collect());
        let name = region.get("name").unwrap_or(&region);
        if name.is_object() || name.is_array() {
            return Err("each of a cloud's regions must be a name, or have name and values".into());
        }
        merge(&mut all, &json!({ "region_name": name, "region-name": name }));
        Cloud::new(&all)
    }

    fn profile(&self, own: &Value) -> Result<Value, String> {
        let name = own.get("profile").unwrap_or(&own["cloud"]).as_str().unwrap_or_default();
        if name.is_empty() {
            return Ok(Value::Null);
        }
        if let Some(profile) = self.read(PROFILES)?["public-clouds"].get(name) {
            return Ok(profile.clone());
        }
        // openstacksdk has some built in, and fetches others.
        let why =
            format!("the profile {name} is not among the public-clouds of clouds-public.yaml");
        let has_region = first_region(own).is_some() || self.variable("OS_REGION_NAME").is_some();
        if name.contains("//") || own["auth"]["auth_url"].is_null() || !has_region {
            return Err(format!("{why}: add it there, or replace it by auth_url and region_name"));
        }
        tracing::warn!("{why}; only the cloud's own settings count");
        Ok(Value::Null)
    }
}

pub(super) fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

fn merge(old: &mut Value, new: &Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in new {
                merge(old.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Object(_), Value::Null) => {}
        (old, new) => *old = new.clone(),
    }
}

fn first_region(cloud: &Value) -> Option<Value> {
    ["regions", "region_name"].iter().find_map(|key| match &cloud[key] {
        Value::Null => None,
        Value::String(names) => Some(json!(names.split(',').next())),
        Value::Array(all) => Some(all.first().cloned().unwrap_or(json!(""))),
        other => Some(other.clone()),
    })
}

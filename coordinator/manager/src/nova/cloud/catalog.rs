//! Chooses a service's endpoint as `keystoneauth1/access/service_catalog.py` does.

use serde_json::Value;

use super::Cloud;

impl Cloud {
    /// `token` is that of Keystone's answer to a login.
    pub fn endpoint(&self, service: &str, token: &Value) -> Result<String, String> {
        let url = match self.get(&format!("{service}_endpoint_override {service}_endpoint")) {
            Some(url) => ["project", "user"].iter().fold(url.to_owned(), |url, of| {
                url.replace(&format!("%({of}_id)s"), token[of]["id"].as_str().unwrap_or_default())
            }),
            None => self.listed(service, &token["catalog"])?,
        };
        let url = url.trim_end_matches('/');
        if service != "compute" {
            return Ok(url.to_owned());
        }
        // Catalogs may name no version, or the old API, which ignores microversions.
        let url = format!("{url}/").replace("/v2/", "/v2.1/");
        Ok(if url.contains("/v2.1/") { url.trim_end_matches('/').to_owned() } else { url + "v2.1" })
    }

    /// The most wanted first.
    fn interfaces(&self, service: &str) -> Result<Vec<&str>, String> {
        let [old, new] = ["endpoint_type", "interface"].map(|key| format!("{service}_{key}"));
        let own = match (self.settings.get(&old), self.settings.get(&new)) {
            (Some(one), Some(other)) if names(one) != names(other) => {
                return Err(format!("the cloud's {old} and {new} differ: remove one"));
            }
            (one, other) => one.or(other).filter(|it| !it.is_null()),
        };
        let given = own.or(self.settings.get("endpoint_type")).or(self.settings.get("interface"));
        Ok(given.map(names).filter(|all| !all.is_empty()).unwrap_or_else(|| vec!["public"]))
    }

    fn listed(&self, service: &str, catalog: &Value) -> Result<String, String> {
        let own = self.settings.get(&format!("{service}_region_name")).filter(|it| !it.is_null());
        let own =
            own.map(|it| it.as_str().ok_or(format!("{service}_region_name must be one name")));
        let own = own.transpose()?;
        let region = own.or(self.get("region_name")).filter(|name| !name.is_empty());
        let kind = self.get(&format!("{service}_service_type")).unwrap_or(service);
        let name = self.get(&format!("{service}_service_name"));
        let is_in = |it: &Value, region: &str| it["region_id"] == region || it["region"] == region;
        let all: Vec<&Value> = items(catalog)
            .filter(|it| it["type"] == kind)
            .filter(|it| name.zip(text(&it["name"])).is_none_or(|(wanted, its)| wanted == its))
            .flat_map(|it| items(&it["endpoints"]))
            .filter(|it| text(&it["url"]).is_some() && region.is_none_or(|name| is_in(it, name)))
            .collect();
        let interfaces = self.interfaces(service)?;
        let found = interfaces.iter().find_map(|one| all.iter().find(|it| it["interface"] == *one));
        let found = found.ok_or_else(|| {
            format!(
                "Keystone's catalog has no {} {kind} endpoint{} in {}; check interface and region_name",
                interfaces.join(" or "),
                name.map(|name| format!(" of the service {name}")).unwrap_or_default(),
                region.unwrap_or("any region")
            )
        })?;
        Ok(text(&found["url"]).unwrap_or_default().to_owned())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// The name of one interface, or the names in a list.
fn names(given: &Value) -> Vec<&str> {
    items(given).chain([given]).filter_map(text).map(|it| it.trim_end_matches("URL")).collect()
}

//! Texts that a QEMU keeps for us. They outlive an agent, end with that QEMU, and do not migrate.

use serde_json::json;

use super::hardware::Child;
use super::{Qmp, QmpError};

impl Qmp {
    pub(crate) async fn note(&self, id: &str) -> Result<Option<String>, QmpError> {
        let objects: Vec<Child> = self.call("qom-list", json!({"path": "/objects"})).await?;
        if objects.iter().all(|object| object.name != id) {
            return Ok(None);
        }
        let place = json!({"path": format!("/objects/{id}"), "property": "data"});
        self.call::<String>("qom-get", place).await.map(Some)
    }

    pub(crate) async fn set_note(&self, id: &str, text: &str) -> Result<(), QmpError> {
        if self.note(id).await?.is_none() {
            // Every QEMU has this type, and it does nothing by itself.
            let object = json!({"qom-type": "secret", "id": id, "data": text});
            return self.execute("object-add", object).await;
        }
        let path = format!("/objects/{id}");
        self.execute("qom-set", json!({"path": path, "property": "data", "value": text})).await
    }

    pub(crate) async fn remove_note(&self, id: &str) -> Result<(), QmpError> {
        self.execute("object-del", json!({"id": id})).await
    }
}

//! Texts that a QEMU keeps for us. They outlive an agent, end with that QEMU, and do not migrate.

use qapi::qmp::{ObjectOptions, SecretProperties, object_add, object_del, qom_set};

use super::{Qmp, QmpError};

impl Qmp {
    pub(crate) async fn note(&self, id: &str) -> Result<Option<String>, QmpError> {
        let objects = self.children("/objects").await?;
        if objects.iter().all(|object| object.name != id) {
            return Ok(None);
        }
        self.property(&format!("/objects/{id}"), "data").await.map(Some)
    }

    pub(crate) async fn set_note(&self, id: &str, text: &str) -> Result<(), QmpError> {
        if self.note(id).await?.is_none() {
            // Every QEMU has this type, and it does nothing by itself.
            let secret =
                SecretProperties { data: Some(text.into()), file: None, base: Default::default() };
            return self.execute(object_add(ObjectOptions::secret { id: id.into(), secret })).await;
        }
        let path = format!("/objects/{id}");
        self.execute(qom_set { path, property: "data".into(), value: text.into() }).await
    }

    pub(crate) async fn remove_note(&self, id: &str) -> Result<(), QmpError> {
        self.execute(object_del { id: id.into() }).await
    }
}

//! What libvirt would give to a QEMU that opens an image on a server.

use anyhow::{Context, Result};
use rackferry_libvirt::client::Error;
use rackferry_libvirt::disks::Remote;
use rackferry_libvirt::wire::call;
use uuid::Uuid;

use super::{Libvirt, user};
use crate::host::storage::network::Login;

impl Libvirt {
    /// If libvirt refuses the image's secret, the login lacks it, and the refusal comes along.
    /// libvirt gives no private secret away, but the host may have a keyring for Ceph.
    pub(super) async fn login(&self, image: &Remote) -> Result<(Login, Option<Error>)> {
        let user = user::usual()?.context("QEMU's user is not known")?;
        let lookup = match (image.secret_uuid.as_str(), image.secret_usage.as_str()) {
            ("", "") => return Ok((Login { user, key: None }, None)),
            ("", usage) if image.protocol == "rbd" => call::ceph_secret(usage),
            // libvirt takes the secrets of all other protocols for those of iSCSI.
            ("", usage) => call::iscsi_secret(usage),
            (uuid, _) => call::secret(Uuid::parse_str(uuid)?.into_bytes()),
        };
        let client = self.connect().await?;
        let key = async {
            // The XML is another host's, and may name any secret by its UUID.
            let call = lookup.name;
            let secret = client.call(lookup).await?.for_login(&image.protocol);
            let secret = secret.map_err(|fault| Error::Refused { call, fault })?;
            client.call(call::secret_value(&secret)).await
        };
        Ok(match key.await {
            Ok(key) => (Login { user, key: Some(key) }, None),
            Err(refusal) => (Login { user, key: None }, Some(refusal)),
        })
    }
}

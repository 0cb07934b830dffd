//! What libvirt would give to a QEMU that opens an image on a server.

use anyhow::{Context, Result};
use rackferry_libvirt::client::Error;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::identity;
use rackferry_libvirt::wire::call;
use uuid::Uuid;

use super::{Libvirt, qemu_conf, user};
use crate::host::storage::network::Login;
use crate::host::user::User;

/// The network disks in a domain's XML, with what this host's libvirt and QEMU would add: TLS, and the
/// name of iSCSI's initiator, by which a server admits a client and chooses its units.
pub(super) fn images(xml: &str) -> Result<Vec<Remote>> {
    completed(xml, || qemu_conf::has("nbd_tls", "1"))
}

fn completed(xml: &str, has_nbd_tls: impl Fn() -> bool) -> Result<Vec<Remote>> {
    let mut all = remotes(xml)?;
    // Neither a definition nor the XML for other hosts shows this setting.
    for image in all.iter_mut().filter(|it| it.leaves_tls_open) {
        image.has_tls = has_nbd_tls();
    }
    if let Ok(domain) = identity::domain(xml) {
        for image in all.iter_mut().filter(|it| it.protocol == "iscsi" && it.initiator.is_empty()) {
            let uuid = Uuid::from_bytes(domain.uuid);
            image.initiator = format!("iqn.2008-11.org.linux-kvm:{uuid}");
        }
    }
    Ok(all)
}

impl Libvirt {
    /// If libvirt refuses the image's secret, the login lacks it, and the refusal comes along.
    /// libvirt gives no private secret away, but the host may have a keyring for Ceph.
    pub(super) async fn login(&self, image: &Remote) -> Result<(Login, Option<Error>)> {
        let user = user::usual()?.context("QEMU's user is not known")?;
        self.login_as(user, image).await
    }

    /// As [`Self::login`], for a QEMU whose user is known.
    pub(super) async fn login_as(
        &self,
        user: User,
        image: &Remote,
    ) -> Result<(Login, Option<Error>)> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_decides_on_tls_unless_the_xml_does() {
        for (source, of_host, expected) in [
            ("protocol='nbd'", true, true),
            ("protocol='nbd'", false, false),
            ("protocol='nbd' tls='no'", true, false),
            ("protocol='nbd' tls='yes'", false, true),
            ("protocol='iscsi'", true, false),
        ] {
            let xml =
                format!("<domain><devices><disk><source {source}/></disk></devices></domain>");
            assert_eq!(completed(&xml, || of_host).unwrap()[0].has_tls, expected, "{source}");
        }
    }
}

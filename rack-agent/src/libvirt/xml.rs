//! The XML of a domain that may be arriving. libvirt 11.3 holds such a request for 30 s, and then
//! fails; a backup arrives for as long as it exists.

use std::fs;
use std::time::Duration;

use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::status::xml_of_arriving;
use rackferry_libvirt::wire::{Call, Domain, call};
use tokio::time::sleep;

use super::status_file;

/// libvirt holds requests a moment before it writes the status file.
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(super) async fn live(client: &Client, domain: &Domain) -> Result<String, Error> {
    or_live(client, domain, call::live_xml(domain)).await
}

/// The answer to `call`, or the live XML of a domain that is arriving. Cancel safe.
pub(super) async fn or_live(
    client: &Client,
    domain: &Domain,
    call: Call<String>,
) -> Result<String, Error> {
    let arriving = async {
        loop {
            // Without the file, libvirt's answer or error counts.
            let status = fs::read_to_string(status_file(domain)).unwrap_or_default();
            if let Some(xml) = xml_of_arriving(&status) {
                return xml.to_owned();
            }
            sleep(LOOK_EVERY).await;
        }
    };
    tokio::select! {
        // A request that is held takes one of libvirt's threads.
        biased;
        xml = arriving => Ok(xml),
        xml = client.call(call) => xml,
    }
}

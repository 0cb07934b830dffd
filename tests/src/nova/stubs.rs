//! Stands in for Glance, which has the lab's guest, and for Neutron.

use std::path::PathBuf;
use std::sync::Mutex;

use rackferry_test_support::http::{Answer, Request, json};
use serde_json::{Value, json};

use super::Ports;
use crate::image;
use crate::lab::topology::MANAGEMENT;

pub(super) const DISK: &str = "00000000-0000-4000-8000-000000000001";
/// Its name in the image cache of a host: the SHA-1 of its id.
pub(super) const CACHED_DISK: &str = "329ec4f443e9dd75319f770816c5c1ee337f2134";
const KERNEL: &str = "00000000-0000-4000-8000-000000000002";
const INITRD: &str = "00000000-0000-4000-8000-000000000003";

fn file(id: &str) -> PathBuf {
    match id {
        KERNEL => image::kernel(),
        INITRD => image::initrd(),
        _ => image::disk(0),
    }
}

/// What Glance tells of the lab's guest.
#[derive(Clone, Debug, Default)]
pub(super) struct Guest {
    /// That of the next server: it gives each its own private data.
    pub command_line: String,
    /// Where Ceph has its disk.
    pub url: Option<String>,
}

fn record(id: &str, guest: &Guest) -> Value {
    let bytes = file(id).metadata().map_or(0, |about| about.len());
    let mut record = json!({
        "id": id, "name": "guest", "status": "active", "visibility": "public", "owner": "lab",
        "disk_format": "raw", "container_format": "bare", "size": bytes, "checksum": null, "min_ram": 0, "min_disk": 0,
        "created_at": "2026-01-01T00:00:00Z", "updated_at": "2026-01-01T00:00:00Z",
        "kernel_id": KERNEL, "ramdisk_id": INITRD, "os_command_line": guest.command_line,
    });
    if let Some(url) = guest.url.as_deref().filter(|_| id == DISK) {
        record["direct_url"] = url.into();
    }
    record
}

pub(super) fn answer(request: &Request, guest: &Guest, ports: &Mutex<Ports>) -> Answer {
    let path = request.line.split([' ', '?']).nth(1).unwrap_or_default();
    let versions = |id, at| {
        let link = json!({ "rel": "self", "href": format!("http://{MANAGEMENT}:9292/{at}/") });
        json!({ "versions": [{ "id": id, "status": "CURRENT", "links": [link] }] })
    };
    let body = match path.trim_matches('/').split('/').collect::<Vec<_>>()[..] {
        ["image"] => versions("v2.9", "image/v2"),
        ["network"] => versions("v2.0", "network/v2.0"),
        ["network", _, ref rest @ ..] => {
            return ports.lock().expect("no panic").answer(request, rest);
        }
        [.., "schemas", _] => {
            let known = "id name status visibility owner disk_format container_format size checksum min_ram min_disk created_at updated_at direct_url";
            let known: serde_json::Map<_, _> =
                known.split(' ').map(|name| (name.into(), json!({}))).collect();
            json!({ "name": "image", "properties": known, "additionalProperties": true })
        }
        [.., "images", id] => record(id, guest),
        [.., id, "file"] => {
            return (
                200,
                "Content-Type: application/octet-stream\r\n".into(),
                std::fs::read(file(id)).unwrap_or_default(),
            );
        }
        _ => return json(404, &"{}"),
    };
    json(200, &body)
}

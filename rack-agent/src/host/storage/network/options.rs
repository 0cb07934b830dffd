//! Describes an image on a server to QEMU's block layer, as libvirt does.

use rackferry_libvirt::disks::Remote;
use serde_json::{Map, Value, json};

/// The ID of the object that has the key.
pub const KEY: &str = "key";

/// QEMU's name for the image alone, without its bases; or what keeps the reader from opening it.
pub fn file_name(remote: &Remote, has_key: bool) -> Result<String, String> {
    if remote.has_tls {
        return Err("it is reached by TLS".to_owned());
    }
    let key = if has_key { KEY } else { "" };
    let file = match remote.protocol.as_str() {
        "rbd" => rbd(remote, key),
        "iscsi" => iscsi(remote, key),
        "nbd" => nbd(remote),
        other => return Err(format!("its protocol is {other}")),
    };
    let file = Map::from_iter(
        file.into_iter()
            .filter(|(_, value)| value != "")
            .map(|(name, value)| (name.to_owned(), value)),
    );
    let image = match remote.format.as_str() {
        "qcow2" if !remote.is_encrypted && !remote.is_slice => {
            json!({"driver": "qcow2", "backing": null, "force-share": true, "file": file})
        }
        _ => json!({"driver": "raw", "file": file}),
    };
    Ok(format!("json:{image}"))
}

/// Options with an empty text are left out.
type Options = Vec<(&'static str, Value)>;

fn rbd(remote: &Remote, key: &str) -> Options {
    let (pool, namespace, image) = super::rbd::parts(&remote.name);
    let mut options = vec![
        ("driver", json!("rbd")),
        ("pool", json!(pool)),
        ("namespace", json!(namespace)),
        ("image", json!(image)),
        ("snapshot", json!(remote.snapshot)),
        ("conf", json!(remote.config)),
        ("user", json!(remote.user)),
        ("key-secret", json!(key)),
    ];
    // Ceph takes the port 0 for its usual ones.
    let monitors = remote.addresses("0").map(|(host, port)| json!({"host": host, "port": port}));
    let monitors = Vec::from_iter(monitors);
    options.extend((!monitors.is_empty()).then(|| ("server", json!(monitors))));
    options
}

fn iscsi(remote: &Remote, key: &str) -> Options {
    let (target, unit) = remote.name.split_once('/').unwrap_or((&remote.name, "0"));
    vec![
        ("driver", json!("iscsi")),
        ("transport", json!("tcp")),
        ("portal", json!(remote.servers.first().map_or("", String::as_str))),
        ("target", json!(target)),
        ("lun", json!(unit)),
        ("initiator-name", json!(remote.initiator)),
        ("user", json!(remote.user)),
        ("password-secret", json!(key)),
    ]
}

fn nbd(remote: &Remote) -> Options {
    let (host, port) = remote.addresses("10809").next().unwrap_or_default();
    let server = match remote.socket.as_str() {
        "" => json!({"type": "inet", "host": host, "port": port}),
        path => json!({"type": "unix", "path": path}),
    };
    vec![("driver", json!("nbd")), ("server", server), ("export", json!(remote.name))]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(protocol: &str, name: &str, servers: &[&str]) -> Remote {
        let servers = servers.iter().map(|server| (*server).to_owned()).collect();
        Remote { protocol: protocol.into(), name: name.into(), servers, ..Remote::default() }
    }

    fn described(remote: &Remote, has_key: bool) -> Value {
        serde_json::from_str(&file_name(remote, has_key).unwrap()["json:".len()..]).unwrap()
    }

    #[test]
    fn each_protocol_gets_the_options_of_its_driver() {
        let clone = remote("rbd", "vms/shop/a,b", &["m1:6789", "[fd00::1]"]);
        let clone = Remote { snapshot: "1".into(), user: "u".into(), ..clone };
        let monitors = json!([{"host": "m1", "port": "6789"}, {"host": "fd00::1", "port": "0"}]);
        let expected = json!({"driver": "rbd", "pool": "vms", "namespace": "shop", "image": "a,b",
            "snapshot": "1", "user": "u", "key-secret": "key", "server": monitors});
        assert_eq!(described(&clone, true), json!({"driver": "raw", "file": expected}));
        let expected = json!({"driver": "iscsi", "transport": "tcp", "portal": "san:3260",
            "target": "iqn.a:b", "lun": "2"});
        assert_eq!(
            described(&remote("iscsi", "iqn.a:b/2", &["san:3260"]), false)["file"],
            expected
        );
        let server = json!({"type": "inet", "host": "san", "port": "10809"});
        let expected = json!({"driver": "nbd", "server": server});
        assert_eq!(described(&remote("nbd", "", &["san"]), false)["file"], expected);
        assert_eq!(file_name(&remote("ssh", "a", &[]), false).unwrap_err(), "its protocol is ssh");
    }

    #[test]
    fn no_base_is_opened_and_nothing_is_decrypted() {
        let overlay = Remote { format: "qcow2".into(), ..remote("rbd", "vms/a", &[]) };
        assert_eq!(described(&overlay, false).get("backing"), Some(&Value::Null));
        assert_eq!(described(&Remote { is_encrypted: true, ..overlay }, false)["driver"], "raw");
    }
}

//! Command `setup`: the coordinator of a new site on this host. Repeated, it does the steps that
//! are missing, and makes a new token.

use std::{
    fs,
    net::{Ipv6Addr, SocketAddr},
    path::Path,
};

use rackferry_client::{Client, Coordinators};
use rackferry_model::name::ANY_HOST;
use rackferry_text::{file, program};
use rackferry_tls::{Authority, Identity, Role, authority::LIFE, grpc};
use serde_json::{Value, json};
use tokio::net::lookup_host;

use super::{
    certificates::{self, ADMIN, COORDINATOR},
    print,
};
use crate::{
    args::{Output, Setup},
    exit::{Code, Failure},
    render,
};

const SETTINGS: &str = "/etc/rackferry/coordinator.toml";
const EXAMPLE: &str = include_str!("../../../../docs/examples/systemd/coordinator.toml");
/// As in the example.
const TLS: &str = "/etc/rackferry/tls";
const PORT: u16 = 7400;

pub async fn run(args: &Setup, output: Output) -> Result<Code, Failure> {
    let host = args.address.clone().or_else(own_address).ok_or_else(|| {
        usage("cannot choose among this host's addresses: name one with --address")
    })?;
    let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host };
    let address = format!("{host}:{PORT}");
    if grpc::endpoint(&address).is_err() {
        return Err(usage("--address takes a name or an IP address, without a port"));
    }
    if local("id", &["-u"])?.trim() != "0" || local("id", &["rackferry"]).is_err() {
        return Err(usage("run setup as root, on a host with the package rackferry-coordinator"));
    }
    if !Path::new(SETTINGS).exists() {
        issue_certificates(&args.ca)?;
        let settings = EXAMPLE.split_once("\n\n").unwrap_or_default().1;
        let found = lookup_host(address.as_str()).await;
        let found = found.map_err(|error| usage(&format!("--address {host}: {error}")))?;
        let settings = settings.replace("0.0.0.0", everywhere(&Vec::from_iter(found)));
        file::replace(SETTINGS.as_ref(), settings.as_bytes(), 0o644)
            .map_err(|source| Failure::Write { path: SETTINGS.into(), source })?;
        // Whatever root's umask is.
        local("chmod", &["a+rX", "/etc/rackferry", SETTINGS])?;
    }
    local("systemctl", &["enable", "--now", "rackferry-coordinator"])?;
    let addresses = vec![address.clone()];
    let client = Client::connect(Coordinators { addresses, tls: certificates::own(None)? }).await?;
    let token = client.create_token(ANY_HOST, 0).await?.token;
    let line = format!("RACKFERRY_TOKEN={token} rackferry-agent setup '{address}'");
    let text = format!(
        "The coordinator runs at {address}. Your certificate is in {}.\n\n\
         Within an hour, run this as root on each host that runs VMs:\n\n  {line}\n\n\
         Whoever has this line can add hosts. For a new one, run rackferry setup again.",
        certificates::usual_folder().display()
    );
    let json = json!({"coordinator": address, "token": token, "command": line});
    print(output, || text, || render::json::resulting(Code::Done, json));
    Ok(Code::Done)
}

/// Where a coordinator listens whose name has these addresses. A loopback address says nothing of
/// how other hosts find the name, so it counts only if the name has no other.
fn everywhere(addresses: &[SocketAddr]) -> &'static str {
    let has_others = addresses.iter().any(|it| !it.ip().is_loopback());
    let mut telling = addresses.iter().filter(|it| it.ip().is_loopback() != has_others);
    if telling.any(SocketAddr::is_ipv4) { "0.0.0.0" } else { "[::]" }
}

/// Never replaces the certificates of another site.
fn issue_certificates(ca: &Path) -> Result<(), Failure> {
    let own = certificates::usual_folder();
    let site = |dir: &Path| fs::read(dir.join("ca.pem")).ok();
    for dir in [&own, Path::new(TLS)] {
        if site(dir).is_some() && site(dir) != site(ca) {
            return Err(usage(&format!(
                "{} has a certificate of another site: move it away, or name that site's CA with --ca",
                dir.display()
            )));
        }
    }
    let authority = if site(ca).is_some() { Authority::load(ca)? } else { Authority::create(ca)? };
    if !own.join("key.pem").exists() {
        authority.issue(&own, &Identity::new(Role::Admin, ADMIN), LIFE)?;
    }
    if !Path::new(TLS).join("key.pem").exists() {
        certificates::issue_coordinator(&authority, TLS.as_ref(), COORDINATOR, LIFE)?;
    }
    local("chown", &["-R", "rackferry", TLS]).map(drop)
}

/// The address of the default route's interface, or the only one.
fn own_address() -> Option<String> {
    let ip =
        |arguments: &[&str]| serde_json::from_str::<Vec<Value>>(&local("ip", arguments).ok()?).ok();
    let routes = ip(&["-json", "route", "show", "default"])?;
    let mut cards = ip(&["-json", "address", "show", "up", "scope", "global"])?;
    cards.retain(|card| {
        card["operstate"] != "DOWN"
            && routes.first().is_none_or(|route| route["dev"] == card["ifname"])
    });
    let first = |card: &Value| {
        card["addr_info"].as_array()?.iter().find_map(|it| Some(it["local"].as_str()?.to_owned()))
    };
    let mut addresses = cards.iter().filter_map(first);
    addresses.next().filter(|_| addresses.next().is_none())
}

fn local(name: &str, arguments: &[&str]) -> Result<String, Failure> {
    program::output(name, arguments).map_err(Failure::Local)
}

fn usage(text: &str) -> Failure {
    Failure::Usage(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_coordinator_listens_where_its_name_leads() {
        for (addresses, expected) in [
            ("[2001:db8::1]:1", "[::]"),
            ("[::1]:1", "[::]"),
            ("127.0.1.1:1 [2001:db8::1]:1", "[::]"),
            ("[2001:db8::1]:1 192.0.2.1:1", "0.0.0.0"),
            ("[::1]:1 127.0.0.1:1", "0.0.0.0"),
        ] {
            let found: Vec<SocketAddr> =
                addresses.split(' ').map(|it| it.parse().unwrap()).collect();
            assert_eq!(everywhere(&found), expected, "{addresses}");
        }
    }
}

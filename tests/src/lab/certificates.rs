//! Certificates of a lab's site, made as an operator makes them: a CA, a token for each host, and
//! `join`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::lab::Lab;
use crate::lab::netns;
use crate::lab::qmp::Qmp;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Host;

/// The folder of a site's CA in the lab's, and those of its first certificates in that.
pub const CA: &str = "tls";

/// Makes a site's CA and its first certificates, unless they are there.
pub fn init(settings: &Settings, dir: &Path) -> Result<()> {
    if dir.join("ca.pem").exists() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    let output = settings.program("rackferry").arg("init").arg(dir).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "rackferry init: {said}");
    Ok(())
}

/// Has a QEMU encrypt its next migration, or not; `endpoint` is `server` or `client`. Whose
/// certificate the other one shows is not looked at, as all of them are the lab's.
pub fn encrypt(qmp: &mut Qmp, lab: &Lab, endpoint: &str, is_on: bool) -> Result<()> {
    let mut parameters = json!({ "tls-creds": "" });
    if is_on {
        let id = format!("tls-{endpoint}");
        let (dir, kind) = (for_qemu(lab)?, "tls-creds-x509");
        let mut object = json!({ "qom-type": kind, "id": id, "endpoint": endpoint, "dir": dir });
        object["verify-peer"] = Value::Bool(false);
        // Ours are for signatures only, as TLS 1.3 wants them; QEMU expects more.
        object["sanity-check"] = Value::Bool(false);
        qmp.execute("object-add", object)?;
        parameters["tls-creds"] = id.into();
    }
    qmp.execute("migrate-set-parameters", parameters).map(drop)
}

/// Certificates under the names that QEMU looks for.
fn for_qemu(lab: &Lab) -> Result<PathBuf> {
    let dir = lab.folder().join("qemu-tls");
    init(&Settings::default(), &dir)?;
    for (name, file) in [
        ("ca-cert.pem", "ca.pem"),
        ("server-cert.pem", "coordinator/cert.pem"),
        ("server-key.pem", "coordinator/key.pem"),
        ("client-cert.pem", "admin/cert.pem"),
        ("client-key.pem", "admin/key.pem"),
    ] {
        fs::copy(dir.join(file), dir.join(name))?;
        // QEMUs of agents have users of their own.
        fs::set_permissions(dir.join(name), Permissions::from_mode(0o644))?;
    }
    // Else each QEMU generates its own, within the measured time.
    let parameters =
        r#"umask 022; openssl genpkey -genparam -algorithm DH -pkeyopt group:ffdhe2048 >"$0""#;
    crate::procs::shell(parameters, &[&dir.join("dh-params.pem")])?;
    fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
    Ok(dir)
}

/// Makes a host part of the site, unless it is. Its agent's settings are written already.
pub fn join(site: &Site<'_>, host: &Host, dir: &Path) -> Result<()> {
    if dir.join("cert.pem").exists() {
        return Ok(());
    }
    let created = site.cli_patient(&["token", "create", &host.name()])?;
    let token = created["token"].as_str().context("a token is a text")?;
    let mut command = site.settings().program("rackferry-agent");
    command.arg("--config").arg(site.agent_config(host)).arg("join").env("RACKFERRY_TOKEN", token);
    let output = netns::inside(&host.namespace, || command.output())??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} cannot join: {said}", host.name());
    Ok(())
}

//! Asks an iSCSI unit for its serial number, by libiscsi's program `iscsi-inq`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use anyhow::{Context, Result, anyhow, ensure};
use rackferry_libvirt::disks::Remote;

use super::{Login, is_installed};

/// Has no time limit. Cancel safe.
pub async fn serial(unit: &Remote, login: &Login) -> Result<String> {
    let portal = unit.servers.first().context("it has no server")?;
    ensure!(is_installed("iscsi-inq"), "iscsi-inq is not installed (package libiscsi-bin)");
    let mut command = login.command("iscsi-inq")?;
    // Only the process's own user can read its environment.
    if let Some(password) = &login.key {
        command.env("LIBISCSI_CHAP_USERNAME", &unit.user);
        command.env("LIBISCSI_CHAP_PASSWORD", OsStr::from_bytes(password));
    }
    if !unit.initiator.is_empty() {
        command.arg(format!("--initiator-name={}", unit.initiator));
    }
    let (target, number) = unit.name.split_once('/').unwrap_or((&unit.name, "0"));
    command.args(["--evpd=1", "--pagecode=128"]).arg(format!("iscsi://{portal}/{target}/{number}"));
    let output = command.kill_on_drop(true).output().await;
    let output = output.map_err(|error| anyhow!("cannot run iscsi-inq: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    read(&String::from_utf8_lossy(&output.stdout))
        .with_context(|| format!("iscsi-inq has named no serial number: {}", said.trim()))
}

fn read(printed: &str) -> Option<String> {
    let serial = printed.split_once("Unit Serial Number:[")?.1.rsplit_once(']')?.0.trim();
    (!serial.is_empty()).then(|| serial.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_serial_number_is_none() {
        assert_eq!(read("Unit Serial Number:[      beaf11]\n").as_deref(), Some("beaf11"));
        assert_eq!([read("Unit Serial Number:[  ]\n"), read("")], [None, None]);
    }
}

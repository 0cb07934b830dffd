//! Differences between a running VM and its spec: the target would start the VM without them.

use std::path::{Path, PathBuf};

use futures::future::join_all;
use rackferry_migrator::qmp::QmpError;
use rackferry_proto::v1::{self, FindingCode, Severity};

use super::finding;
use crate::host::storage::Storage;
use crate::spec::Needs;
use crate::vm::{Vm, is_of_host};

/// Under these names QEMU has what it was given open: the spec names it.
const GIVEN: [&str; 2] = ["/dev/fdset", "/proc"];

/// Devices and disks that came to it since it was started, or that its spec leaves out.
pub async fn findings(storage: &Storage, vm: &Vm) -> Result<Vec<v1::Finding>, QmpError> {
    let qmp = vm.monitor();
    let (devices, files) = tokio::try_join!(qmp.plugged_in(), qmp.written_files())?;
    // Who attaches a VM may have written into its spec what was plugged in before.
    let severity = if vm.spec().attach().is_some() { Severity::Warns } else { Severity::Blocks };
    // Those of the host are plugged in by the agent.
    let ours = |id: &str| !vm.spec().devices().is_empty() && is_of_host(id);
    let devices = devices.into_iter().filter(|(id, _)| !ours(id));
    let plugged = |(_, device): (String, String)| {
        let cause =
            format!("a device {device} was plugged in after the start: the spec does not have it");
        let fix = "unplug it, or restart the VM with a spec that has it".to_owned();
        finding(severity, FindingCode::Spec, cause, fix)
    };
    let mut findings: Vec<_> = devices.map(plugged).collect();
    let unnamed = unnamed(storage, &vm.spec().needs(), files).await;
    findings.extend(unnamed.iter().map(|file| {
        let cause = format!("it writes to {}, which its spec does not name", file.display());
        let fix = "merge the snapshot back, or restart the VM with a spec that names the file";
        finding(Severity::Blocks, FindingCode::Spec, cause, fix.to_owned())
    }));
    Ok(findings)
}

/// Those of the files that no field of a spec leads to.
async fn unnamed(storage: &Storage, needs: &Needs<'_>, files: Vec<PathBuf>) -> Vec<PathBuf> {
    let is_by_name =
        |file: &PathBuf| file.is_absolute() && !GIVEN.iter().any(|folder| file.starts_with(folder));
    let mut files: Vec<PathBuf> = files.into_iter().filter(is_by_name).collect();
    if files.is_empty() {
        return files;
    }
    let named = needs.files.iter().map(|(path, _)| *path);
    let named: Vec<&Path> = named.chain(needs.named.iter().map(PathBuf::as_path)).collect();
    let real = async |path: &Path| storage.real(path).await.ok().flatten();
    let known = join_all(named.iter().map(|path| real(path))).await;
    let own = join_all(files.iter().map(|path| real(path))).await;
    let mut own = own.into_iter();
    files.retain(|file| {
        let real = own.next().flatten();
        !named.contains(&file.as_path()) && (real.is_none() || !known.contains(&real))
    });
    files
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::spec::VmSpec;

    #[tokio::test]
    async fn files_that_no_spec_names_are_told_from_those_under_other_names() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        for name in ["disk", "cd", "snapshot"] {
            fs::write(at(name), "").unwrap();
        }
        symlink(at("disk"), at("link")).unwrap();
        let link = at("link");
        let cd = at("cd");
        let text = format!(
            "name = 'a'\nmemory = '2MiB'\nextra_args = ['-cdrom', {cd:?}]\n[[disk]]\npath = {link:?}"
        );
        let spec = VmSpec::parse(&text).unwrap();
        let given = ["/dev/fdset/2", "/proc/self/fd/7", "vvfat"].map(PathBuf::from);
        let files = [at("disk"), at("cd"), at("snapshot")].into_iter().chain(given).collect();
        let found = unnamed(&Storage::default(), &spec.needs(), files).await;
        assert_eq!(found, [at("snapshot")]);
    }
}

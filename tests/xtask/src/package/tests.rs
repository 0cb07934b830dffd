//! Packages of the programs that the tests were built with: their files, an installation, a purge,
//! the life of a site.

use std::ffi::OsString;

use rackferry_tests::{image, runs_here};

use super::*;

/// Installs into a copy of this machine's root, checks, and purges. Nothing of it reaches the
/// machine.
const TRIAL: &str = include_str!("trial.sh");

/// The folder of today's programs, if all were built.
fn programs() -> Option<PathBuf> {
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    let folder = crate::run::target().join(profile);
    let mut all = PACKAGES.iter().flat_map(|package| package.programs);
    let built =
        all.all(|program| folder.join(program).exists()) && folder.join(GUEST.name).exists();
    if !built {
        rackferry_test_support::skip(
            "the programs are not built; cargo test --workspace builds them",
        );
    }
    built.then_some(folder)
}

#[test]
fn symbols_of_a_newer_glibc_are_found() {
    let list = "U a@GLIBC_2.2.5\nU b@GLIBC_2.34\nU hypotf@GLIBC_2.35\nU c@GLIBC_2.9\nw d\n";
    assert_eq!(stage::too_new(list), ["hypotf@GLIBC_2.35"]);
}

#[test]
fn packages_are_whole_and_a_purge_leaves_nothing() {
    let Some(programs) = programs() else { return };
    let out = tempfile::tempdir().unwrap();
    let packages = make(&programs, out.path(), "1.0").unwrap();
    for (package, [file, _]) in PACKAGES.iter().zip(&packages) {
        let list = quiet(Command::new("dpkg-deb").arg("--contents").arg(file)).unwrap();
        for program in package.programs {
            for path in [
                format!("/usr/bin/{program}"),
                format!("/usr/share/man/man1/{program}.1.gz"),
                format!("/usr/share/bash-completion/completions/{program}"),
            ] {
                let there = list.lines().any(|line| line.ends_with(&format!(".{path}")));
                assert!(there, "{} lacks {path}:\n{list}", package.name);
            }
        }
        let depends = quiet(
            Command::new("dpkg-deb")
                .arg("--field")
                .args([file.as_os_str(), &OsString::from("Depends")]),
        );
        assert!(depends.unwrap().contains("libc6 (>= 2."), "{}", package.name);
    }
    if !rustix::process::geteuid().is_root() {
        rackferry_test_support::skip("the installation needs root");
        return;
    }
    let guest = make_guest(&programs.join(GUEST.name), out.path(), "1.0", "amd64").unwrap();
    make_guest(&programs.join(GUEST.name), &out.path().join("newer"), "2.0", "amd64").unwrap();
    let mut trial = Command::new("unshare");
    trial.args(["--mount", "--pid", "--fork", "sh", "-c", TRIAL, "trial"]);
    quiet(trial.arg(out.path()).args(packages.as_flattened()).args(guest)).unwrap();
}

#[test]
#[ignore = "needs `cargo xtask setup --machines`"]
fn a_site_is_made_upgraded_and_removed_as_the_manual_says() {
    let Some(programs) = programs() else { return };
    if !runs_here("packages") {
        return;
    }
    if !image::machine_root().exists() {
        rackferry_test_support::skip("run `cargo xtask setup --machines` first");
        return;
    }
    let packages = tempfile::tempdir().unwrap();
    make(&programs, packages.path(), "1.0").unwrap();
    try_out(&programs, None, packages.path(), Accel::Tcg).unwrap();
}

#[test]
#[ignore = "boots two emulated machines"]
fn a_domain_migrates_under_selinux() {
    let Some(programs) = programs().filter(|_| runs_here("selinux")) else { return };
    let packages = tempfile::tempdir().unwrap();
    under_selinux(&make(&programs, packages.path(), "1.0").unwrap()).unwrap();
}

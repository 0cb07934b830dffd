//! The staging folder of a package: files as they lie on the system, and `DEBIAN` for dpkg.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::contents::Package;
use super::notices;
use crate::run::{quiet, root};

const MAINTAINER: &str = "Maintainer: The Rackferry developers <rackferry@localhost>";
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];
/// That of RHEL 9, the oldest system that the packages are for.
const GLIBC_MINOR_MAX: u32 = 34;

impl Package {
    /// Puts everything into an empty folder; `fields` go into the control file beside its own.
    pub fn stage(&self, programs: &Path, stage: &Path, fields: &[(&str, &str)]) -> Result<()> {
        for program in self.programs {
            add_program(&programs.join(program), program, stage)?;
        }
        for (file, place) in self.files {
            let (file, place) = (root().join(file), stage.join(place));
            let folder =
                if place.to_string_lossy().ends_with('/') { Some(&*place) } else { place.parent() };
            fs::create_dir_all(folder.context("a file without a folder")?)?;
            quiet(Command::new("cp").arg("--recursive").args([&file, &place]))?;
        }
        let about = stage.join("usr/share/doc").join(self.name);
        fs::create_dir_all(&about)?;
        fs::write(about.join("copyright"), notices::of(self.crates)?)?;
        if self.service && !self.programs.is_empty() {
            fs::create_dir_all(stage.join("etc/rackferry"))?;
        }
        // Whatever the umask is here.
        quiet(Command::new("chmod").args(["--recursive", "u=rwX,go=rX"]).arg(stage))?;
        self.describe(stage, fields)
    }

    /// Writes what dpkg reads.
    fn describe(&self, stage: &Path, fields: &[(&str, &str)]) -> Result<()> {
        let sources = root().join("tests/xtask/debian");
        let ours = stage.join("DEBIAN");
        let libraries = match self.programs {
            [] => String::new(),
            all => libraries(all.iter().map(|name| stage.join("usr/bin").join(name)))?,
        };
        fs::create_dir(&ours)?;
        fs::set_permissions(&ours, fs::Permissions::from_mode(0o755))?;
        let control = fs::read_to_string(sources.join(format!("{}.control", self.name)))?;
        let mut control = control.replace("@LIBRARIES@", &libraries);
        let first = control.find('\n').context("an empty control file")? + 1;
        let fields: String =
            fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
        let size = quiet(Command::new("du").args(["--summarize", "--apparent-size"]).arg(stage))?;
        let kib = size.split_whitespace().next().context("du says nothing")?;
        control.insert_str(
            first,
            &format!(
                "{fields}Installed-Size: {kib}\n{MAINTAINER}\nSection: admin\nPriority: optional\n"
            ),
        );
        fs::write(ours.join("control"), control)?;
        fs::write(ours.join("conffiles"), settings(stage)?)?;
        for script in SCRIPTS.iter().filter(|_| self.service) {
            let copy = ours.join(script);
            fs::copy(sources.join(script), &copy)?;
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))?;
        }
        Ok(())
    }
}

/// The files below `/etc`, a line each: dpkg keeps what an administrator has changed in them.
fn settings(stage: &Path) -> Result<String> {
    let etc = stage.join("etc");
    if !etc.exists() {
        return Ok(String::new());
    }
    quiet(Command::new("find").arg(etc).args(["-type", "f", "-printf", "/etc/%P\\n"]))
}

/// The program without symbols, and the man pages and completions that it prints.
fn add_program(program: &Path, name: &str, stage: &Path) -> Result<()> {
    let folder = |path: &str| -> Result<PathBuf> {
        let folder = stage.join(path);
        fs::create_dir_all(&folder)?;
        Ok(folder)
    };
    let binary = folder("usr/bin")?.join(name);
    quiet(Command::new("strip").arg("-o").args([&binary, program]))?;
    let symbols = quiet(Command::new("nm").args(["--dynamic", "--undefined-only"]).arg(&binary))?;
    let newer = too_new(&symbols);
    ensure!(
        newer.is_empty(),
        "{name} would not run on glibc 2.{GLIBC_MINOR_MAX}: it needs {newer:?}"
    );
    let pages = folder("usr/share/man/man1")?;
    quiet(Command::new(program).args(["man", "--out"]).arg(&pages))?;
    quiet(Command::new("gzip").args(["--recursive", "--best", "--no-name"]).arg(&pages))?;
    for (shell, place, file) in [
        ("bash", "usr/share/bash-completion/completions", name.to_owned()),
        ("zsh", "usr/share/zsh/vendor-completions", format!("_{name}")),
        ("fish", "usr/share/fish/vendor_completions.d", format!("{name}.fish")),
    ] {
        let script = quiet(Command::new(program).args(["completions", shell]))?;
        fs::write(folder(place)?.join(file), script)?;
    }
    Ok(())
}

/// The symbols in a list of `nm` that need a newer glibc than [`GLIBC_MINOR_MAX`].
pub(super) fn too_new(symbols: &str) -> Vec<&str> {
    let minor = |it: &str| it.split_once("@GLIBC_2.")?.1.split('.').next()?.parse::<u32>().ok();
    symbols.split_whitespace().filter(|it| minor(it) > Some(GLIBC_MINOR_MAX)).collect()
}

/// The packages of the libraries that programs are linked with, with the versions they need.
fn libraries(programs: impl Iterator<Item = PathBuf>) -> Result<String> {
    // dpkg-shlibdeps runs in a source package only.
    let source = tempfile::tempdir()?;
    fs::create_dir(source.path().join("debian"))?;
    fs::write(
        source.path().join("debian/control"),
        "Source: rackferry\n\nPackage: rackferry\nArchitecture: any\n",
    )?;
    let mut command = Command::new("dpkg-shlibdeps");
    command.arg("-O").args(programs).current_dir(source.path());
    let found = quiet(&mut command)?;
    let depends = found.trim().strip_prefix("shlibs:Depends=");
    depends.map(str::to_owned).with_context(|| format!("dpkg-shlibdeps says {found}"))
}

//! What agents store for domains, disks and pairs. Most of it lasts only for a step, and needs libvirt
//! and hosts with their own disks. So it is copied from a lab at work, and unit tests open it.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rackferry_test_support::Wait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::vm::{Profile, VmDef};
use crate::lab::{mounts, netns};
use crate::libvirt::{self, DISKS, Libvirt, Libvirts, bare};
use crate::{Lab, Topology, image};

const HOSTS: [&str; 2] = ["a-1", "b-1"];
const LIMIT: Duration = Duration::from_secs(240);
/// Each recorded image has so many blocks of noise.
pub const IMAGE_BLOCKS: usize = 256;

/// The files of all releases in this folder of an agent's state whose names end like this. There is
/// at least one.
pub fn stored(folder: &str, ending: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for commit in super::commits()? {
        for host in HOSTS {
            found.extend(files(&commit.join("agents").join(host).join(folder), ending));
        }
    }
    ensure!(!found.is_empty(), "no release has {folder}/*{ending}");
    Ok(found)
}

/// Reads such files as JSON. Fails if writing one again would lose or change a value.
pub fn reopened<T: Serialize + DeserializeOwned>(folder: &str, ending: &str) -> Result<Vec<T>> {
    let reopen = |path: &PathBuf| {
        let text = fs::read(path)?;
        let read: T = serde_json::from_slice(&text).with_context(|| path.display().to_string())?;
        let now = serde_json::to_value(&read)?;
        ensure!(keeps(&serde_json::from_slice(&text)?, &now), "{}: {now}", path.display());
        Ok(read)
    };
    stored(folder, ending)?.iter().map(reopen).collect()
}

/// Whether `now` has every value of `before`.
fn keeps(before: &Value, now: &Value) -> bool {
    match before {
        Value::Object(all) => all.iter().all(|(key, value)| keeps(value, &now[key])),
        Value::Array(all) => all.iter().enumerate().all(|(at, value)| keeps(value, &now[at])),
        _ => before == now,
    }
}

fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let wanted = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(ending));
    let mut paths = Vec::from_iter(wanted.map(|entry| entry.path()));
    paths.sort();
    paths
}

struct Recording<'a> {
    site: Site<'a>,
    to: PathBuf,
}

/// Writes `agents` and `site/sample.json` of a commit's folder.
pub(super) fn record(programs: &Path, to: &Path) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let [stored, shared] = ["stored", "shared"].map(|name| lab.folder().join(name));
    fs::create_dir(&stored)?;
    let server = mounts::share(&lab, &stored, &shared)?;
    let libvirts = Libvirts::start(&lab)?;
    let source = libvirts.of(lab.host("a", 1))?;
    libvirts.of(lab.host("b", 1))?.disks()?;
    let (own, named) = (source.disks()?, Path::new(DISKS));
    for (name, folder, named) in
        [("local", &own, named), ("off", &own, named), ("shared", &stored, shared.as_path())]
    {
        let mut noise = vec![0; IMAGE_BLOCKS << 12];
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut noise);
        fs::write(folder.join(name), noise)?;
        let disk =
            bare::disk("vda", "type='raw'", &format!("file='{}/{name}'", named.display()), "");
        source.start_xml(name, &bare::domain(&lab, name, &disk))?;
    }
    source.virsh(&["autostart local; destroy off"])?;
    let agent = ["libvirt.left_mib = 100\n"; 2];
    let settings = Settings { programs: programs.to_owned(), agent, ..Settings::with_libvirt() };
    let mut assess = settings.program("rackferry");
    assess.args(["assess", "--cpu", "100%", "--out"]).arg(to.join("site/sample.json"));
    let mut assess = libvirt::inside(&lab, &source.host, &assess);
    let sampled = netns::inside(&source.host.namespace, || assess.output())??;
    ensure!(sampled.status.success(), "{sampled:?}");

    let recording = Recording { site: Site::up(&lab, settings)?, to: to.join("agents") };
    if recording.to.exists() {
        fs::remove_dir_all(&recording.to)?;
    }
    let recorded = (|| {
        recording.evacuation()?;
        recording.pairs(&stored)?;
        recording.post_copy(source)
    })();
    recorded.inspect_err(|_| recording.site.show_logs())?;
    drop((recording, libvirts, server));
    lab.down()
}

impl Recording<'_> {
    fn evacuation(&self) -> Result<()> {
        let site = &self.site;
        site.wait_listed(&["local", "shared"])?;
        site.lab().wait_indexed(site.lab().host("a", 1), "/off")?;
        self.keep("a-1", "digests", "")?;
        Wait::within(LIMIT).try_until("the domain that is off is listed", || {
            let check = site.cli_outcome(&["check", "a", "--to", "b"])?;
            Ok(check["vms"].as_array().is_some_and(|all| all.len() == 3))
        })?;
        let notes = [("a-1", "definitions"), ("b-1", "definitions"), ("b-1", "arrived-disks")];
        self.keep_during(&notes, &["evacuate", "a", "--to", "b", "--no-cordon", "--yes"])?;
        let left = || files(&self.state("a-1").join("left-images"), ".json").len() == 2;
        Wait::within(LIMIT).try_until("both images are left", || Ok(left()))?;
        self.keep("a-1", "left-images", ".json")
    }

    fn pairs(&self, stored: &Path) -> Result<()> {
        for vm in ["local", "shared"] {
            self.site.cli_json(&["protect", vm, "--mode", "full"])?;
        }
        HOSTS.iter().try_for_each(|host| self.keep(host, "replicas", ".json"))?;
        // Only the names of the files on shared storage are ours.
        fs::create_dir_all(self.to.join("shared"))?;
        for entry in fs::read_dir(stored)? {
            fs::write(self.to.join("shared").join(entry?.file_name()), "")?;
        }
        self.keep_during(&[("b-1", "kept")], &["failover", "local"])?;
        ["local", "shared"]
            .iter()
            .try_for_each(|vm| self.site.cli_json(&["unprotect", vm]).map(drop))
    }

    fn post_copy(&self, source: &Libvirt<'_>) -> Result<()> {
        let (site, lab) = (&self.site, self.site.lab());
        let mut def = VmDef::named("busy").memory_mib(96).profile(Profile::Hot);
        (def.guest.fill_mib, def.guest.rate_kib, def.guest.wss_mib) = (4, 40_960, 20);
        source.start_domain(&def)?;
        lab.heartbeats().wait_ready(&["busy"], LIMIT)?;
        site.wait_listed(&["busy"])?;
        lab.core().shape(Rate::mbit(40))?;
        let begun =
            site.cli_json(&["migrate", "busy", "--to", "b-1", "--post-copy", "--detach"])?;
        site.cli_json(&["force-switchover", begun["id"].as_str().context("no id")?])?;
        self.keep("a-1", "vms/busy", "post-copy-lends")?;
        lab.core().shape(Rate::mbit(8))?;
        self.keep("b-1", "vms/busy", "post-copy-origin.json")?;
        self.keep("b-1", "vms/busy", "post-copy-lacks")
    }

    fn state(&self, host: &str) -> PathBuf {
        self.site.lab().folder().join(host).join("state")
    }

    /// Runs a command, and keeps the first notes that appear in these folders of these hosts.
    fn keep_during(&self, notes: &[(&str, &str)], command: &[&str]) -> Result<()> {
        thread::scope(|scope| {
            let keep = |&(host, folder)| scope.spawn(move || self.keep(host, folder, ".json"));
            let keeping = Vec::from_iter(notes.iter().map(keep));
            self.site.cli_json(command)?;
            keeping.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("it panicked"))?)
        })
    }

    /// Waits for such files, and copies them without what is this machine's.
    fn keep(&self, host: &str, folder: &str, ending: &str) -> Result<()> {
        let read = || {
            let files = files(&self.state(host).join(folder), ending).into_iter();
            let read = |path: PathBuf| Some((path.file_name()?.to_owned(), fs::read(path).ok()?));
            Some(Vec::from_iter(files.filter_map(read))).filter(|all| !all.is_empty())
        };
        let found = Wait::within(LIMIT).every_ms(2).find(read);
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let to = self.to.join(host).join(folder);
        fs::create_dir_all(&to)?;
        for (name, mut bytes) in
            found.with_context(|| format!("{host} has no {folder}/*{ending}"))?
        {
            if let Ok(text) = str::from_utf8(&bytes) {
                let text = text.replace(&image::text(self.site.lab().folder()), "/srv");
                let text = text.replace(&image::text(&image::cache()), "/opt");
                bytes = text.replace(boot.trim(), "an-earlier-boot").into_bytes();
            }
            fs::write(to.join(name), bytes)?;
        }
        Ok(())
    }
}

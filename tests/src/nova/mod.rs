//! Real Keystone, Placement and Nova in the lab, with a compute service on every host.

mod ports;
mod settings;
mod stubs;
mod tenancy;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::{Wait, http};
use serde_json::{Value, json};

use crate::lab::topology::{self, MANAGEMENT};
use crate::lab::{netns, site::Settings, vm::VmDef};
use crate::libvirt::san::{Ceph, San};
use crate::libvirt::{self, Libvirts};
use crate::procs::Process;
use crate::{Host, Lab, image};
pub use ports::Ports;
pub use tenancy::{Project, Wishes};

const KEYSTONE: &str = "5000/v3";
const PLACEMENT: &str = "8778";
const NOVA: &str = "8774/v2.1";
const WAIT: Duration = Duration::from_secs(1200);
pub const SECRET: &str = "correct-horse-battery-staple";
const ACCESS_RULES: &str = include_str!("../../../docs/examples/manager/access-rules.json");

/// Where `cargo xtask setup` puts OpenStack.
pub fn installed() -> PathBuf {
    image::cache().join("nova")
}

/// A file of `tests/nova`.
pub fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("nova").join(name)
}

pub fn wait(what: &str, holds: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::within(WAIT).every_ms(500).try_until(what, holds)
}

/// Refuses connections to a port, from a namespace of the lab and into it, while the work lasts.
pub fn without_port<T>(namespace: &str, port: u16, work: impl FnOnce() -> T) -> Result<T> {
    let nft = |line: &str| -> Result<()> {
        let status = netns::inside(namespace, || Command::new("nft").arg(line).status())??;
        ensure!(status.success(), "nft {line}: {status}");
        Ok(())
    };
    for hook in ["input", "output"] {
        nft(&format!(
            "add table ip fault; add chain ip fault {hook} {{ type filter hook {hook} priority 0; }}; \
             add rule ip fault {hook} tcp dport {port} reject with tcp reset"
        ))?;
    }
    let result = work();
    nft("delete table ip fault").map(|()| result)
}

fn text(value: &Value) -> Result<String> {
    value.as_str().map(str::to_owned).with_context(|| format!("{value} is no text"))
}

#[derive(Debug)]
pub struct Cloud<'a> {
    lab: &'a Lab,
    folder: PathBuf,
    services: Vec<Process>,
    libvirts: Libvirts<'a>,
    admin: Project,
    ports: Arc<Mutex<Ports>>,
    guest: Arc<Mutex<stubs::Guest>>,
}

impl<'a> Cloud<'a> {
    /// Migrations from the host `encrypting` use native TLS.
    pub fn up(lab: &'a Lab, encrypting: Option<&str>) -> Result<Self> {
        let mut cloud = Self::without_computes(lab)?;
        cloud.start_computes(encrypting, "").map(|()| cloud)
    }

    /// A cloud whose servers have clones of Glance's image at this Ceph as their disks.
    pub fn on_ceph(lab: &'a Lab, san: &San<'_>, ceph: &mut Ceph) -> Result<Self> {
        let url = ceph.import_as_glance(&image::disk(0))?;
        let storage = ceph.open_to_nova(san)?;
        let mut cloud = Self::without_computes(lab)?;
        cloud.guest.lock().expect("no panic").url = Some(url);
        cloud.libvirts.all().iter().try_for_each(|host| ceph.give_secret(host))?;
        cloud.start_computes(None, &storage).map(|()| cloud)
    }

    fn without_computes(lab: &'a Lab) -> Result<Self> {
        let (folder, network) = (lab.folder().join("cloud"), topology::management(lab.prefix()));
        fs::create_dir(&folder)?;
        settings::control(&folder)
            .into_iter()
            .try_for_each(|(name, text)| fs::write(folder.join(name), text))?;
        let mut control = lab.spawn_in(
            &network,
            "cloud",
            Command::new(file("control.sh")).arg(installed()).arg(&folder),
        )?;
        let guest = Arc::<Mutex<stubs::Guest>>::default();
        let (listener, shown) =
            (netns::inside(&network, || TcpListener::bind((MANAGEMENT, 9292)))??, guest.clone());
        let ports = Arc::<Mutex<Ports>>::default();
        let served = ports.clone();
        http::serve(listener, move |request| {
            stubs::answer(&request, &shown.lock().expect("no panic").clone(), &served)
        });
        lab.hosts()
            .iter()
            .try_for_each(|host| libvirt::open_to_manager(lab, host, &file("qemu.sh")))?;
        libvirt::certify(lab)?;
        let libvirts = Libvirts::start(lab)?;
        wait("the control plane", || {
            ensure!(
                control.ended()?.is_none(),
                "the control plane has ended: {}",
                lab.printed("cloud")
            );
            Ok(folder.join("ready").exists())
        })?;
        let mut cloud = Self {
            lab,
            folder,
            services: vec![control],
            libvirts,
            admin: Project::default(),
            ports,
            guest,
        };
        cloud.register().map(|()| cloud)
    }

    fn start_computes(&mut self, encrypting: Option<&str>, storage: &str) -> Result<()> {
        for host in self.lab.hosts() {
            self.start_compute(host, encrypting == Some(&host.name()), storage)?;
        }
        self.discover_computes()
    }

    /// Logs in, fills the catalog, and makes the credential as the manual does.
    fn register(&mut self) -> Result<()> {
        self.admin = self.log_in("admin")?;
        let add = |path: &str, kind: &str, what| {
            text(
                &self
                    .exchange(KEYSTONE, &format!("POST {path}/{kind}s"), &json!({ kind: what }))?
                    .1[kind]["id"],
            )
        };
        for (kind, place) in [("compute", NOVA), ("placement", PLACEMENT), ("image", "9292/image")]
        {
            let service = add("", "service", json!({ "type": kind, "name": kind }))?;
            let endpoint = json!({
                "service_id": service, "interface": "public", "region_id": "lab",
                "url": format!("http://{MANAGEMENT}:{place}"),
            });
            add("", "endpoint", endpoint)?;
        }
        let credential = json!({ "name": "rackferry", "secret": SECRET, "access_rules": serde_json::from_str::<Value>(ACCESS_RULES)? });
        let id = add(&format!("/users/{}", self.admin.user), "application_credential", credential)?;
        let clouds = format!(
            "clouds:\n  openstack:\n    auth_type: v3applicationcredential\n    auth:\n      auth_url: http://{MANAGEMENT}:5000\n      \
             application_credential_id: {id}\n      application_credential_secret: {SECRET}\n"
        );
        Ok(fs::write(self.folder.join("clouds.yaml"), clouds)?)
    }

    fn program(name: &str, settings: &Path) -> Command {
        let mut command = Command::new(installed().join("venv/bin").join(name));
        command
            .env("OS_NOVA_DISABLE_EVENTLET_PATCHING", "true")
            .env("PYTHONWARNINGS", "ignore")
            .env("PYTHONDONTWRITEBYTECODE", "");
        command.arg("--config-file").arg(settings);
        command
    }

    fn start_compute(&mut self, host: &Host, native_tls: bool, storage: &str) -> Result<()> {
        // Nova looks for the host's taps in /sys.
        libvirt::show_cards(self.lab, host)?;
        let images = self.libvirts.of(host)?.folder().join("lib/nova/instances/_base");
        fs::create_dir_all(&images)?;
        // Else the first migration to each host would wait for the image. At Ceph, Nova would import
        // that file instead of cloning the image.
        if storage.is_empty() {
            symlink(image::disk(0), images.join(stubs::CACHED_DISK))?;
        }
        let file = self.folder.join(format!("{}.conf", host.name()));
        fs::write(&file, settings::compute(host, &file, native_tls, storage))?;
        let mut command = libvirt::inside(self.lab, host, &Self::program("nova-compute", &file));
        self.services.push(self.lab.spawn(
            host,
            &format!("compute-{}", host.name()),
            &mut command,
        )?);
        Ok(())
    }

    fn discover_computes(&mut self) -> Result<()> {
        wait("the compute services", || {
            for service in &mut self.services {
                ensure!(
                    service.ended()?.is_none(),
                    "{service:?} has ended: {}",
                    self.lab.printed("compute-a-1")
                );
            }
            let all = self.exchange(PLACEMENT, "GET /resource_providers", &Value::Null)?.1;
            let all = all["resource_providers"].as_array().into_iter().flatten();
            Ok(all.filter(|it| it["generation"] != 0).count() == self.lab.hosts().len())
        })?;
        self.output(
            Self::program("nova-manage", &self.folder.join("nova.conf"))
                .args(["cell_v2", "discover_hosts"]),
        )
        .map(drop)
    }

    fn output(&self, command: &mut Command) -> Result<String> {
        let output = netns::inside(&topology::management(self.lab.prefix()), || command.output())??;
        let [said, complained] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        ensure!(output.status.success(), "{said}{complained}");
        Ok(said.into_owned())
    }

    /// The token in the answer's header, and its body.
    fn exchange(&self, service: &str, line: &str, body: &Value) -> Result<(String, Value)> {
        self.exchange_as(&self.admin, service, line, body)
    }

    fn exchange_as(
        &self,
        project: &Project,
        service: &str,
        line: &str,
        body: &Value,
    ) -> Result<(String, Value)> {
        let (method, path) = line.split_once(' ').context("no method")?;
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--show-error",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--request",
            method,
        ]);
        curl.args([
            "--write-out",
            "\n%header{X-Subject-Token}",
            "--header",
            "OpenStack-API-Version: compute 2.84,placement 1.39",
        ]);
        curl.args([
            "--header",
            &format!("X-Auth-Token: {}", project.token),
            &format!("http://{MANAGEMENT}:{service}{path}"),
        ]);
        if !body.is_null() {
            curl.args(["--json", &body.to_string()]);
        }
        let said = self.output(&mut curl).with_context(|| line.to_owned())?;
        let (body, token) = said.rsplit_once('\n').unwrap_or_default();
        Ok((token.to_owned(), serde_json::from_str(body).unwrap_or_default()))
    }

    /// A request of an administrator to Nova: method and path, and a body or null.
    pub fn nova(&self, line: &str, body: &Value) -> Result<Value> {
        Ok(self.exchange(NOVA, line, body)?.1)
    }

    pub fn server(&self, id: &str) -> Result<Value> {
        Ok(self.nova(&format!("GET /servers/{id}"), &Value::Null)?["server"].take())
    }

    /// Those of a site that evacuates this cloud.
    pub fn settings(&self) -> Settings {
        let manager = format!(
            "[manager]\ndriver = \"nova\"\nclouds_file = {:?}\n",
            self.folder.join("clouds.yaml")
        );
        Settings {
            coordinator: manager.leak(),
            sees_libvirt: true,
            ..Settings::with_default_carriers()
        }
    }

    /// Makes a server of the administrator's project, without a network.
    pub fn create(&self, host: &Host, def: &VmDef) -> Result<String> {
        self.create_in(&self.admin, host, def, Wishes::default())
    }

    pub fn ports(&self) -> MutexGuard<'_, Ports> {
        self.ports.lock().expect("no panic")
    }

    /// As `openstack server set --state active`.
    pub fn reset(&self, id: &str) -> Result<()> {
        let request = json!({ "os-resetState": { "state": "active" } });
        self.nova(&format!("POST /servers/{id}/action"), &request).map(drop)
    }

    /// Asks Nova itself for a migration.
    pub fn migrate(&self, id: &str, to: &Host) -> Result<()> {
        let request = json!({ "os-migrateLive": { "host": format!("{}.lab", to.name()), "block_migration": "auto" } });
        self.nova(&format!("POST /servers/{id}/action"), &request).map(drop)
    }

    /// Waits until Nova has finished with a server.
    pub fn settle(&self, id: &str) -> Result<()> {
        wait(id, || {
            let server = self.server(id)?;
            ensure!(server["status"] != "ERROR", "{id} is in ERROR: {}", server["fault"]);
            Ok(server["status"] == "ACTIVE" && server["OS-EXT-STS:task_state"].is_null())
        })
    }

    /// The host of a server. Fails unless Nova's database and the domains of all hosts agree.
    pub fn host_of(&self, id: &str) -> Result<&'a Host> {
        self.libvirts.assert_once(&[id])?;
        let recorded = text(&self.server(id)?["OS-EXT-SRV-ATTR:host"])?;
        let host = self
            .lab
            .hosts()
            .iter()
            .find(|host| format!("{}.lab", host.name()) == recorded)
            .context("an unknown host")?;
        ensure!(self.libvirts.of(host)?.state_of(id).is_some(), "{id} is not on {recorded}");
        Ok(host)
    }
}

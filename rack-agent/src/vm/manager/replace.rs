//! How a VM comes in place of one of its name that died here: what is left of that one has the only
//! spec of the VM, and is gone only when the VM is there.

use std::sync::Arc;

use rackferry_text::causes;
use tracing::warn;

use crate::spec::VmSpec;
use crate::vm::error::blocking;
use crate::vm::{StateDir, Supervisor, Vm, VmError};

impl Supervisor {
    /// Has a VM come in place of a dead one. Called with the name taken.
    pub(super) async fn replace(
        &self,
        name: &str,
        comes: impl Future<Output = Result<Arc<Vm>, VmError>>,
    ) -> Result<Arc<Vm>, VmError> {
        self.set_images_aside(name, None).await?;
        self.remove_copies(name).await?;
        self.of_folder(name, StateDir::set_aside).await?;
        let come = comes.await;
        let settled = match &come {
            Ok(_) => self.of_folder(name, StateDir::drop_aside).await,
            Err(_) => self.of_folder(name, StateDir::put_back).await,
        };
        if let Err(error) = settled {
            warn!(vm = name, error = %causes(&error), "cannot restore or remove the folder of the dead VM");
        }
        come
    }

    /// Whether a dead VM was this agent's own QEMU although its spec has an `[attach]`: others had
    /// started the VM where it came from, and their monitor is not here.
    pub(super) async fn came_from_attached(&self, spec: &VmSpec) -> bool {
        if spec.attach().is_none() {
            return false;
        }
        let dir = self.state.vm(spec.name());
        let attach = spec.attach().cloned();
        let look = move || {
            let kept = VmSpec::parse(&dir.read_spec()?);
            let same = kept.is_ok_and(|kept| kept.attach() == attach.as_ref());
            Ok(same && !dir.read_status()?.attached)
        };
        blocking(look).await.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use crate::host::user::QemuUids;
    use crate::policy::Policy;
    use crate::spec::{Qemu, VmSpec};
    use crate::vm::{
        LocalRole, ManagerConfig, MigrationId, ProcessId, StateDir, Status, VmError, VmManager,
        VmState,
    };

    const SPEC: &str = "# as it is kept\nname = 'web'\nmemory = '64MiB'\n";
    const ATTACHED: &str =
        "name = 'web'\nmemory = '64MiB'\nattach = { qmp = '/no/such/qmp.sock' }\n";

    async fn open(folder: &Path) -> VmManager {
        let config = ManagerConfig {
            state_dir: folder.to_owned(),
            memory_ceiling_bytes: 100 << 20,
            // QEMU ends as soon as it is started.
            qemu: Qemu { binary: "/bin/false".into(), firmware: Vec::new() },
            preallocate: None,
            policy: Policy::default(),
            qemu_uids: QemuUids::default(),
            devices: Default::default(),
        };
        loop {
            match VmManager::open(config.clone()).await {
                Ok((vms, _)) => return vms,
                // A task of the manager before may take a moment to end.
                Err(VmError::InUse { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// A host where a VM died while no agent watched.
    async fn with_dead(spec: &str, attached: bool) -> (tempfile::TempDir, VmManager) {
        let folder = tempfile::tempdir().unwrap();
        let status = Status {
            standing: LocalRole::owned(3),
            process: Some(ProcessId { pid: 1, start_time: 0, boot_id: "earlier".to_owned() }),
            memfd: None,
            attached,
            uid: None,
            powered_off: false,
            devices: Vec::new(),
        };
        let state = StateDir::open(folder.path()).unwrap();
        state.create("web", spec, &status).unwrap();
        drop(state);
        let vms = open(folder.path()).await;
        (folder, vms)
    }

    #[tokio::test]
    async fn a_vm_that_does_not_come_leaves_the_dead_one_as_it_was() {
        let (folder, vms) = with_dead(SPEC, false).await;
        let dead = vms.list().await;
        let kept = folder.path().join("vms/web/spec.toml");
        for more in [
            "",
            "memory = '128MiB'",
            "[[disk]]\npath = '/no/such/disk.img'",
            "attach = { qmp = '/no/such/qmp.sock' }",
        ] {
            let text = if more.starts_with("memory") { "name = 'web'\n" } else { SPEC };
            let spec = VmSpec::parse(&format!("{text}{more}")).unwrap();
            let failed = vms.start(spec.clone(), 0).await.unwrap_err();
            assert_eq!(vms.list().await, dead, "{more}: {failed}");
            assert_eq!(std::fs::read_to_string(&kept).unwrap(), SPEC, "{more}: {failed}");
            vms.prepare_incoming(spec, MigrationId(1), 9).await.unwrap_err();
            assert_eq!(vms.list().await, dead, "{more}, prepared");
        }
        assert_eq!(vms.memory_free_bytes(), 100 << 20);
        drop(vms);
        let list = open(folder.path()).await.list().await;
        assert_eq!(list, dead, "for the next agent, too");
        assert_eq!((list[0].run_state, list[0].standing), (VmState::Dead, LocalRole::owned(3)));
    }

    /// The spec of a VM that others had started names their monitor, wherever the VM moves.
    #[tokio::test]
    async fn a_vm_that_was_attached_elsewhere_is_started_by_the_agent() {
        let spec = VmSpec::parse(ATTACHED).unwrap();
        let (_folder, vms) = with_dead(ATTACHED, false).await;
        let failed = vms.start(spec.clone(), 0).await.unwrap_err().to_string();
        assert!(failed.contains("did not start") || failed.contains("/bin/false"), "{failed}");
        let (_folder, vms) = with_dead(ATTACHED, true).await;
        let failed = vms.start(spec, 0).await.unwrap_err().to_string();
        assert!(failed.contains("[attach]"), "{failed}");
    }
}

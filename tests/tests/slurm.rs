//! The manual's example program for jobs, against Debian's Slurm.

use std::fs;
use std::process::{Child, Command};

use rackferry_test_support::{free_port, wait_until};
use rackferry_tests::runs_here;
use tempfile::TempDir;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/jobs/slurm");

/// A controller and the nodes n1 and n2, on loopback.
struct Slurm {
    folder: TempDir,
    daemons: Vec<Child>,
}

impl Slurm {
    fn start() -> Self {
        let mut slurm = Self { folder: tempfile::tempdir().unwrap(), daemons: Vec::new() };
        let at = slurm.folder.path().display();
        let [controller, n1, n2] = [(); 3].map(|()| free_port());
        let settings = format!(
            "ClusterName=test\nSlurmctldHost=localhost(127.0.0.1)\nSlurmctldPort={controller}\n\
             AuthType=auth/none\nCredType=cred/none\nProctrackType=proctrack/pgid\nMessageTimeout=5\n\
             StateSaveLocation={at}\nSlurmctldPidFile={at}/pid\n\
             SlurmdSpoolDir={at}/%n\nSlurmdPidFile={at}/%n.pid\n\
             NodeName=n1 NodeAddr=127.0.0.1 Port={n1}\nNodeName=n2 NodeAddr=127.0.0.1 Port={n2}\n\
             PartitionName=all Nodes=ALL Default=YES\n"
        );
        fs::write(format!("{at}/slurm.conf"), settings).unwrap();
        for daemon in ["exec slurmctld -D", "exec slurmd -D -N n1", "exec slurmd -D -N n2"] {
            slurm.daemons.push(slurm.shell(daemon).spawn().unwrap());
        }
        slurm.wait("sinfo -hN -o %T", "idle\nidle");
        slurm
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", line, EXAMPLE]).current_dir(&self.folder);
        command.env("SLURM_CONF", self.folder.path().join("slurm.conf"));
        command
    }

    /// Its output, if it succeeds.
    fn run(&self, line: &str) -> Option<String> {
        let output = self.shell(line).output().unwrap();
        println!("{line}: {output:?}");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn wait(&self, line: &str, output: &str) {
        wait_until(output, || self.run(line).as_deref() == Some(output));
    }

    fn example(&self, vms: &str, order: &str) -> Option<String> {
        self.run(&format!(r#"printf '%s\n' {vms} | sh "$0" mpi {order}"#))
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            daemon.kill().and_then(|()| daemon.wait()).unwrap();
        }
    }
}

#[test]
#[ignore = "needs Slurm, which `cargo xtask test --long` installs"]
fn the_example_drains_nodes_and_calls_no_running_job_idle() {
    if !runs_here("the_example_drains_nodes_and_calls_no_running_job_idle") {
        return;
    }
    let mut slurm = Slurm::start();
    let is_busy = |order| slurm.example("n1 n2", order).unwrap().starts_with("busy until 2");
    assert_eq!(slurm.example("n1 n2", "state").unwrap(), "idle");
    assert_eq!(slurm.example("n1 unknown", "state"), None, "a VM that is no node");
    slurm.run("scontrol update nodename=n2 state=down reason=fan").unwrap();
    slurm.run("sbatch -t 10 -w n1 --wrap 'sleep 300'").unwrap();
    slurm.wait("squeue -h -o %T", "RUNNING");
    assert!(is_busy("drain"));
    slurm.wait("sinfo -hN -o '%T %E'", "draining rackferry moves mpi\ndown fan");
    slurm.run("sbatch -t 10 -w n1 --wrap true && scancel -s STOP 1").unwrap();
    assert!(is_busy("drain"), "a stopped job is alive");
    slurm.run("scancel -s CONT 1 && scancel 1").unwrap();
    wait_until("idle", || slurm.example("n1 n2", "drain").unwrap() == "idle");
    slurm.wait("squeue -h -o %T", "PENDING");
    slurm.example("n1 n2", "resume").unwrap();
    slurm.wait("sinfo -hN -o %E", "none\nfan");
    slurm.daemons[0].kill().unwrap();
    assert_eq!(slurm.example("n1 n2", "state"), None, "no controller");
}

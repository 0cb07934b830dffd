//! The nftables rules that divert migrations.
//!
//! The table `rackferry_carrier` belongs to a child `nft`, which ends with the agent, and diverts
//! only while its lease is renewed. The table `rackferry` stays: without any NAT chain the kernel
//! would not translate the last packets of a dead agent, and a paused QEMU would wait for ever.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::config::{CarrierSettings, Undiverted};
use crate::host::note::{Note, kinds};

/// Marks the agent's own connections to migration ports.
pub(super) const MARK: u32 = 0x52;
const LEASE_SECONDS: u64 = 3;
const ANSWER: Duration = Duration::from_secs(10);
const OWN: &str = "inet rackferry_carrier";
pub(super) const LASTING: &str = "inet rackferry";
const NAT: &str = "{ type nat hook output priority -100; }";
/// Exists while the lasting table may.
const NOTE: Note<()> = Note::mark(&kinds::CARRIER);

/// Runs one transaction in a process of its own, and returns what that prints.
pub(super) async fn nft(line: &str) -> Result<String> {
    let output = Command::new("nft").arg(line).kill_on_drop(true).output();
    let output = timeout(ANSWER, output).await.context("nft does not answer")?;
    let output = output.context("cannot run nft; install the package nftables")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "nft: {}", said.lines().next().unwrap_or_default());
    Ok(String::from_utf8(output.stdout)?)
}

pub(super) struct Rules {
    nft: Child,
    output: Lines<BufReader<Receiver>>,
    lasting: String,
    peers: BTreeSet<IpAddr>,
}

impl Rules {
    /// Diverts nothing yet. `listeners` are the ports for IPv4 and IPv6.
    pub async fn install(
        settings: &CarrierSettings,
        listeners: [Option<u16>; 2],
        state: &Path,
    ) -> Result<Self> {
        NOTE.at(state).save(&()).await?;
        let (output, input) = std::io::pipe()?;
        let mut nft = Command::new("nft");
        // It would write a history.
        nft.arg("--interactive").env("HOME", "/dev/null").process_group(0).kill_on_drop(true);
        let nft = nft.stdin(Stdio::piped()).stdout(input.try_clone()?).stderr(input).spawn();
        let nft = nft.context("cannot run nft; install the package nftables")?;
        let ports = format!("tcp dport {{ {}-{} }}", settings.ports.start(), settings.ports.end());
        let mut lasting = format!(
            "add table {LASTING}; add chain {LASTING} anchor {NAT}; \
             add chain {LASTING} guard {{ type filter hook output priority 0; }}; flush chain {LASTING} guard"
        );
        if settings.undiverted == Undiverted::Reject {
            lasting += &format!(
                "; add rule {LASTING} guard {ports} tcp flags & (syn | ack) == syn oifname != lo \
                 ct status & dnat == 0 reject with tcp reset"
            );
        }
        let output = BufReader::new(Receiver::from_owned_fd(output.into())?).lines();
        let mut own = format!(
            "{lasting}; add table {OWN} {{ flags owner; }}; add chain {OWN} divert {NAT}; \
             add set {OWN} lease {{ type inet_proto; flags timeout; }}"
        );
        for ((family, version), port) in [("ip", 4), ("ip6", 6)].into_iter().zip(listeners) {
            own += &format!("; add set {OWN} peers{version} {{ type ipv{version}_addr; }}");
            own.extend(port.map(|port| {
                format!(
                    "; add rule {OWN} divert meta l4proto @lease meta mark != {MARK} \
                     {family} daddr @peers{version} {ports} redirect to :{port}"
                )
            }));
        }
        let mut rules = Self { nft, output, lasting, peers: BTreeSet::new() };
        rules.run(&own).await.map(|()| rules)
    }

    /// Diverts migrations to these addresses for a few seconds. It also restores the lasting table,
    /// which a reload of the firewall removes.
    pub async fn renew(&mut self, peers: BTreeSet<IpAddr>) -> Result<()> {
        let mut line = format!(
            "{}; flush set {OWN} lease; add element {OWN} lease {{ tcp timeout {LEASE_SECONDS}s }}",
            self.lasting
        );
        for version in [4, 6].into_iter().filter(|_| peers != self.peers) {
            let some = peers.iter().filter(|peer| peer.is_ipv4() == (version == 4));
            let some: Vec<String> = some.map(ToString::to_string).collect();
            line += &format!("; flush set {OWN} peers{version}");
            if !some.is_empty() {
                line += &format!("; add element {OWN} peers{version} {{ {} }}", some.join(", "));
            }
        }
        self.peers = peers;
        self.run(&line).await
    }

    /// One line is one transaction. `nft` confirms nothing, so a question follows it.
    async fn run(&mut self, line: &str) -> Result<()> {
        let exchange = async {
            let input = self.nft.stdin.as_mut().context("nft has no input")?;
            input.write_all(format!("{line}\ndescribe meta mark\n").as_bytes()).await?;
            while let Some(said) = self.output.next_line().await? {
                ensure!(
                    !said.contains("Error"),
                    "nft: {said}; it needs CAP_NET_ADMIN, Linux 5.13 and nftables 0.9.9"
                );
                if said.contains("meta expression") {
                    return Ok(());
                }
            }
            bail!("nft has ended")
        };
        timeout(ANSWER, exchange).await.context("nft does not answer")?
    }

    /// Removes what an earlier agent with a carrier has left.
    pub async fn remove(state: &Path) -> Result<()> {
        if NOTE.at(state).exists() {
            nft(&format!("add table {LASTING}; delete table {LASTING}")).await?;
            NOTE.at(state).remove()?;
        }
        Ok(())
    }
}

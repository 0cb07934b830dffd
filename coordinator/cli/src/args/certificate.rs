//! Arguments of setup, init, issue, certificate and token.

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};
use rackferry_text::unit;

#[derive(Debug, clap::Args)]
pub struct Setup {
    /// Name or address by which hosts reach this one; default: that of its default route.
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// Folder for the site's CA.
    #[arg(long, value_name = "DIR", default_value = "/root/site")]
    pub ca: PathBuf,
}

/// Create the CA of a new site and its first certificates.
#[derive(Debug, clap::Args)]
pub struct Init {
    /// New or empty folder for the CA. It will hold the CA's key: keep it readable by admins only.
    pub dir: PathBuf,
    /// Folder of the old CA. Certificates of both CAs stay valid until you remove the old CA from
    /// every `ca.pem`.
    #[arg(long, value_name = "DIR")]
    pub replaces: Option<PathBuf>,
}

/// Issue a certificate to a person or a coordinator.
#[derive(Debug, clap::Args)]
pub struct Issue {
    /// Role of the certificate.
    #[arg(value_enum)]
    pub role: IssuedRole,
    /// Name of the person or the coordinator.
    pub name: String,
    /// Folder of the CA, as `rackferry init` created it.
    #[arg(long, value_name = "DIR")]
    pub ca: PathBuf,
    /// Folder to write the certificate to; default: folder `NAME` beside the CA.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Days until the certificate expires.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: u32,
}

/// Role of a certificate that `rackferry issue` makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum IssuedRole {
    /// A person who may see everything and change nothing.
    Viewer,
    /// A person who may also move VMs.
    Operator,
    /// A person who may also change the site: inventory, hosts, coordinators, certificates.
    Admin,
    /// A coordinator.
    Coordinator,
}

/// Expelled certificates.
#[derive(Debug, Subcommand)]
pub enum Certificate {
    /// Expel all certificates of a name, or one certificate, before they expire; their connections
    /// are closed.
    ///
    /// The name is that of a host, a coordinator or a person. The VMs of an expelled host keep
    /// running, but cannot move.
    Expel {
        /// Name in the certificate.
        name: String,
        /// Serial number of one certificate, from `openssl x509 -noout -serial`; default: all
        /// certificates of the name.
        #[arg(long)]
        serial: Option<String>,
        /// Allow expelling yourself, or a coordinator that the quorum needs.
        #[arg(long)]
        force: bool,
        /// Do not ask; needed without a terminal, and with JSON.
        #[arg(long, short)]
        yes: bool,
    },
    /// Readmit a name or a certificate that was expelled.
    Readmit {
        /// Name in the certificate.
        name: String,
        /// Serial number, if the certificate was expelled by serial number.
        #[arg(long)]
        serial: Option<String>,
    },
    /// List expelled certificates, who expelled them, and when.
    List,
}

/// Tokens that admit hosts to the site.
#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create a token for `rackferry-agent join` on a host; it works once.
    Create {
        /// Host, as `host` in its agent's settings names it; '*' admits all new hosts until it expires.
        host: String,
        /// Time until the token expires.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = unit::duration)]
        ttl: Duration,
    },
}

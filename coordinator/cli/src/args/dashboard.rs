//! Arguments of dashboard.

#[derive(Debug, clap::Args)]
pub struct Dashboard {
    /// Port on 127.0.0.1; default: a free one.
    #[arg(long)]
    pub port: Option<u16>,
    /// Only print the address; do not open a browser.
    #[arg(long)]
    pub no_open: bool,
}

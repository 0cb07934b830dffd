//! Command `cluster`: the coordinators.

use std::{
    fs::{File, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use rackferry_client::{Error, rpc};
use rackferry_proto::v1::{
    AddNodeRequest, BackupClusterRequest, BackupClusterResponse, GetClusterRequest,
    RemoveNodeRequest,
};
use tonic::Streaming;

use super::Context;
use crate::{
    args::Cluster,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Cluster) -> Result<Code, Failure> {
    let cluster = match args {
        Cluster::Status => {
            rpc!(context.client, cluster.get_cluster, GetClusterRequest {}).await?.cluster
        }
        Cluster::Add { id, addr } => {
            let request = AddNodeRequest { id, addr };
            rpc!(context.client, cluster.add_node, request).await?.cluster
        }
        Cluster::Backup { file } => return backup(context, &file).await,
        Cluster::Remove { id } => {
            let request = RemoveNodeRequest { id };
            rpc!(context.client, cluster.remove_node, request).await?.cluster
        }
    };
    let cluster = cluster.ok_or(Error::Answer("cluster"))?.into();
    context.print(|| render::cluster::status(&cluster), || render::json::done(&cluster));
    Ok(Code::Done)
}

/// Writes what the leader sends; a file that is not whole does not stay.
async fn backup(context: &Context, file: &Path) -> Result<Code, Failure> {
    let parts = rpc!(context.client, cluster.backup_cluster, BackupClusterRequest {}).await?;
    // Never in place of another one, and never for others to read.
    let mut options = OpenOptions::new();
    let mut out = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)
        .map_err(|source| Failure::Write { path: file.to_owned(), source })?;
    match write(parts, &mut out).await {
        Ok(bytes) => {
            let text = || {
                format!(
                    "{}: {} bytes. It contains a secret key (of the dedup domain): keep it where nobody else can read \
                     it.",
                    file.display(),
                    bytes
                )
            };
            context.print(text, || render::json::backup(file, bytes));
            Ok(Code::Done)
        }
        Err(failure) => {
            // A failed removal says nothing that this does not.
            let _ = std::fs::remove_file(file);
            Err(failure)
        }
    }
}

async fn write(
    mut parts: Streaming<BackupClusterResponse>,
    out: &mut File,
) -> Result<usize, Failure> {
    let mut bytes = 0;
    while let Some(BackupClusterResponse { part }) = parts.message().await? {
        out.write_all(&part)?;
        bytes += part.len();
    }
    out.sync_all()?;
    Ok(bytes)
}

//! Moves a domain between two libvirt daemons of this machine, and writes down what was said to
//! both: the captures of the tests.
//!
//! `cargo run --example move_domain -- SOURCE_SOCKET TARGET_SOCKET DOMAIN FOLDER`
#![allow(clippy::unwrap_used, reason = "it is run by hand")]

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use rackferry_libvirt::client::Client;
use rackferry_libvirt::moves::{Arrival, Departure, Disks};
use rackferry_libvirt::wire::call;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};

#[tokio::main]
async fn main() {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(Into::into).collect();
    let [source, target, domain, folder] = &arguments[..] else {
        panic!("needed: SOURCE_SOCKET TARGET_SOCKET DOMAIN FOLDER");
    };
    let name = domain.to_str().unwrap();
    let source = Client::connect(&tap(source, folder, "source")).await.unwrap();
    source.call(call::subscribe()).await.unwrap();
    source.call(call::list_active()).await.unwrap();
    source.call(call::lookup("no such domain")).await.unwrap_err();
    let domain = source.call(call::lookup(name)).await.unwrap();
    let (mut departure, offer) =
        Departure::begin(source.clone(), &domain, Disks::default(), false).await.unwrap();

    let target = Client::connect(&tap(target, folder, "target")).await.unwrap();
    let sockets = ["leaves", "arrives"].map(|name| folder.join(name));
    let prepared = Arrival::prepare(target, &domain, &offer, &sockets[1], &Disks::default()).await;
    let (mut arrival, cookie) = prepared.unwrap();
    let listener = UnixListener::bind(&sockets[0]).unwrap();
    let [leaves, arrives] = sockets;
    let stream = tokio::spawn(async move {
        let (mut from, _) = listener.accept().await.unwrap();
        let mut to = UnixStream::connect(arrives).await.unwrap();
        copy_bidirectional(&mut from, &mut to).await
    });
    // Nobody decides here: the stream is passed on to its end.
    departure.shut().store(true, Ordering::SeqCst);
    let cookie = departure.perform(&leaves, &cookie).await.unwrap();
    println!("stream: {:?}", stream.await.unwrap());
    println!("target: {:?}", arrival.finish(Some(cookie), async { false }).await);
    println!("source: {:?}", departure.moved().await);
    std::fs::remove_file(leaves).unwrap();
}

/// A socket that leads to another one; what passes is written down, each direction in a file.
fn tap(socket: &Path, folder: &Path, name: &str) -> PathBuf {
    let path = folder.join(format!("{name}.sock"));
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).unwrap();
    let files = ["calls", "answers"].map(|what| folder.join(format!("{name}.{what}")));
    let socket = socket.to_owned();
    tokio::spawn(async move {
        let (from, to) = listener.accept().await.unwrap().0.into_split();
        let (answers, calls) = UnixStream::connect(socket).await.unwrap().into_split();
        let files = files.map(|path| File::create(path).unwrap());
        let [called, answered] = files;
        tokio::join!(record(from, calls, called), record(answers, to, answered));
    });
    path
}

async fn record(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, mut file: File) {
    let mut bytes = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut bytes).await {
        file.write_all(&bytes[..read]).unwrap();
        if to.write_all(&bytes[..read]).await.is_err() {
            return;
        }
    }
}

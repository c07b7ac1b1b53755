//! Runs a real server within another program, or within its tests.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use tokio::sync::oneshot;

use crate::config::{self, BindAddress, Config, Invocation};
use crate::net::{self, BindOptions, Listener};
use crate::server::{self, process};
use crate::storage::datadir::{self, DataDirPaths, KnownMembers};

/// A cluster of one member, which serves the etcd v3 API on a free port of 127.0.0.1. The [crate] has an example.
///
/// It has the server's default flags, so it syncs every write, and asks for no password. It runs on its own threads,
/// and needs no async runtime. It handles no signal, and reads no `ETCD_` variable. Its log lines are events of
/// `tracing`, which go to the global subscriber of the program, if there is one.
///
/// Several members can run in one process. Each has its own data, and sizes its caches as if it were alone.
/// Dropping a member stops it.
///
/// Decklog enables the feature `aws_lc_rs` of rustls, and Cargo shares features within a program. If your program also
/// enables `ring`, rustls cannot choose between the two, and your calls of `ClientConfig::builder()` panic. Choose one
/// first in `main`, for example by `rustls::crypto::ring::default_provider().install_default()`. Decklog itself neither
/// needs nor sets that default.
#[derive(Debug)]
#[must_use = "the member stops when this is dropped"]
pub struct EmbeddedMember {
    endpoint: String,
    /// The thread stops the member when the sender is dropped.
    running: Option<(oneshot::Sender<()>, MemberThread)>,
}

type MemberThread = JoinHandle<Result<(), Cause>>;

/// Why a member could not start, or has failed. The text is one line.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(Box<Cause>);

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error("cannot start a member: {0}")]
    System(#[from] io::Error),
    #[error("{0} belongs to a multi-member cluster; start it with the decklog binary")]
    NotAlone(String),
    #[error("the member's thread panicked")]
    Panicked,
}

impl EmbeddedMember {
    /// Starts a member, and blocks until it serves. It creates the data directory, or continues with the data in it.
    ///
    /// # Errors
    /// The directory is in use, cannot be written, is damaged, or belongs to etcd or to a cluster of several members.
    pub fn start(directory: impl AsRef<Path>) -> Result<Self, Error> {
        Self::try_start(directory.as_ref()).map_err(|cause| Error(cause.into()))
    }

    /// The URL for clients, such as `http://127.0.0.1:41529`. Each start chooses a new port.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Lets open requests finish, and blocks until the member has stopped. Another member can then use the directory.
    ///
    /// # Errors
    /// The member has failed, for example because its disk did. It has served no new request since.
    pub fn stop(mut self) -> Result<(), Error> {
        self.shut_down().map_err(|cause| Error(cause.into()))
    }

    fn try_start(directory: &Path) -> Result<Self, Cause> {
        // The program may change its working directory later.
        let directory = std::path::absolute(directory)?;
        check_single_member(&directory)?;
        let (socket, address) = open_free_port()?;
        let endpoint = format!("http://{address}");
        let config = configure(&directory, &endpoint)?;
        let ((stop, stopping), (ready, readiness)) = (oneshot::channel(), sync_channel(1));
        let thread = thread::Builder::new()
            .name("decklog".to_owned())
            .spawn(move || serve(config, socket, &ready, stopping))?;
        let mut member = Self { endpoint, running: Some((stop, thread)) };
        if readiness.recv().is_err() {
            // The thread has ended, and its result is the error of the start.
            member.shut_down()?;
        }
        Ok(member)
    }

    fn shut_down(&mut self) -> Result<(), Cause> {
        let Some((stop, thread)) = self.running.take() else { return Ok(()) };
        drop(stop);
        thread.join().unwrap_or(Err(Cause::Panicked))
    }
}

impl Drop for EmbeddedMember {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down() {
            tracing::warn!(%error, "the embedded member did not shut down cleanly");
        }
    }
}

/// A member of a larger cluster would call the others under its name, and wait for them forever.
fn check_single_member(directory: &Path) -> Result<(), Cause> {
    // Without an identity, the start creates one, or reports why it cannot.
    let Ok(identity) = datadir::identity(directory) else { return Ok(()) };
    let members = KnownMembers::of(&DataDirPaths::of(directory, None).member_dir)?
        .members()
        .unwrap_or(identity.members);
    match members.iter().all(|member| member.id == identity.member) {
        true => Ok(()),
        false => Err(Cause::NotAlone(directory.display().to_string())),
    }
}

/// The member must know its port before the start, to advertise it.
fn open_free_port() -> io::Result<(Listener, SocketAddr)> {
    let any_port = BindAddress::Tcp((Ipv4Addr::LOCALHOST, 0).into());
    let socket = net::bind(&any_port, BindOptions { all: &[], reuse_port: false })?;
    let address = socket.address()?.expect("the socket has an IP address");
    Ok((socket, address))
}

fn configure(directory: &Path, endpoint: &str) -> Result<Config, config::Error> {
    let flags = [
        format!("--listen-client-urls={endpoint}"),
        format!("--advertise-client-urls={endpoint}"),
        // Each new directory gets its own cluster id.
        format!("--initial-cluster-token={:x}", rand::random::<u64>()),
    ];
    let flags = flags.map(OsString::from).into();
    let loaded = config::load_with(flags, &[], &datadir::is_initialised, &|_| directory.to_owned())?;
    let Invocation::Serve(mut config) = loaded else { unreachable!("none of these flags asks for a text") };
    config.listen.peer.clear();
    Ok(*config)
}

fn serve(
    config: Config,
    socket: Listener,
    ready: &SyncSender<()>,
    stopping: oneshot::Receiver<()>,
) -> Result<(), Cause> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut running = server::start_on(config, process::max_open_files()?, None, Some(socket)).await?;
        ready.send(()).expect("the start waits for this");
        let failure = tokio::select! {
            biased;
            failure = running.failed() => failure,
            _sender_is_gone = stopping => return running.stop().await.map_err(Cause::Server),
        };
        tracing::error!(error = %failure, "the embedded member has failed");
        running.stop_after_failure().await;
        Err(failure.into())
    })
}

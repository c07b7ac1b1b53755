//! Runs a real server inside another application, or in its tests.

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

/// A single-member cluster that serves the etcd v3 API on a free port of 127.0.0.1. The [crate] has an example.
///
/// The member uses the server's default flags, so it fsyncs every write and requires no password. It runs on its own
/// threads, and needs no async runtime. It handles no signals, and reads no `ETCD_` variables. It logs through
/// `tracing`, so its log messages go to the application's global subscriber, if there is one.
///
/// Several members can run in one process. Each has its own data, and sizes its caches as if it were alone.
/// Dropping a member stops it.
///
/// Decklog enables the `aws_lc_rs` feature of rustls, and Cargo unifies features across a build. If your application
/// also enables `ring`, rustls cannot choose between the two crypto providers, and your calls to
/// `ClientConfig::builder()` panic. Install a default provider at the start of `main`, for example with
/// `rustls::crypto::ring::default_provider().install_default()`. Decklog itself neither needs nor sets that default.
#[derive(Debug)]
#[must_use = "the member stops when this is dropped"]
pub struct EmbeddedMember {
    endpoint: String,
    /// The shutdown signal and the member's thread. Dropping the sender makes the thread stop the member.
    running: Option<(oneshot::Sender<()>, MemberThread)>,
}

type MemberThread = JoinHandle<Result<(), Cause>>;

/// Why a member could not start, or has failed. The message is a single line.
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
    /// Starts a member, and blocks until it is serving. Creates the data directory, or reuses the data that it
    /// contains.
    ///
    /// # Errors
    /// The directory is in use, is not writable, is corrupt, or belongs to etcd or to a multi-member cluster.
    pub fn start(directory: impl AsRef<Path>) -> Result<Self, Error> {
        Self::try_start(directory.as_ref()).map_err(|cause| Error(cause.into()))
    }

    /// Returns the client URL, such as `http://127.0.0.1:41529`. Each call to `start` chooses a new port.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Lets open requests finish, and blocks until the member has stopped. Another member can then use the directory.
    ///
    /// # Errors
    /// The member had already failed, for example because of a disk fault. It has served no new requests since that
    /// failure.
    pub fn stop(mut self) -> Result<(), Error> {
        self.shut_down().map_err(|cause| Error(cause.into()))
    }

    fn try_start(directory: &Path) -> Result<Self, Cause> {
        // Resolve the path now, because the application may change its working directory later.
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
            // The thread exited without reporting readiness, so joining it returns the startup error.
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

/// Rejects the data directory of a multi-member cluster. The embedded member would contact its peers under the real
/// member's identity, and wait for them forever.
fn check_single_member(directory: &Path) -> Result<(), Cause> {
    // If the directory has no readable member identity, startup creates one, or reports why it cannot.
    let Ok(identity) = datadir::identity(directory) else { return Ok(()) };
    let members = KnownMembers::of(&DataDirPaths::of(directory, None).member_dir)?
        .members()
        .unwrap_or(identity.members);
    match members.iter().all(|member| member.id == identity.member) {
        true => Ok(()),
        false => Err(Cause::NotAlone(directory.display().to_string())),
    }
}

/// Binds a free port before startup, because the member must know its port in order to advertise it.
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
    let dirs =
        config::DataDirs { is_initialised: &datadir::is_initialised, default: &|_| directory.to_owned() };
    let loaded = config::load(flags, &[], dirs)?;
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
        let opened = server::Opened { store: None, listener: Some(socket) };
        let mut running = server::start(config, process::max_open_files()?, opened).await?;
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

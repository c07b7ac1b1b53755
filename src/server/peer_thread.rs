//! The thread for other members: serves the peer URLs, and runs the links to them. It has its own runtime, so that no
//! load from clients delays a heartbeat.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use super::thread_runtime::ThreadRuntime;
use crate::api::front::connection_limits::ConnectionLimits;
use crate::api::front::dispatch::Dispatcher;
use crate::api::front::listener::{self, ConnectionOptions, ServiceListener, Workers};

/// The thread's runtime, before the thread starts.
pub struct PeerThread(ThreadRuntime);

/// The thread's listeners, and how to serve them.
pub struct PeerServing {
    pub listeners: Vec<ServiceListener>,
    pub dispatcher: Arc<Dispatcher>,
    pub options: ConnectionOptions,
    pub connection_limits: ConnectionLimits,
    pub stopping: watch::Receiver<bool>,
}

impl PeerThread {
    pub fn new() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self(runtime.into()))
    }

    /// The runtime for the links to other members.
    pub fn handle(&self) -> Handle {
        self.0.handle().clone()
    }

    /// Starts the thread. It runs until `stopping` becomes true.
    pub fn start(self, serving: PeerServing) -> io::Result<JoinHandle<()>> {
        let body = move || {
            let PeerServing { listeners, dispatcher, options, connection_limits, stopping } = serving;
            self.0.block_on(async {
                let (workers, queues) = Workers::new(1);
                let workers = Arc::new(workers);
                for listener in listeners {
                    let (workers, connection_limits, stopping) =
                        (workers.clone(), connection_limits.clone(), stopping.clone());
                    tokio::spawn(listener::accept(listener, workers, connection_limits, stopping));
                }
                for queue in queues {
                    tokio::spawn(listener::serve(queue, dispatcher.clone(), options, stopping.clone()));
                }
                let mut shutdown = stopping;
                // Also ends when the sender is gone. Open streams of members are cut, because they never end by
                // themselves.
                drop(shutdown.wait_for(|stopping| *stopping).await);
            });
        };
        std::thread::Builder::new().name("peers".to_owned()).spawn(body)
    }
}

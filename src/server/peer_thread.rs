//! The peer thread, which serves the peer URLs and runs the connections to other members. It has its own runtime, so
//! that client load cannot delay heartbeats.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use super::thread_runtime::ThreadRuntime;
use crate::api::front::connection_limits::ConnectionLimits;
use crate::api::front::dispatch::Dispatcher;
use crate::api::front::listener::{self, ConnectionOptions, ServiceListener, Workers};

/// The runtime of the peer thread. Tasks can be spawned on it before the thread starts.
pub struct PeerThread(ThreadRuntime);

/// The listeners of the peer thread, and the settings for serving them.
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

    /// Returns the runtime on which the connections to other members run.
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
                // Wait for shutdown, or until the sender is dropped. Open peer streams are then aborted, because they
                // never finish on their own.
                drop(shutdown.wait_for(|stopping| *stopping).await);
            });
        };
        std::thread::Builder::new().name("peers".to_owned()).spawn(body)
    }
}

//! Starts the cluster of a scene, and executes steps on it.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use decklog::internal::net::{Tls, TlsArguments};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use http_body_util::BodyExt;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::Mutex;

use super::connection::{Call, Connection};
use super::meter::{self, Usage};
use super::scene::{Interface, Scene, Work};
use super::template::{self, Variables};
use super::{Outcome, commands};
use crate::certificates::Certificates;
use crate::ports::free_port;
use crate::proxy::Proxy;
use crate::servers::{Cluster, Kind, Machine};
use crate::store::QUOTA;
use crate::{client, usage};

/// This is etcd's default. With a longer interval, a row would be charged for the writes of earlier ones.
const BATCH_INTERVAL: &str = "--backend-batch-interval=100ms";
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The running cluster of a scene.
pub struct Stage {
    kind: Kind,
    binary: String,
    size: u64,
    /// Steps that stop or start a member need exclusive access.
    cluster: Mutex<Cluster>,
    tls: Tls,
    /// The working directory of commands.
    dir: TempDir,
    certificates: Certificates,
}

/// One client of a stage.
pub struct Session<'a> {
    stage: &'a Stage,
    interface: Interface,
    proxy: Option<Proxy>,
    connection: Connection,
    named: Vec<(&'static str, String)>,
    call: Option<Call>,
    /// HTTP responses whose bodies are still to come.
    waits: Vec<http::Response<hyper::body::Incoming>>,
    response: Option<(MethodDescriptor, Bytes)>,
    command_usage: Option<Usage>,
}

impl Stage {
    pub async fn start(scene: &Scene, (kind, binary): (Kind, &str), size: u64) -> Outcome<Self> {
        let (certificates, dir) = (Certificates::create()?, tempfile::tempdir()?);
        let expand = |flag: &String| {
            flag.replace("$dir", &dir.path().to_string_lossy()).replace("$key", &certificates.file("tls.key"))
        };
        let mut flags: Vec<_> = scene.flags.iter().map(expand).collect();
        flags.extend(certificates.server_flags().into_iter().filter(|_| scene.uses_tls()));
        flags.extend(scene.v2.then(|| "--enable-v2".to_owned()));
        let flags: Vec<_> = flags.iter().map(String::as_str).chain([QUOTA, BATCH_INTERVAL]).collect();
        let cluster = Mutex::new(Cluster::start(binary, scene.members, &flags).await?);
        let [cacert, cert, key] =
            ["ca.crt", "tls.crt", "tls.key"].map(|name| Some(PathBuf::from(certificates.file(name))));
        let tls = TlsArguments { cacert, cert, key, insecure_skip_tls_verify: false }.load()?;
        let stage = Self { kind, binary: binary.to_owned(), size, cluster, tls, dir, certificates };
        if scene.uses_tls() {
            // The first handshake of a process also seeds its random number generator, which no row should pay for.
            Session::open(&stage, Interface::Tls).await?.request("Status", json!({})).await?;
        }
        let mut session = Session::open(&stage, Interface::Grpc).await?;
        for work in &scene.setup {
            session.run(work).await?;
        }
        drop(session);
        meter::wait_until_quiet(&stage.pids().await).await?;
        Ok(stage)
    }

    /// Returns the process IDs of the running members.
    pub async fn pids(&self) -> Vec<u32> {
        self.cluster.lock().await.pids()
    }

    async fn start_stopped_members(&self) -> Outcome {
        for member in
            self.cluster.lock().await.members.iter_mut().filter(|member| member.running_pid().is_err())
        {
            member.launch();
            member.wait_until_healthy().await?;
        }
        Ok(())
    }

    /// Returns a connection to the leader, a follower or the proxy, and the variables that describe the cluster.
    async fn connect(
        &self,
        interface: Interface,
        proxy: Option<&Proxy>,
    ) -> Outcome<(Connection, Vec<(&'static str, String)>)> {
        let cluster = self.cluster.lock().await;
        let urls: Vec<_> = cluster.members.iter().map(|member| member.settings.client_url()).collect();
        let leader = if urls.len() == 1 { 0 } else { client::leader(&urls).await? };
        let follower = &urls[(leader + 1) % urls.len()];
        let url = match (interface, proxy) {
            (_, Some(proxy)) => format!("http://{}", proxy.address),
            (Interface::Tls, _) => cluster.members[leader].endpoint(),
            (Interface::Follower, _) => follower.clone(),
            _ => urls[leader].clone(),
        };
        let data = cluster.first()?.settings.data_dir().display().to_string();
        let mut named = vec![("url", url.clone()), ("data", data), ("port", free_port().to_string())];
        named.push(("now", humantime::format_rfc3339_micros(SystemTime::now()).to_string()));
        if urls.len() > 1 {
            let status = template::method("Status")?;
            let response = Connection::new(Interface::Grpc, follower, self.tls.clone())?
                .call(&status, json!({}))
                .await?;
            let id = &template::decode(status.output(), response)?["header"]["member_id"];
            named.push(("follower", id.as_str().ok_or("no member ID")?.to_owned()));
        }
        Ok((Connection::new(interface, &url, self.tls.clone())?, named))
    }
}

impl<'a> Session<'a> {
    pub async fn open(stage: &'a Stage, interface: Interface) -> Outcome<Self> {
        stage.start_stopped_members().await?;
        let proxy = match interface {
            Interface::GrpcProxy => {
                Some(Proxy::start(&stage.binary, "grpc-proxy", &*stage.cluster.lock().await).await?)
            }
            Interface::Gateway => {
                Some(Proxy::start(&stage.binary, "gateway", &*stage.cluster.lock().await).await?)
            }
            _ => None,
        };
        let (connection, named) = stage.connect(interface, proxy.as_ref()).await?;
        Ok(Self { proxy, ..Self::new(stage, interface, connection, named) })
    }

    fn new(
        stage: &'a Stage,
        interface: Interface,
        connection: Connection,
        named: Vec<(&'static str, String)>,
    ) -> Self {
        Self {
            stage,
            interface,
            proxy: None,
            connection,
            named,
            call: None,
            waits: Vec::new(),
            response: None,
            command_usage: None,
        }
    }

    /// Returns the process IDs of the running members and the proxy.
    pub async fn pids(&self) -> Vec<u32> {
        let members = self.stage.pids().await;
        members.into_iter().chain(self.proxy.iter().map(|proxy| proxy.process.id())).collect()
    }

    /// Returns the usage of the commands that have run since the last call.
    pub fn take_command_usage(&mut self) -> Option<Usage> {
        self.command_usage.take()
    }

    /// Returns the number of repetitions. This session is the first of the concurrent clients.
    pub async fn run(&mut self, work: &Work) -> Outcome<u64> {
        let times = work.times.as_ref().map_or(Ok(1), |times| template::amount(times, self.stage.size))?;
        let mut others: Vec<_> = (1..work.clients).map(|_| self.another_client()).collect();
        let next = &Cell::new(0);
        let clients = others.iter_mut().chain([self]).map(|client| async move {
            while next.get() < times {
                let repetition = next.replace(next.get() + 1);
                for step in &work.steps {
                    let done = tokio::time::timeout(STEP_TIMEOUT, client.step(step, repetition)).await;
                    done.unwrap_or_else(|elapsed| Err(elapsed.into()))
                        .map_err(|error| format!("{step}: {error}"))?;
                }
            }
            Ok::<_, String>(())
        });
        try_join_all(clients).await?;
        Ok(times)
    }

    fn another_client(&self) -> Self {
        Self::new(self.stage, self.interface, self.connection.clone(), self.named.clone())
    }

    async fn step(&mut self, step: &Value, repetition: u64) -> Outcome {
        let response = &|| self.response();
        let variables =
            Variables { size: self.stage.size, repetition, item: repetition, named: &self.named, response };
        let (verb, argument) = match step {
            Value::String(verb) => (verb, json!({})),
            _ => {
                let (verb, argument) =
                    step.as_object().and_then(|step| step.iter().next()).ok_or("invalid step")?;
                (verb, variables.expand(argument)?)
            }
        };
        let (verb, object) = verb.split_once(' ').unwrap_or((verb, ""));
        match verb {
            "etcd" | "decklog" if (verb == "etcd") != (self.stage.kind == Kind::Etcd) => Ok(()),
            "etcd" | "decklog" => self.execute(object, "", argument).await,
            _ => self.execute(verb, object, argument).await,
        }
    }

    async fn execute(&mut self, verb: &str, object: &str, argument: Value) -> Outcome {
        let text = argument.as_str().unwrap_or_default();
        match verb {
            "open" => {
                self.call = Some(
                    self.connection
                        .open(template::method(object)?, serde_json::from_value(argument)?)
                        .await?,
                )
            }
            "send" => self.call.as_mut().ok_or("no stream")?.send(argument)?,
            "responses" | "events" => {
                self.receive(verb == "events", argument.as_u64().ok_or("no count")?).await?
            }
            "refused" => self.expect_refusal(object, serde_json::from_value(argument)?).await?,
            "login" => {
                self.request("Authenticate", json!({"name": text, "password": "secret"})).await?;
                self.connection.authorization = self.response()?["token"].as_str().map(str::to_owned);
            }
            "basic" => {
                self.connection.authorization = Some(format!("Basic {}", BASE64_STANDARD.encode(text)))
            }
            "GET" | "PUT" | "POST" | "DELETE" => {
                let (path, body) = text.split_once(' ').unwrap_or((text, ""));
                self.connection.http(verb, path, body.to_owned().into()).await?.collect().await?;
            }
            "wait" => self.waits.push(self.connection.clone().http("GET", text, Bytes::new()).await?),
            "answers" => _ = try_join_all(self.waits.drain(..).map(BodyExt::collect)).await?,
            "join" => self.join().await?,
            "connect" => {
                (self.connection, self.named) =
                    self.stage.connect(self.interface, self.proxy.as_ref()).await?
            }
            "handshake" => {
                self.connection.handshake(&self.stage.certificates, serde_json::from_value(argument)?).await?
            }
            "run" => self.command(text, None).await?,
            "follow" => {
                let (count, text, line): (usize, String, String) = serde_json::from_value(argument)?;
                self.command(&line, Some((count, &text))).await?;
            }
            "directory" => std::fs::create_dir(self.stage.dir.path().join(text))?,
            "write" => {
                let (file, content): (String, String) = serde_json::from_value(argument)?;
                std::fs::write(self.stage.dir.path().join(file), content)?;
            }
            "remove" => std::fs::remove_dir_all(self.stage.dir.path().join(text))?,
            "pause" => tokio::time::sleep(humantime::parse_duration(text)?).await,
            "stop" => self.stage.cluster.lock().await.members[0].terminate().await?,
            "start" => self.stage.start_stopped_members().await?,
            "evict" => usage::drop_cached(&self.stage.cluster.lock().await.first()?.settings.data_dir())?,
            _ => self.request(verb, argument).await?,
        }
        Ok(())
    }

    async fn request(&mut self, name: &str, request: Value) -> Outcome {
        let method = template::method(name)?;
        let response = self.connection.call(&method, request).await?;
        self.response = Some((method, response));
        Ok(())
    }

    async fn expect_refusal(&mut self, name: &str, (expected, request): (String, Value)) -> Outcome {
        match self.request(name, request).await {
            Ok(()) => Err("it succeeded".into()),
            Err(error) if error.to_string().contains(&expected) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Adds a learner, starts it, and waits until it is healthy.
    async fn join(&mut self) -> Outcome {
        let member = self.stage.cluster.lock().await.new_member(Machine::Shared)?;
        self.request("MemberAdd", json!({"peerURLs": [member.peer_url()], "isLearner": true})).await?;
        self.stage.cluster.lock().await.members.push(member);
        self.stage.start_stopped_members().await
    }

    fn response(&self) -> Outcome<Value> {
        let (method, response) = self.response.clone().ok_or("there is no response yet")?;
        let json = match self.interface.uses_json() {
            true => serde_json::from_slice(&response)?,
            false => template::decode(method.output(), response)?,
        };
        template::from_json(&method.output(), json)
    }

    async fn receive(&mut self, counts_events: bool, mut missing: u64) -> Outcome {
        let responses = &mut self.call.as_mut().ok_or("no stream")?.responses;
        while missing > 0 {
            let events = responses.next().await.ok_or("the stream has ended")??;
            missing = missing
                .checked_sub(if counts_events { events as u64 } else { 1 })
                .ok_or("too many events")?;
        }
        Ok(())
    }

    async fn command(&mut self, line: &str, until: Option<(usize, &str)>) -> Outcome {
        let Stage { kind, binary, dir, .. } = self.stage;
        let usage = commands::run((*kind, binary), line, dir.path(), until).await?;
        let total = self.command_usage.get_or_insert_default();
        *total = Usage { cpu: total.cpu + usage.cpu, peak_mib: total.peak_mib.max(usage.peak_mib) };
        Ok(())
    }
}

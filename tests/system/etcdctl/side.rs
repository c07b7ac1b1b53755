//! Runs a script with one combination of server and etcdctl binary (a *side* of the comparison), and returns the
//! normalized output of each step.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::normalizer::{self, Normalizer};
use super::script::{Action, Script};
use crate::support::captured::{CapturedProcess, Output};
use crate::support::http_client;
use crate::support::server::Server;

const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total ";

pub struct Side {
    server: Option<Server>,
    etcdctl: PathBuf,
    normalizer: Normalizer,
    running: BTreeMap<String, (Vec<String>, CapturedProcess)>,
}

impl Side {
    pub async fn new(server: Server, etcdctl: &Path) -> Self {
        let normalizer = Normalizer::for_server(&server).await;
        Self { server: Some(server), etcdctl: etcdctl.to_owned(), normalizer, running: BTreeMap::new() }
    }

    pub fn log(&self) -> String {
        self.server().launch.log()
    }

    fn server(&self) -> &Server {
        self.server.as_ref().expect("only a restart takes the server")
    }

    /// Restarts the server, using a temporary runtime because the script's thread has none.
    fn restart(&mut self) {
        let server = self.server.take().expect("only a restart takes the server");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        self.server = Some(runtime.block_on(async { Server::launch(server.stop().await).await }));
    }

    /// Runs all steps. Returns the output of each one, or the reason for its failure.
    pub fn run(&mut self, script: &Script) -> Vec<Result<String, String>> {
        script.steps.iter().map(|step| self.step(&step.action)).collect()
    }

    fn step(&mut self, action: &Action) -> Result<String, String> {
        match action {
            Action::Run { save, ignore_numbers, args, input } => {
                let args = self.expand_args(args);
                let output = CapturedProcess::run(
                    &mut self.command(&args),
                    &self.normalizer.expand_variables(input),
                    LIMIT,
                )?;
                if let Some(name) = save {
                    self.normalizer.save_id(name, &output.stdout);
                }
                let result = self.result_of(&args, &output);
                Ok(if *ignore_numbers { normalizer::without_numbers(&result) } else { result })
            }
            Action::Start { name, args } => {
                let args = self.expand_args(args);
                let running = CapturedProcess::spawn(&mut self.command(&args));
                self.running.insert(name.clone(), (args, running));
                Ok(String::new())
            }
            Action::Send { name, line } => {
                let line = self.normalizer.expand_variables(line);
                self.running(name).1.write(&format!("{line}\n"));
                Ok(String::new())
            }
            Action::Read { name, lines } => {
                let (args, running) = self.running(name);
                let (args, bytes) = (args.clone(), running.wait_for_lines(*lines, LIMIT)?);
                let first: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').take(*lines).collect();
                Ok(self.normalizer.normalize(&args, &first.concat()))
            }
            Action::Stderr { name, text } => {
                self.running(name).1.wait_for_stderr(text, LIMIT)?;
                Ok(String::new())
            }
            Action::Stop { name, compare } => {
                let (args, running) = self.running.remove(name).expect("the script started it");
                // Not SIGINT, which all processes ignore when a shell runs the tests in the background.
                running.signal("TERM");
                let output = running.wait_for_end(LIMIT)?;
                Ok(if *compare { self.result_of(&args, &output) } else { String::new() })
            }
            Action::Watchers(count) => {
                let expected = format!("{WATCHERS}{count}");
                self.wait_until(|side| {
                    let metrics = http_client::get(side.server().launch.client_port, "/metrics").body;
                    metrics.lines().any(|line| line == expected)
                })
            }
            Action::Restart => {
                self.restart();
                Ok(String::new())
            }
            Action::Expired(lease) => {
                let args = self.expand_args(&["lease".to_owned(), "timetolive".to_owned(), lease.clone()]);
                self.wait_until(|side| {
                    let output = CapturedProcess::run(&mut side.command(&args), "", LIMIT);
                    output.is_ok_and(|output| output.stdout.ends_with(b"already expired\n"))
                })
            }
        }
    }

    fn running(&mut self, name: &str) -> &mut (Vec<String>, CapturedProcess) {
        self.running.get_mut(name).expect("the script started it")
    }

    fn expand_args(&self, args: &[String]) -> Vec<String> {
        args.iter().map(|arg| self.normalizer.expand_variables(arg)).collect()
    }

    fn command(&self, args: &[String]) -> Command {
        let mut command = Command::new(&self.etcdctl);
        // On a busy machine, an fsync can exceed the default command timeout of 5 s. Password hashing is also slow on
        // such a machine, and the login counts towards the dial timeout.
        let limit = LIMIT.as_secs() / 2;
        command.args([format!("--command-timeout={limit}s"), format!("--dial-timeout={limit}s")]);
        command.arg(format!("--endpoints={}", self.server().launch.client_url()));
        for arg in args {
            match arg.split_once('=').filter(|_| arg.starts_with("ETCDCTL_")) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(arg),
            };
        }
        command.current_dir(self.server().launch.folder.path());
        command
    }

    fn result_of(&self, args: &[String], output: &Output) -> String {
        let stdout = self.normalizer.normalize(args, &output.stdout);
        let stderr = self.normalizer.normalize(&[], &output.stderr);
        let code = output.code.map_or("none".to_owned(), |code| code.to_string());
        format!(
            "exit code {code}\n{stdout}{}",
            if stderr.is_empty() { String::new() } else { format!("stderr: {stderr}") }
        )
    }

    fn wait_until(&self, done: impl Fn(&Self) -> bool) -> Result<String, String> {
        let deadline = Instant::now() + LIMIT;
        while !done(self) {
            if Instant::now() > deadline {
                return Err("the condition was not met in time".to_owned());
            }
            thread::park_timeout(POLL_INTERVAL);
        }
        Ok(String::new())
    }
}

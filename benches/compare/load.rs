//! Runs the load tool, `decklog bench`, against servers in a separate process.

use std::io::{IsTerminal, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::servers::{Cluster, Machine};

/// The time between the start of the load and that of a concurrent action.
const WARM_UP: Duration = Duration::from_secs(1);

/// A load on running servers.
pub struct Load {
    command: Command,
    args: String,
    /// How long the members took to become healthy after startup, or NaN if unknown.
    start_ms: f64,
    allows_errors: bool,
}

/// The servers' CPU time per operation in us, from the output of the load tool.
///
/// # Errors
/// The output has no CPU time.
pub fn cpu_per_operation(result: &Value) -> Result<f64, String> {
    result["server_cpu_us_per_operation"]
        .as_f64()
        .ok_or_else(|| "the load tool has printed no CPU time".to_owned())
}

/// Runs a command to completion, and returns its standard output.
///
/// # Errors
/// The command fails.
pub fn output_of(command: &mut Command) -> Result<String, String> {
    match command.output().map_err(|error| format!("{command:?}: {error}"))? {
        output if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        output => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

impl Load {
    /// A load on all members.
    pub fn new(cluster: &Cluster, tool: &str, args: &[&str]) -> Self {
        Self::on(cluster, tool, args, &cluster.endpoints())
    }

    /// A load on some members. The CPU time is that of all members.
    pub fn on(cluster: &Cluster, tool: &str, args: &[&str], endpoints: &[String]) -> Self {
        let start_ms = cluster.started_in.as_secs_f64() * 1e3;
        Self { start_ms, ..Self::of(tool, args, endpoints, &cluster.pids()) }
    }

    /// A load on any servers. The CPU time is that of `pids`.
    pub fn of(tool: &str, args: &[&str], endpoints: &[String], pids: &[u32]) -> Self {
        let mut command = Command::new(tool);
        command.arg("bench").args(args).arg("--json");
        for endpoint in endpoints {
            command.args(["--endpoint", endpoint]);
        }
        for pid in pids {
            command.args(["--pid", &pid.to_string()]);
        }
        Self { command, args: args.join(" "), start_ms: f64::NAN, allows_errors: false }
    }

    #[must_use]
    pub fn seconds(mut self, seconds: f64) -> Self {
        self.command.args(["--seconds", &seconds.to_string()]);
        self
    }

    /// Makes the run succeed even if requests fail.
    #[must_use]
    pub fn allowing_errors(self) -> Self {
        Self { allows_errors: true, ..self }
    }

    /// Runs the load tool on the given kind of simulated machine.
    #[must_use]
    pub fn from(mut self, machine: Machine) -> Self {
        let mut command = machine.command(self.command.get_program());
        command.args(self.command.get_args());
        self.command = command;
        self
    }

    fn start(&mut self) -> Result<Child, String> {
        // On a terminal, the tool shows its progress.
        let errors = if std::io::stderr().is_terminal() { Stdio::inherit() } else { Stdio::piped() };
        self.command.stdout(Stdio::piped()).stderr(errors);
        self.command.spawn().map_err(|error| format!("the load tool: {error}"))
    }

    /// Runs the tool and returns its output.
    ///
    /// # Errors
    /// The tool fails.
    pub fn run(mut self) -> Result<Value, String> {
        let child = self.start()?;
        self.result_of(child)
    }

    /// Runs the load tool on a blocking thread, so that other tasks can continue, and returns its output.
    ///
    /// # Errors
    /// The tool fails.
    pub async fn run_in_background(self) -> Result<Value, String> {
        tokio::task::spawn_blocking(|| self.run()).await.map_err(|error| error.to_string())?
    }

    /// Starts the load, and after a warm-up measures it for as long as `action` runs.
    ///
    /// # Errors
    /// The tool or the action fails.
    pub async fn during<T>(
        mut self,
        action: impl Future<Output = Result<T, String>>,
    ) -> Result<(Value, T), String> {
        self.command.arg("--steered").stdin(Stdio::piped());
        let mut child = self.start()?;
        let mut stdin = child.stdin.take().ok_or("the load tool has no input")?;
        tokio::time::sleep(WARM_UP).await;
        stdin.write_all(b"\n").map_err(|error| format!("the load tool: {error}"))?;
        let done = action.await;
        drop(stdin);
        let result = self.result_of(child);
        Ok((result?, done?))
    }

    fn result_of(&self, child: Child) -> Result<Value, String> {
        let output = child.wait_with_output().map_err(|error| format!("the load tool: {error}"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut result: Value = serde_json::from_str(&text).map_err(|error| {
            format!("{}: {error}: {text}{}", self.args, String::from_utf8_lossy(&output.stderr))
        })?;
        if let Some(errors) = find_errors(&result).filter(|_| !self.allows_errors) {
            return Err(format!("{}: requests failed: {errors}", self.args));
        }
        if !output.status.success() && !self.allows_errors {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(format!("{}: {}: {text}{errors}", self.args, output.status));
        }
        result["start_ms"] = json!(self.start_ms);
        Ok(result)
    }
}

/// Returns the first non-empty `errors` object in the load tool's output. `bench kube` has one for each phase and
/// request type.
pub fn find_errors(result: &Value) -> Option<&Value> {
    let top_level =
        result.get("errors").filter(|errors| errors.as_object().is_some_and(|all| !all.is_empty()));
    top_level.or_else(|| result.as_object()?.values().find_map(find_errors))
}

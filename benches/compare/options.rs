//! Parses the command line of the `compare` benchmark.

use crate::other::Other;
use crate::report::Mode;
use crate::summary::THROUGHPUT_SECONDS;
use crate::{disk, floods, servers};

const KNOWN: &str = "--members 1 or 3, --operations, --store, --overwrites, --low-rate, --control-plane, --kubernetes, \
                     --busy-host, --floods, --limits, --large, --compaction, --open, --rejoin, --disk-faults, --proxies, --rounds, \
                     --seconds, --kills, --keys, --compactions, --megabytes, --nodes, --separate-ports, --rate, \
                     --only TEXT, --decklog BINARY, --baseline BINARY, --etcd BINARY, --redraw, --write";

pub struct Options {
    pub mode: Mode,
    /// A measurement that only prints its results. If set, it runs instead of `mode`.
    pub other: Option<Other>,
    pub rounds: usize,
    pub seconds: f64,
    /// How many times the failover cases kill or freeze the leader.
    pub kills: usize,
    /// The number of keys in a full store.
    pub keys: u64,
    /// The number of compactions in a round of `--overwrites`.
    pub compactions: u64,
    /// The size of the store for `--compaction`, `--open` and `--rejoin`. Each has its own default.
    pub megabytes: Option<u64>,
    /// The number of nodes under the real control plane.
    pub nodes: u32,
    /// Whether the store of the real control plane serves gRPC and HTTP on separate ports.
    pub separate_ports: bool,
    /// Puts per second in an open loop.
    pub rate: f64,
    /// Also measure the limits with 4 GiB of data.
    pub large: bool,
    /// Measure only the cases whose names contain this text.
    pub only: Option<String>,
    pub decklog: String,
    /// Another build of Decklog to measure in the same rounds.
    pub baseline: Option<String>,
    /// The path of the etcd binary, which may be any version.
    pub etcd: Option<String>,
    /// Measure nothing. Write all tables and charts again from the figures in benches/results.
    pub redraw: bool,
    /// Publish the results in benches/results, README.md and docs/performance.md.
    pub write: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            mode: Mode::OneMember,
            other: None,
            rounds: 3,
            seconds: 4.0,
            kills: 10,
            keys: 1_000_000,
            compactions: 20,
            megabytes: None,
            nodes: 300,
            separate_ports: false,
            rate: 5000.0,
            large: false,
            only: None,
            decklog: concat!(env!("CARGO_MANIFEST_DIR"), "/target/release/decklog").to_owned(),
            baseline: None,
            etcd: None,
            redraw: false,
            write: false,
        }
    }
}

impl Options {
    /// # Errors
    /// An unknown argument or an invalid value.
    pub fn parse() -> Result<Self, String> {
        let mut options = Self::default();
        let (mut rounds, mut seconds) = (None, None);
        let mut args = std::env::args().skip(1);
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
            match arg.as_str() {
                "--members" => options.mode = mode_of(&value()?)?,
                "--operations" => options.mode = Mode::Operations,
                "--kubernetes" => options.mode = Mode::Kubernetes,
                "--control-plane" => options.mode = Mode::ControlPlane,
                "--busy-host" => options.mode = Mode::BusyHost,
                "--floods" => options.mode = Mode::Floods,
                "--store" => options.mode = Mode::Store,
                "--overwrites" => options.mode = Mode::Overwrites,
                "--low-rate" => options.mode = Mode::LowRate,
                "--limits" => options.mode = Mode::Limits,
                "--large" => options.large = true,
                "--rounds" => rounds = Some(number(&arg, &value()?)?),
                "--seconds" => seconds = Some(number(&arg, &value()?)?),
                "--kills" => options.kills = number(&arg, &value()?)?,
                "--keys" => options.keys = number(&arg, &value()?)?,
                "--compactions" => options.compactions = number(&arg, &value()?)?,
                "--megabytes" => options.megabytes = Some(number(&arg, &value()?)?),
                "--nodes" => options.nodes = number(&arg, &value()?)?,
                "--separate-ports" => options.separate_ports = true,
                "--rate" => options.rate = number(&arg, &value()?)?,
                "--only" => options.only = Some(value()?),
                "--decklog" => options.decklog = servers::absolute(value()?)?,
                "--baseline" => options.baseline = Some(servers::absolute(value()?)?),
                "--etcd" => options.etcd = Some(servers::absolute(value()?)?),
                "--redraw" => options.redraw = true,
                "--write" => options.write = true,
                // Cargo passes `--bench` to every benchmark.
                "--bench" => {}
                _ => {
                    options.other =
                        Some(Other::of(&arg).ok_or(format!("unknown argument {arg}: use {KNOWN}"))?)
                }
            }
        }
        options.rounds = rounds.unwrap_or(if options.mode == Mode::Operations { 1 } else { options.rounds });
        options.seconds = seconds.unwrap_or(match (options.other, options.mode) {
            (None, Mode::OneMember | Mode::ThreeMembers | Mode::LowRate) => THROUGHPUT_SECONDS,
            (None, Mode::Floods) => floods::MIN_SECONDS,
            _ => options.seconds,
        });
        if options.write && (options.only.is_some() || options.baseline.is_some()) {
            return Err("--write cannot be combined with --only or --baseline".to_owned());
        }
        if options.write && options.mode == Mode::Store && options.keys != Self::default().keys {
            return Err("--store --write publishes results for a million keys: omit --keys".to_owned());
        }
        if options.separate_ports
            && (options.write || options.other.is_some() || options.mode != Mode::ControlPlane)
        {
            return Err("--separate-ports requires --control-plane, without --write".to_owned());
        }
        if options.baseline.is_some()
            && (options.other.is_some() || matches!(options.mode, Mode::Floods | Mode::Limits))
        {
            return Err("this measurement does not support --baseline".to_owned());
        }
        if !options.redraw && disk::is_memory(&std::env::temp_dir())? {
            if options.mode != Mode::Limits || options.large {
                return Err("$TMPDIR is in memory, where fsync costs nothing: choose a directory on a disk"
                    .to_owned());
            }
            options.mode = Mode::LimitsInMemory;
        }
        Ok(options)
    }

    /// # Errors
    /// No etcd is chosen or installed.
    pub fn etcd(&self) -> Result<String, String> {
        self.etcd.clone().map_or_else(|| servers::find_binary("etcd", "etcd"), Ok)
    }

    /// Whether to measure the case with this name.
    pub fn wants(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| name.contains(only.as_str()))
    }
}

fn mode_of(text: &str) -> Result<Mode, String> {
    match text {
        "1" => Ok(Mode::OneMember),
        "3" => Ok(Mode::ThreeMembers),
        _ => Err(format!("--members {text}: use 1 or 3")),
    }
}

fn number<T: std::str::FromStr<Err: std::fmt::Display>>(flag: &str, text: &str) -> Result<T, String> {
    if !text.parse().is_ok_and(|number: f64| number.is_finite() && number > 0.0) {
        return Err(format!("{flag} {text}: use a positive number"));
    }
    text.parse().map_err(|error| format!("{flag} {text}: {error}"))
}

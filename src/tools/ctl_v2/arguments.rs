//! The command line of the v2 etcdctl. Global flags come before the command.

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::config::parse_duration;
use crate::net::tls::TlsArguments;
use crate::tools::help_text::examples;

/// Read and write keys with the v2 API. The server must run with --enable-v2.
#[derive(Parser)]
#[command(name = "etcdctl", no_binary_name = true, args_override_self = true)]
#[command(after_help = examples(&["ETCDCTL_API=2 etcdctl get /app/mode"]))]
pub(super) struct V2Arguments {
    /// Print each request as a curl command.
    #[arg(long)]
    pub debug: bool,
    /// Use only the specified endpoints instead of the members' advertised URLs.
    #[arg(long, help_heading = TlsArguments::HELP_HEADING)]
    pub no_sync: bool,
    /// Output format.
    #[arg(long, short, value_enum, default_value = "simple")]
    pub output: V2Format,
    /// Comma-separated endpoints. Default: http://127.0.0.1:2379,http://127.0.0.1:4001
    #[arg(long, help_heading = TlsArguments::HELP_HEADING)]
    pub endpoints: Option<String>,
    #[arg(long, hide = true)]
    pub endpoint: Option<String>,
    #[arg(long, short = 'C', hide = true)]
    pub peers: Option<String>,
    #[arg(long, short = 'D', hide = true)]
    pub discovery_srv: Option<String>,
    /// Client certificate.
    #[arg(long, help_heading = TlsArguments::HELP_HEADING)]
    pub cert_file: Option<String>,
    /// Private key for --cert-file.
    #[arg(long, help_heading = TlsArguments::HELP_HEADING)]
    pub key_file: Option<String>,
    /// CA bundle for verifying server certificates.
    #[arg(long, help_heading = TlsArguments::HELP_HEADING)]
    pub ca_file: Option<String>,
    /// User as name:password. Prompts for the password if it is omitted.
    #[arg(long, short, help_heading = TlsArguments::HELP_HEADING)]
    pub username: Option<String>,
    /// Timeout per endpoint. 0 disables it.
    #[arg(long, default_value = "2s", value_parser = duration, help_heading = TlsArguments::HELP_HEADING)]
    pub timeout: Duration,
    /// Timeout for the whole command, except watch.
    #[arg(long, default_value = "5s", value_parser = duration, help_heading = TlsArguments::HELP_HEADING)]
    pub total_timeout: Duration,
    /// Print the version.
    #[arg(long, short)]
    pub version: bool,
    #[command(subcommand)]
    pub command: Option<KeyCommand>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum V2Format {
    Simple,
    Extended,
    Json,
}

#[derive(Subcommand)]
pub(super) enum KeyCommand {
    /// Write a key.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl set /app/mode live --ttl 60"]))]
    Set {
        #[command(flatten)]
        given: FileArguments,
        /// Write only if the key has this value.
        #[arg(long, default_value = "")]
        swap_with_value: String,
        /// Write only if the key was last modified at this index.
        #[arg(long, default_value_t = 0)]
        swap_with_index: u64,
    },
    /// Print the value of a key.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl get /app/mode"]))]
    Get {
        key: Option<String>,
        /// Sort the result.
        #[arg(long)]
        sort: bool,
        /// Use a quorum read.
        #[arg(long, short)]
        quorum: bool,
    },
    /// Create a key if it does not exist.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl mk /app/mode live"]))]
    Mk {
        #[command(flatten)]
        given: FileArguments,
        /// Create a sequentially numbered key in the directory KEY.
        #[arg(long)]
        in_order: bool,
    },
    /// Update an existing key.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl update /app/mode test"]))]
    Update(FileArguments),
    /// Delete a key or a directory.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl rm /app/mode"]))]
    Rm {
        key: Option<String>,
        /// Allow deleting an empty directory.
        #[arg(long)]
        dir: bool,
        /// Delete a directory and all its keys.
        #[arg(long, short)]
        recursive: bool,
        /// Delete only if the key has this value.
        #[arg(long, default_value = "")]
        with_value: String,
        /// Delete only if the key was last modified at this index.
        #[arg(long, default_value_t = 0)]
        with_index: u64,
    },
    /// List a directory.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl ls /app --recursive"]))]
    Ls {
        #[arg(default_value = "/")]
        key: String,
        /// Sort by name.
        #[arg(long)]
        sort: bool,
        /// List subdirectories recursively.
        #[arg(long, short)]
        recursive: bool,
        /// Append a slash to directory names.
        #[arg(short = 'p')]
        slash: bool,
        /// Use a quorum read.
        #[arg(long, short)]
        quorum: bool,
    },
    /// Create a directory.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl mkdir /app"]))]
    Mkdir(DirectoryArguments),
    /// Create a directory, replacing any key with that name.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl setdir /app"]))]
    Setdir(DirectoryArguments),
    /// Change the TTL of a directory.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl updatedir /app --ttl 60"]))]
    Updatedir(DirectoryArguments),
    /// Delete an empty directory or a key.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl rmdir /app"]))]
    Rmdir { key: Option<String> },
    /// Wait for a change and print it.
    #[command(after_help = examples(&["ETCDCTL_API=2 etcdctl watch /app --recursive --forever"]))]
    Watch {
        key: Option<String>,
        /// Keep watching after the first change.
        #[arg(long, short)]
        forever: bool,
        /// Start at the first change after this index.
        #[arg(long, default_value_t = 0)]
        after_index: u64,
        /// Also watch all keys under KEY.
        #[arg(long, short)]
        recursive: bool,
    },
}

#[derive(Args)]
pub(super) struct FileArguments {
    pub key: Option<String>,
    /// Value to write. Read from standard input if omitted.
    pub value: Option<String>,
    /// Key TTL in seconds. 0 means no expiry.
    #[arg(long, default_value_t = 0)]
    pub ttl: u64,
}

#[derive(Args)]
pub(super) struct DirectoryArguments {
    pub key: Option<String>,
    /// Directory TTL in seconds. 0 means no expiry.
    #[arg(long, default_value_t = 0)]
    pub ttl: u64,
}

/// Returns the flag's value, or the environment variable's value if the flag is not set. An empty value counts as not
/// set.
pub(super) fn flag_or_env(flag: &Option<String>, variable: &str) -> Option<String> {
    flag.clone().into_iter().chain(std::env::var(variable).ok()).find(|value| !value.is_empty())
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("expected a duration such as 500ms or 2s")
}

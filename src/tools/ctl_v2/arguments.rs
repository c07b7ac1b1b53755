//! The command line of the v2 etcdctl. Global flags come before the command.

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::config::parse_duration;

/// Reads and writes keys with the v2 API. The server needs --enable-v2.
#[derive(Parser)]
#[command(name = "etcdctl", no_binary_name = true, args_override_self = true)]
pub(super) struct V2Arguments {
    /// Print each request as a curl command.
    #[arg(long)]
    pub debug: bool,
    /// Use the given endpoints, not those that the members advertise.
    #[arg(long)]
    pub no_sync: bool,
    /// Format of the output.
    #[arg(long, short, value_enum, default_value = "simple")]
    pub output: V2Format,
    /// URLs of members, separated by commas. Default: http://127.0.0.1:2379,http://127.0.0.1:4001
    #[arg(long)]
    pub endpoints: Option<String>,
    #[arg(long, hide = true)]
    pub endpoint: Option<String>,
    #[arg(long, short = 'C', hide = true)]
    pub peers: Option<String>,
    #[arg(long, short = 'D', hide = true)]
    pub discovery_srv: Option<String>,
    /// Client certificate.
    #[arg(long)]
    pub cert_file: Option<String>,
    /// Private key of --cert-file.
    #[arg(long)]
    pub key_file: Option<String>,
    /// CAs that sign the certificates of servers.
    #[arg(long)]
    pub ca_file: Option<String>,
    /// User, as name:password. Asks for a missing password.
    #[arg(long, short)]
    pub username: Option<String>,
    /// Time limit for each endpoint; 0 for none.
    #[arg(long, default_value = "2s", value_parser = duration)]
    pub timeout: Duration,
    /// Time limit for the command, except for watch.
    #[arg(long, default_value = "5s", value_parser = duration)]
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
    Set {
        #[command(flatten)]
        given: FileArguments,
        /// Only if the key has this value.
        #[arg(long, default_value = "")]
        swap_with_value: String,
        /// Only if the key was last changed at this index.
        #[arg(long, default_value_t = 0)]
        swap_with_index: u64,
    },
    /// Print the value of a key.
    Get {
        key: Option<String>,
        /// Ask for a sorted answer.
        #[arg(long)]
        sort: bool,
        /// Confirm the answer with a majority.
        #[arg(long, short)]
        quorum: bool,
    },
    /// Write a key that does not exist.
    Mk {
        #[command(flatten)]
        given: FileArguments,
        /// KEY is a directory, and the new key gets the next number in it.
        #[arg(long)]
        in_order: bool,
    },
    /// Write a key that exists.
    Update(FileArguments),
    /// Delete a key or a directory.
    Rm {
        key: Option<String>,
        /// Also delete an empty directory.
        #[arg(long)]
        dir: bool,
        /// Also delete a directory with all its keys.
        #[arg(long, short)]
        recursive: bool,
        /// Only if the key has this value.
        #[arg(long, default_value = "")]
        with_value: String,
        /// Only if the key was last changed at this index.
        #[arg(long, default_value_t = 0)]
        with_index: u64,
    },
    /// List a directory.
    Ls {
        #[arg(default_value = "/")]
        key: String,
        /// Sort by name.
        #[arg(long)]
        sort: bool,
        /// Also list its subdirectories.
        #[arg(long, short)]
        recursive: bool,
        /// End the names of directories with a slash.
        #[arg(short = 'p')]
        slash: bool,
        /// Confirm the answer with a majority.
        #[arg(long, short)]
        quorum: bool,
    },
    /// Create a directory.
    Mkdir(DirectoryArguments),
    /// Create a directory, also in the place of a key.
    Setdir(DirectoryArguments),
    /// Change the TTL of a directory.
    Updatedir(DirectoryArguments),
    /// Delete an empty directory, or a key.
    Rmdir { key: Option<String> },
    /// Wait for a change, and print it.
    Watch {
        key: Option<String>,
        /// Continue after the first change.
        #[arg(long, short)]
        forever: bool,
        /// Begin with the first change after this index.
        #[arg(long, default_value_t = 0)]
        after_index: u64,
        /// Also watch all keys below KEY.
        #[arg(long, short)]
        recursive: bool,
    },
}

#[derive(Args)]
pub(super) struct FileArguments {
    pub key: Option<String>,
    /// Default: standard input.
    pub value: Option<String>,
    /// Seconds until the key expires; 0 for never.
    #[arg(long, default_value_t = 0)]
    pub ttl: u64,
}

#[derive(Args)]
pub(super) struct DirectoryArguments {
    pub key: Option<String>,
    /// Seconds until the directory expires; 0 for never.
    #[arg(long, default_value_t = 0)]
    pub ttl: u64,
}

/// The value of a flag, or else that of its variable. An empty one counts as not set.
pub(super) fn flag_or(flag: &Option<String>, variable: &str) -> Option<String> {
    flag.clone().into_iter().chain(std::env::var(variable).ok()).find(|value| !value.is_empty())
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("write a duration such as 500ms or 2s")
}

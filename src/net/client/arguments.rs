//! etcdctl's connection flags and their environment variables.

use std::io;
use std::time::Duration;

use clap::{Arg, Args};

use super::access::{AccessArguments, or_forever};
use super::{ClientSettings, Error, EtcdClient};
use crate::config::{parse_command_time, parse_duration};
use crate::net::proxy::Proxy;
use crate::net::tls::TlsArguments;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum keepalive interval, as in Go's client. etcd closes connections that send pings too often.
const MIN_KEEPALIVE_TIME: Duration = Duration::from_secs(10);

#[derive(Args, Clone)]
pub(crate) struct ConnectionArguments {
    #[command(flatten)]
    pub(crate) access: AccessArguments,
    /// Idle time before a keepalive ping. Values below 10s are raised to 10s; 0 disables pings.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_KEEPALIVE_TIME"), value_name = "TIME")]
    #[arg(value_parser = parse_command_time, default_value = "2s")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    keepalive_time: Duration,
    /// Timeout for a keepalive ping.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_KEEPALIVE_TIMEOUT"), value_name = "TIME")]
    #[arg(value_parser = parse_command_time, default_value = "6s")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    keepalive_timeout: Duration,
    /// Maximum request size. 0 means 2 MiB.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_MAX_REQUEST_BYTES"), value_name = "BYTES", default_value_t = 0)]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    max_request_bytes: i64,
    /// Maximum response size. 0 means 2 GiB.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_MAX_RECV_BYTES"), value_name = "BYTES", default_value_t = 0)]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub(crate) max_recv_bytes: i64,
}

impl ConnectionArguments {
    /// Creates a client whose calls are limited by `--command-timeout`. If a user is given without a password, `prompt`
    /// is called to read one.
    pub(crate) async fn client(
        &self,
        prompt: impl FnOnce(&str) -> io::Result<String>,
    ) -> Result<EtcdClient, Error> {
        let mut channel = self.access.channel()?;
        let endpoints = self.access.servers().await?;
        channel.proxy = Proxy::from_env();
        let keepalive = (self.keepalive_time.max(MIN_KEEPALIVE_TIME), or_forever(self.keepalive_timeout));
        channel.keepalive = (!self.keepalive_time.is_zero()).then_some(keepalive);
        let given = |bytes: i64| usize::try_from(bytes).ok().filter(|bytes| *bytes > 0);
        let (request, response) = (given(self.max_request_bytes), given(self.max_recv_bytes));
        if let Some((request, response)) =
            request.zip(response).filter(|(request, response)| request > response)
        {
            return Err(Error::Limits { response, request });
        }
        let mut settings = ClientSettings::new(channel, self.access.identity(prompt)?);
        settings.max_request_bytes = request.unwrap_or(settings.max_request_bytes);
        settings.max_response_bytes = response.unwrap_or(settings.max_response_bytes);
        let limit = self.access.command_timeout.unwrap_or(COMMAND_TIMEOUT);
        Ok(EtcdClient::new(settings, &endpoints)?.with_timeout(Some(limit)))
    }

    /// Makes a duration flag require one of Go's units, as etcdctl does. Other flags are returned unchanged.
    pub(crate) fn require_go_duration(flag: Arg) -> Arg {
        let is_time = flag.get_value_names().is_some_and(|names| names.iter().any(|name| name == "TIME"));
        if is_time { flag.value_parser(go_duration) } else { flag }
    }
}

pub(crate) fn go_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| match text.parse::<u64>() {
        Ok(_) => format!("time: missing unit in duration {text:?}"),
        Err(_no_number) => format!("time: invalid duration {text:?}"),
    })
}

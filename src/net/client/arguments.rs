//! etcdctl's flags for a connection, with their variables.

use std::io;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::endpoints::{self, EndpointOrigin};
use super::{ChannelOptions, ClientIdentity, ClientSettings, Error, EtcdClient};
use crate::config::parse_duration;
use crate::net::login::UserArguments;
use crate::net::proxy::Proxy;
use crate::net::srv;
use crate::net::tls::TlsArguments;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// As in Go's client. etcd closes a connection with frequent pings.
const MIN_KEEPALIVE_TIME: Duration = Duration::from_secs(10);
/// Replaces a time limit of 0.
const FOREVER: Duration = Duration::from_secs(1 << 30);

#[derive(Args, Clone)]
pub(crate) struct ConnectionArguments {
    #[command(flatten)]
    origin: EndpointOrigin,
    /// Servers, separated by commas. The first one that answers and has a leader is used.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_ENDPOINTS"), value_name = "URLS")]
    #[arg(value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    /// Domain whose SRV records name the servers.
    #[arg(short, long, env = TlsArguments::variable("ETCDCTL_DISCOVERY_SRV"), value_name = "DOMAIN")]
    pub(crate) discovery_srv: Option<String>,
    /// Suffix of the service in these records.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_DISCOVERY_SRV_NAME"), value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// Set this to false to use only records for TLS, and only certificates for the domain.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_INSECURE_DISCOVERY"), value_parser = BoolishValueParser::new())]
    #[arg(action = ArgAction::Set, default_value = "true")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: bool,
    /// Set this to false to use TLS without another TLS flag.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_INSECURE_TRANSPORT"), value_parser = BoolishValueParser::new())]
    #[arg(action = ArgAction::Set, default_value = "true")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) insecure_transport: bool,
    #[command(flatten)]
    pub(crate) tls: TlsArguments,
    #[command(flatten)]
    pub(crate) user: UserArguments,
    /// JSON Web Token to send instead of logging in.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_AUTH_JWT_TOKEN"), hide_env_values = true, value_name = "TOKEN")]
    pub(crate) auth_jwt_token: Option<String>,
    /// Time limit for one attempt to connect, and for the first login.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_DIAL_TIMEOUT"), value_name = "TIME")]
    #[arg(value_parser = duration, default_value = "2s")]
    dial_timeout: Duration,
    /// Time limit for a request. By default, short requests have 5s, and the others have none.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_COMMAND_TIMEOUT"), value_name = "TIME", value_parser = duration)]
    pub(crate) command_timeout: Option<Duration>,
    /// Silence after which the server gets a ping. At least 10s are used; 0 turns pings off.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_KEEPALIVE_TIME"), value_name = "TIME")]
    #[arg(value_parser = duration, default_value = "2s")]
    keepalive_time: Duration,
    /// Time limit for the answer to a ping.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_KEEPALIVE_TIMEOUT"), value_name = "TIME")]
    #[arg(value_parser = duration, default_value = "6s")]
    keepalive_timeout: Duration,
    /// Size of the largest request. 0 means 2 MiB.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_MAX_REQUEST_BYTES"), value_name = "BYTES", default_value_t = 0)]
    max_request_bytes: i64,
    /// Size of the largest response. 0 means 2 GiB.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_MAX_RECV_BYTES"), value_name = "BYTES", default_value_t = 0)]
    max_recv_bytes: i64,
}

impl ConnectionArguments {
    /// A client whose calls have the command timeout. `ask` gets a prompt, if the user has no password.
    pub(crate) async fn client(
        &self,
        ask: impl FnOnce(&str) -> io::Result<String>,
    ) -> Result<EtcdClient, Error> {
        let domain = self.origin.domain(self.discovery_srv.as_deref());
        let endpoints = match domain {
            Some(domain) => self.discover(domain).await?,
            None => endpoints::trimmed(&self.endpoints),
        };
        let mut channel = ChannelOptions::of_flags(&self.tls)?;
        channel.server_name = domain.filter(|_| !self.insecure_discovery).map(str::to_owned);
        channel.asks_for_tls |= !self.insecure_transport || channel.server_name.is_some();
        channel.proxy = Proxy::of_environment();
        channel.dial_timeout = or_forever(self.dial_timeout);
        let keepalive = (self.keepalive_time.max(MIN_KEEPALIVE_TIME), or_forever(self.keepalive_timeout));
        channel.keepalive = (!self.keepalive_time.is_zero()).then_some(keepalive);
        let given = |bytes: i64| usize::try_from(bytes).ok().filter(|bytes| *bytes > 0);
        let (request, response) = (given(self.max_request_bytes), given(self.max_recv_bytes));
        if let Some((request, response)) =
            request.zip(response).filter(|(request, response)| request > response)
        {
            return Err(Error::Limits { response, request });
        }
        let mut settings = ClientSettings::new(channel, self.identity(ask)?);
        settings.max_request_bytes = request.unwrap_or(settings.max_request_bytes);
        settings.max_response_bytes = response.unwrap_or(settings.max_response_bytes);
        let limit = self.command_timeout.unwrap_or(COMMAND_TIMEOUT);
        Ok(EtcdClient::new(settings, &endpoints)?.with_limit(Some(limit)))
    }

    fn identity(&self, ask: impl FnOnce(&str) -> io::Result<String>) -> Result<ClientIdentity, Error> {
        if let Some(token) = self.auth_jwt_token.as_ref().filter(|token| !token.is_empty()) {
            return token.parse().map(ClientIdentity::Token).map_err(|_no_header| Error::Token);
        }
        let Some((name, password)) = self.user.split() else { return Ok(ClientIdentity::Anonymous) };
        let is_missing = password.is_empty() && self.user.user.as_deref() == Some(name);
        let password =
            if is_missing { ask("Password: ").map_err(Error::Password)? } else { password.to_owned() };
        if name.is_empty() || password.is_empty() {
            return Ok(ClientIdentity::Anonymous);
        }
        Ok(ClientIdentity::User { name: name.to_owned(), password })
    }

    async fn discover(&self, domain: &str) -> Result<Vec<String>, Error> {
        let suffix = self.discovery_srv_name.as_ref().filter(|name| !name.is_empty());
        let suffix = suffix.map(|name| format!("-{name}")).unwrap_or_default();
        let services = [("etcd-client-ssl", "https"), ("etcd-client", "http")];
        let (mut endpoints, mut failed) = (Vec::new(), Vec::new());
        for (service, scheme) in
            services.iter().filter(|(_, scheme)| self.insecure_discovery || *scheme == "https")
        {
            let name = format!("_{service}{suffix}._tcp.{domain}");
            match srv::search(&name).await {
                Ok(records) => {
                    endpoints.extend(records.iter().map(|(host, port)| format!("{scheme}://{host}:{port}")));
                }
                Err(why) => failed.push(format!("{name}: {why}")),
            }
        }
        if endpoints.is_empty() { Err(Error::Dns(failed.join(" and "))) } else { Ok(endpoints) }
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| match text.parse::<u64>() {
        Ok(_) => format!("time: missing unit in duration {text:?}"),
        Err(_no_number) => format!("time: invalid duration {text:?}"),
    })
}

fn or_forever(limit: Duration) -> Duration {
    if limit.is_zero() { FOREVER } else { limit }
}

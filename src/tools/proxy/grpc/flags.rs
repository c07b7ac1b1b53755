//! The flags of `grpc-proxy`, which match those of etcd 3.5 to 3.7. Each flag is implemented, rejected, or ignored with
//! a warning.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use crate::config::{NamedFile, Setting, TlsConfig};
use crate::net::Tls;
use crate::net::client::{ChannelOptions, go_duration};
use crate::net::tls::{self, TlsArguments};
use crate::tools::help_text::examples;
use crate::tools::proxy::endpoints::EndpointFlags;
use crate::tools::proxy::{Error, Verb};

const MEMBERS: &str = "Member connection options";
const CLIENTS: &str = "Client connection options";

const EXAMPLE: &str = "decklog grpc-proxy start --endpoints db-0:2379,db-1:2379,db-2:2379 --namespace app/";

/// Forward gRPC requests to the members of a Decklog or etcd cluster
#[derive(Parser)]
#[command(name = "decklog grpc-proxy", bin_name = "decklog grpc-proxy")]
#[command(after_help = examples(&[EXAMPLE]))]
#[command(mut_subcommand("start", |start| start.after_help(examples(&[EXAMPLE]))))]
pub(super) struct Flags {
    #[command(subcommand)]
    _verb: Verb,
    #[command(flatten)]
    pub members: EndpointFlags,
    /// Key prefix for KV and Watch requests. This does not provide access control
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub namespace: String,
    /// Client URL to return as the member list; if empty, the actual members are returned [default: --listen-addr]
    #[arg(long, value_name = "URL")]
    advertise_client_url: Option<String>,
    /// Additional listener for /health and /metrics, such as http://0.0.0.0:9090
    #[arg(long, value_name = "URL", default_value = "", hide_default_value = true, value_parser = metrics_url)]
    pub metrics_addr: MetricsUrl,
    /// Maximum request size
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 20)]
    max_send_bytes: i64,
    /// Maximum response size
    #[arg(long, value_name = "BYTES", default_value_t = i32::MAX.into())]
    max_recv_bytes: i64,
    /// Enable debug logging
    #[arg(long)]
    pub debug: bool,

    /// CA bundle for verifying member certificates
    #[arg(long, value_name = "FILE", help_heading = MEMBERS)]
    cacert: Option<String>,
    /// Client certificate to present to members. It must not have a Common Name
    #[arg(long, value_name = "FILE", help_heading = MEMBERS)]
    cert: Option<String>,
    /// Private key for --cert
    #[arg(long, value_name = "FILE", help_heading = MEMBERS)]
    key: Option<String>,
    /// Skip verification of member certificates
    #[arg(long, help_heading = MEMBERS)]
    insecure_skip_tls_verify: bool,
    /// Interval between keepalive pings to members, at least 10s; 0 disables them
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = go_duration, help_heading = MEMBERS)]
    dial_keepalive_time: Duration,
    /// Timeout for a keepalive ping to a member
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = go_duration, help_heading = MEMBERS)]
    dial_keepalive_timeout: Duration,
    /// Send keepalive pings even when there are no active requests
    #[arg(long, help_heading = MEMBERS)]
    pub permit_without_stream: bool,

    /// Server certificate to present to clients
    #[arg(long, value_name = "FILE", help_heading = CLIENTS)]
    cert_file: Option<String>,
    /// Private key for --cert-file
    #[arg(long, value_name = "FILE", help_heading = CLIENTS)]
    key_file: Option<String>,
    /// Require client certificates signed by these CAs (mTLS)
    #[arg(long, value_name = "FILE", help_heading = CLIENTS)]
    trusted_ca_file: Option<String>,
    /// Revocation list for client certificates
    #[arg(long, value_name = "FILE", help_heading = CLIENTS)]
    client_crl_file: Option<String>,
    /// Use a self-signed certificate
    #[arg(long, help_heading = CLIENTS)]
    auto_tls: bool,
    /// Directory for the self-signed certificate
    #[arg(long, value_name = "DIR", default_value = "default.proxy", help_heading = CLIENTS)]
    data_dir: PathBuf,
    /// Validity period of the self-signed certificate [default: 1]
    #[arg(long, value_name = "YEARS", help_heading = CLIENTS)]
    self_signed_cert_validity: Option<String>,
    /// Comma-separated TLS 1.2 cipher suites
    #[arg(long, value_name = "NAMES", help_heading = CLIENTS)]
    listen_cipher_suites: Vec<String>,
    /// Minimum TLS version: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", help_heading = CLIENTS)]
    tls_min_version: Option<String>,
    /// Maximum TLS version: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", help_heading = CLIENTS)]
    tls_max_version: Option<String>,
    /// Interval between keepalive pings to clients; 0 disables them
    #[arg(long, value_name = "TIME", default_value = "2h", value_parser = go_duration, help_heading = CLIENTS)]
    pub grpc_keepalive_interval: Duration,
    /// Timeout for a keepalive ping to a client
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = go_duration, help_heading = CLIENTS)]
    pub grpc_keepalive_timeout: Duration,
    /// Maximum concurrent streams per connection
    #[arg(long, value_name = "COUNT", default_value_t = 65_536, help_heading = CLIENTS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub max_concurrent_streams: u32,

    #[arg(long, hide = true, default_value = "")]
    resolver_prefix: String,
    #[arg(long, hide = true, default_value_t = 0)]
    resolver_ttl: i64,
    #[arg(long, hide = true, default_value = "")]
    experimental_leasing_prefix: String,
    #[arg(long, hide = true)]
    experimental_serializable_ordering: bool,
    #[arg(long, hide = true, default_value = "0", value_parser = go_duration)]
    endpoints_auto_sync_interval: Duration,
    #[arg(long, hide = true, default_value = "0", value_parser = go_duration)]
    grpc_keepalive_min_time: Duration,
    #[arg(long, hide = true)]
    enable_pprof: bool,
    #[arg(long, hide = true)]
    experimental_enable_grpc_logging: bool,
}

/// The scheme of `--metrics-addr`, with its host and port.
#[derive(Clone)]
pub(super) enum MetricsUrl {
    None,
    Plain(String),
    Secure(String),
}

impl Flags {
    pub(super) fn refuse_unsupported(&self) -> Result<(), Error> {
        let no_registry =
            "remove it, and give clients the addresses of all proxies, or one DNS name for them";
        let refused = [
            (!self.resolver_prefix.is_empty(), "--resolver-prefix", no_registry),
            (self.resolver_ttl > 0, "--resolver-ttl", no_registry),
            (
                !self.experimental_leasing_prefix.is_empty(),
                "--experimental-leasing-prefix",
                "this proxy does not cache keys; remove the flag from all proxies at once, or keep etcd's proxy",
            ),
            (
                self.experimental_serializable_ordering,
                "--experimental-serializable-ordering",
                "remove it, and use linearizable reads where revisions must be monotonic",
            ),
        ];
        let found = refused.into_iter().find(|(is_set, ..)| *is_set);
        found.map_or(Ok(()), |(_, flag, remedy)| Err(Error::Refused { flag, remedy }))
    }

    pub(super) fn log_warnings(&self) {
        let ignored = [
            (
                !self.endpoints_auto_sync_interval.is_zero(),
                "--endpoints-auto-sync-interval",
                "list all members in --endpoints; their names are resolved for each connection",
            ),
            (
                !self.grpc_keepalive_min_time.is_zero(),
                "--grpc-keepalive-min-time",
                "clients may ping at any rate",
            ),
            (
                !self.auto_tls && self.data_dir.as_os_str() != "default.proxy",
                "--data-dir",
                "only --auto-tls writes files",
            ),
            (self.enable_pprof, "--enable-pprof", "pprof is specific to Go"),
            (
                self.experimental_enable_grpc_logging,
                "--experimental-enable-grpc-logging",
                "log requests on the members instead",
            ),
        ];
        for (_, flag, why) in ignored.into_iter().filter(|(is_set, ..)| *is_set) {
            tracing::warn!("{flag} has no effect: {why}");
        }
        if self.insecure_skip_tls_verify {
            tracing::warn!(
                "--insecure-skip-tls-verify lets any server act as a member; use it only for tests"
            );
        }
    }

    pub(super) fn has_certificate(&self) -> bool {
        non_empty(&self.cert).is_some()
    }

    /// Returns the client URL that replaces the member list in `MemberList` responses, or `None` if the real members
    /// are listed.
    pub(super) fn advertised(&self) -> Option<&str> {
        Some(self.advertise_client_url.as_deref().unwrap_or(&self.members.listen_addr))
            .filter(|url| !url.is_empty())
    }

    /// Returns the maximum request size and the maximum response size. As in etcd, a flag value of 0 selects the
    /// default of etcd's client.
    pub(super) fn max_bytes(&self) -> [usize; 2] {
        let positive = |bytes: i64| usize::try_from(bytes).ok().filter(|bytes| *bytes > 0);
        [
            positive(self.max_send_bytes).unwrap_or(2 << 20),
            positive(self.max_recv_bytes).unwrap_or(usize::MAX),
        ]
    }

    /// Returns the interval and the timeout for keepalive pings to members. As in Go's gRPC, a nonzero interval is at
    /// least 10 s, because members close a connection that pings too often.
    pub(super) fn member_keepalive(&self) -> (Duration, Duration) {
        let or = |time: Duration, default| if time.is_zero() { Duration::from_secs(default) } else { time };
        let minimum = Duration::from_secs(if self.dial_keepalive_time.is_zero() { 0 } else { 10 });
        (self.dial_keepalive_time.max(minimum), or(self.dial_keepalive_timeout, 20))
    }

    /// Loads the TLS files for connections to members, and rejects a client certificate that has a Common Name.
    pub(super) fn member_options(&self) -> Result<ChannelOptions, Error> {
        let [cacert, cert, key] =
            [&self.cacert, &self.cert, &self.key].map(|path| non_empty(path).map(PathBuf::from));
        if cert.is_some() != key.is_some() {
            return Err(Error::Refused { flag: "--cert or --key alone", remedy: "set both" });
        }
        let flags =
            TlsArguments { cacert, cert, key, insecure_skip_tls_verify: self.insecure_skip_tls_verify };
        let options = ChannelOptions::from_flags(&flags)?;
        let Some(path) = flags.cert else { return Ok(options) };
        // Also look for a Common Name by parsing the certificate file directly. The loaded certificate reports it only
        // in the usual encodings, but etcd reads others as well.
        let file = tls::files::certificates(&NamedFile { path, setting: Setting::flag("cert") });
        let in_file = file.map_err(tls::Error::from)?.first().and_then(|first| {
            let (_, certificate) = x509_parser::parse_x509_certificate(first).ok()?;
            let name = certificate.subject().iter_common_name().last()?;
            Some(String::from_utf8_lossy(name.as_slice()).into_owned())
        });
        let loaded =
            options.tls().own_certificates().into_iter().map(|(_, loaded_cert)| loaded_cert.common_name);
        let name = loaded.chain(in_file).find(|name| !name.is_empty());
        name.map_or(Ok(options), |name| Err(Error::CommonName(name)))
    }

    /// Loads the TLS files for the client listener on `address`. Returns `None` if the proxy does not serve TLS.
    pub(super) fn client_tls(&self, address: SocketAddr) -> Result<Option<Tls>, Error> {
        let suites = Some(self.listen_cipher_suites.join(","));
        let auto = self.auto_tls.then(|| "true".to_owned());
        let files = [
            ("cert-file", &self.cert_file),
            ("key-file", &self.key_file),
            ("trusted-ca-file", &self.trusted_ca_file),
            ("auto-tls", &auto),
        ];
        let details = [
            ("client-crl-file", &self.client_crl_file),
            ("self-signed-cert-validity", &self.self_signed_cert_validity),
            ("listen-cipher-suites", &suites),
            ("tls-min-version", &self.tls_min_version),
            ("tls-max-version", &self.tls_max_version),
        ];
        let [files, details] = [&files[..], &details[..]].map(|flags| {
            flags.iter().filter_map(|(name, value)| Some((*name, non_empty(value)?))).collect::<Vec<_>>()
        });
        if files.is_empty() && !matches!(self.metrics_addr, MetricsUrl::Secure(_)) {
            details.iter().for_each(|(name, _)| tracing::warn!("--{name} has no effect without --cert-file"));
            return Ok(None);
        }
        let (config, warnings) = TlsConfig::for_proxy(&[files, details].concat(), &self.data_dir, address)?;
        let tls = Tls::load(config)?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(Some(tls))
    }
}

/// Treats an empty flag value as not set, because configuration templates often leave flags empty.
fn non_empty(value: &Option<String>) -> Option<&str> {
    value.as_deref().filter(|value| !value.is_empty())
}

fn metrics_url(text: &str) -> Result<MetricsUrl, &'static str> {
    match text.trim_end_matches('/').split_once("://") {
        None if text.is_empty() => Ok(MetricsUrl::None),
        Some(("http", address)) => Ok(MetricsUrl::Plain(address.to_owned())),
        Some(("https", address)) => Ok(MetricsUrl::Secure(address.to_owned())),
        _ => Err("expected http://HOST:PORT or https://HOST:PORT"),
    }
}

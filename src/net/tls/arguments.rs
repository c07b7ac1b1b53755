//! The TLS flags of the command-line tools. The flags and their environment variables are named as in etcdctl.

use std::path::PathBuf;

use clap::Args;
use clap::builder::BoolishValueParser;

use super::{Error, Tls};
use crate::config::{KeyPair, NamedFile, Setting, TlsConfig, endpoint_url};
use crate::net::Target;

#[derive(Args, Clone, Debug, Default)]
pub struct TlsArguments {
    /// CA bundle for verifying server certificates. Default: the system trust store.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_CACERT"), value_name = "FILE")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub cacert: Option<PathBuf>,
    /// Client certificate for mTLS.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_CERT"), value_name = "FILE", requires = "key")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub cert: Option<PathBuf>,
    /// Private key for --cert.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_KEY"), value_name = "FILE", requires = "cert")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub key: Option<PathBuf>,
    /// Skip server certificate verification.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_INSECURE_SKIP_TLS_VERIFY"), value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub insecure_skip_tls_verify: bool,
}

impl TlsArguments {
    /// The heading of all connection flags in `--help`. Each flag sets it, because the `next_help_heading` of a
    /// flattened struct would also apply to the fields after that struct.
    pub(crate) const HELP_HEADING: &str = "Connection options";

    /// Builds the TLS settings from these flags, and reads the files that they specify.
    ///
    /// # Errors
    /// When a file cannot be used.
    pub fn load(&self) -> Result<Tls, Error> {
        Tls::load(self.config())
    }

    /// Returns `name` for clap to use as a flag's environment variable, or `None` if that variable is set but empty. As
    /// in etcdctl, an empty variable counts as unset.
    pub(crate) fn variable(name: &'static str) -> Option<&'static str> {
        std::env::var_os(name).is_none_or(|value| !value.is_empty()).then_some(name)
    }

    /// Checks whether any of the TLS flags is set.
    pub(crate) fn requests_tls(&self) -> bool {
        self.cacert.is_some() || self.cert.is_some() || self.insecure_skip_tls_verify
    }

    pub(in crate::net) fn config(&self) -> TlsConfig {
        let file = |flag, path: &Option<PathBuf>| {
            path.clone().map(|path| NamedFile { path, setting: Setting::flag(flag) })
        };
        let pair = file("cert", &self.cert).zip(file("key", &self.key));
        let pair = pair.map(|(certificate, key)| KeyPair { certificate, key });
        TlsConfig::of_client(file("cacert", &self.cacert), pair, self.insecure_skip_tls_verify)
    }
}

impl Target {
    /// Parses an endpoint by etcdctl's rules. `host:port` and `unix:` endpoints use TLS if `requests_tls` is set; for
    /// the others, the scheme decides. Returns `None` for an unknown scheme, so that a typo does not result in a
    /// plaintext connection.
    pub(crate) fn from_endpoint(endpoint: &str, requests_tls: bool) -> Option<Self> {
        let url = endpoint_url(endpoint, requests_tls);
        match url.split_once(':')? {
            ("unix", path) if requests_tls => Self::of(&format!("unixs:{path}")),
            ("http" | "https" | "unix" | "unixs", _) => Self::of(&url),
            _ => None,
        }
    }
}

//! Suggests the etcd client certificates that kubeadm, k3s or RKE2 keep on this host, after a tool has failed with a
//! TLS error.
//!
//! The suggestion is the same command line with those files. The certificates give full access to Kubernetes' data, so
//! they are never opened unless the user passes them.

use std::ffi::OsString;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::{shell, terminal};

const FLAGS: [&str; 3] = ["--cacert", "--cert", "--key"];
/// Name prefixes of the environment variables that select servers. The suggested command repeats these variables.
const KEPT_VARIABLES: [&str; 4] =
    ["ETCDCTL_ENDPOINT", "ETCDCTL_DISCOVERY_SRV", "ETCDCTL_CLUSTER", "AWS_ENDPOINT_URL"];

struct Distribution {
    name: &'static str,
    /// The directory that identifies this Kubernetes distribution. Users other than root can see that it exists, but
    /// may be unable to enter it.
    dir: &'static str,
    /// The paths for `--cacert`, `--cert` and `--key`, relative to `dir`.
    files: [&'static str; 3],
    /// Where etcd serves its metrics, if its client port does not.
    metrics_url: Option<&'static str>,
}

const RANCHER_FILES: [&str; 3] = ["tls/etcd/server-ca.crt", "tls/etcd/client.crt", "tls/etcd/client.key"];
const RANCHER_METRICS: Option<&str> = Some("http://127.0.0.1:2381");
const DISTRIBUTIONS: [Distribution; 3] = [
    Distribution {
        name: "kubeadm",
        dir: "/etc/kubernetes/pki/etcd",
        files: ["ca.crt", "healthcheck-client.crt", "healthcheck-client.key"],
        metrics_url: None,
    },
    Distribution {
        name: "k3s",
        dir: "/var/lib/rancher/k3s/server",
        files: RANCHER_FILES,
        metrics_url: RANCHER_METRICS,
    },
    Distribution {
        name: "RKE2",
        dir: "/var/lib/rancher/rke2/server",
        files: RANCHER_FILES,
        metrics_url: RANCHER_METRICS,
    },
];

/// Prints the failed command (`binary` and `args`) with the etcd client certificates of each Kubernetes distribution on
/// this host, unless the command already used them.
pub(super) fn suggest(binary: &Path, args: &[OsString]) {
    let words = [binary.as_os_str()].into_iter().chain(args.iter().map(OsString::as_os_str));
    let Some(words) = words.map(|word| word.to_str()).collect::<Option<Vec<_>>>() else { return };
    let needs_metrics =
        words.get(1) == Some(&"doctor") && !words.iter().any(|word| word.starts_with("--metrics-urls"));
    for Distribution { name, dir, files, metrics_url } in DISTRIBUTIONS {
        let files = files.map(|file| format!("{dir}/{file}"));
        let readable = files.each_ref().map(|file| access(file, Access::READ_OK));
        let is_installed =
            Path::new(dir).exists() && readable.iter().all(|it| matches!(it, Ok(()) | Err(Errno::ACCESS)));
        let sudo = if readable.iter().all(Result::is_ok) { "" } else { "sudo " };
        let mut command = env_prefix(std::env::vars_os()) + &with_files(&words, &files);
        command.extend(metrics_url.filter(|_| needs_metrics).map(|url| format!(" --metrics-urls={url}")));
        let is_given = |file: &String| {
            words.iter().any(|word| word.ends_with(file))
                || std::env::vars_os().any(|(_, value)| value == file.as_str())
        };
        let was_tried = files.iter().all(is_given) && !words.iter().any(|word| word.contains("http://"));
        if is_installed && !was_tried {
            terminal::print_stderr(&format!(
                "Found {name} etcd certificates on this host. To use them, run:\n  {sudo}{command}"
            ));
        }
    }
}

/// Returns an `env NAME=VALUE ...` prefix that repeats the variables that select servers. sudo would drop them, and the
/// suggested command would then reach this host's cluster instead of the intended one.
fn env_prefix(all: impl Iterator<Item = (OsString, OsString)>) -> String {
    let settings = all.filter_map(|(name, value)| {
        let (name, value) = (name.to_str()?, value.to_string_lossy());
        let value =
            if name.starts_with("ETCDCTL_") { value.replace("http://", "https://") } else { value.into() };
        KEPT_VARIABLES.iter().any(|start| name.starts_with(start)).then(|| format!("{name}={value}"))
    });
    match shell::command(settings) {
        settings if settings.is_empty() => settings,
        settings => format!("env {settings} "),
    }
}

/// Rewrites a command line to use `https`, and `files` for the certificate flags. Secrets are removed, so the new
/// command prompts for any password.
fn with_files(words: &[&str], files: &[String; 3]) -> String {
    let (options, rest) = words.split_at(words.iter().position(|word| *word == "--").unwrap_or(words.len()));
    let (mut options, mut command) = (options.iter().copied(), Vec::new());
    while let Some(word) = options.next() {
        let (flag, attached) = word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value)));
        let mut value = || attached.or_else(|| options.next()).unwrap_or_default();
        match flag {
            "--cacert" | "--cert" | "--key" | "--password" => _ = value(),
            "--endpoints" | "--endpoint" | "--into" => {
                command.push(format!("{flag}={}", value().replace("http://", "https://")))
            }
            "--user" => command.push(format!("--user={}", value().split(':').next().unwrap_or_default())),
            "--auth-jwt-token" => {
                _ = value();
                command.push(format!("{flag}=..."));
            }
            _ => command.push(word.to_owned()),
        }
    }
    command.extend(FLAGS.iter().zip(files).map(|(flag, file)| format!("{flag}={file}")));
    shell::command(command.iter().map(String::as_str).chain(rest.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_keeps_its_servers_under_sudo() {
        let secret = ("ETCDCTL_PASSWORD".into(), "secret".into());
        assert_eq!(env_prefix([secret.clone()].into_iter()), "");
        let servers = ("ETCDCTL_ENDPOINTS".into(), "http://[::2]:1".into());
        assert_eq!(env_prefix([secret, servers].into_iter()), "env 'ETCDCTL_ENDPOINTS=https://[::2]:1' ");
    }

    #[test]
    fn the_command_is_complete_and_has_no_secret() {
        let files = ["a", "b", "c"].map(String::from);
        for (typed, suggested) in [
            ("d|du|it's $HOME|", r"d du 'it'\''s $HOME' '' FILES"),
            ("d|--cacert|x|--cert=y|--key|z|--keys-only", "d --keys-only FILES"),
            ("d|--into|http://a:1,b:1|--prefix|http://", "d --into=https://a:1,b:1 --prefix http:// FILES"),
            ("d|--user|root:secret|--password=secret", "d --user=root FILES"),
            ("d|--auth-jwt-token|secret|--user", "d --auth-jwt-token=... --user= FILES"),
            ("d|lock|--|run|--key|k", "d lock FILES -- run --key k"),
        ] {
            let words: Vec<_> = typed.split('|').collect();
            assert_eq!(with_files(&words, &files), suggested.replace("FILES", "--cacert=a --cert=b --key=c"));
        }
    }
}

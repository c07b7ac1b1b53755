//! Loads the configuration of this process, including the choices that depend on existing files: the default data
//! directory, and the working directory in a container image whose working directory differs from that of earlier
//! images.

use std::ffi::OsString;
use std::path::Path;

use crate::config::{self, BackupLocation, CertificateSource, Config, Invocation};
use crate::storage::datadir::{self, PathUse};

const CURRENT_DIR: &str = ".";

/// Loads the configuration from the arguments and the environment. `binary` is the path by which the process was
/// started. In a container image, this switches to the working directory of earlier images if the configuration's
/// relative paths match the files there better.
///
/// # Errors
/// See `config::Error`.
pub fn configure(
    binary: &Path,
    args: &[OsString],
    env: &[(OsString, OsString)],
) -> Result<Invocation, config::Error> {
    let default_directory = |name: &str| datadir::default_directory(binary, Path::new(CURRENT_DIR), name);
    let dirs = config::DataDirs { is_initialised: &datadir::is_initialised, default: &default_directory };
    let load = || config::load(args.to_vec(), env, dirs);
    let from_current = load();
    let (Some(former), Ok(current)) = (datadir::former_working_directory(env), std::env::current_dir())
    else {
        return from_current;
    };
    let current_evidence = evidence(&from_current);
    if matches!(from_current, Ok(Invocation::Print(_))) || std::env::set_current_dir(former).is_err() {
        return from_current;
    }
    let mut from_former = load();
    // Return to the image's working directory unless that of earlier images matches the configuration better. Stay in
    // the earlier one if returning fails: a user who may not enter the image's working directory has no files in it
    // either.
    if evidence(&from_former) <= current_evidence && std::env::set_current_dir(&current).is_ok() {
        return from_current;
    }
    if let Ok(Invocation::Serve(config)) = &mut from_former {
        config.warnings.push(format!(
            "relative paths are resolved against {}, as in earlier images, because the member's files are \
             there and not in {}; use absolute paths, including for --data-dir",
            former.display(),
            current.display()
        ));
    }
    from_former
}

/// Scores how well the current working directory matches a configuration: first by the state of the data directory,
/// then by the number of other relative paths that exist.
fn evidence(loaded: &Result<Invocation, config::Error>) -> Option<(PathUse, usize)> {
    let Ok(Invocation::Serve(config)) = loaded else { return None };
    let use_of = |path: &Path| PathUse::of(Path::new(CURRENT_DIR), path);
    let others = other_paths(config).into_iter().filter(|path| path.is_relative());
    Some((use_of(&config.data_dir), others.filter(|path| use_of(path) != PathUse::None).count()))
}

fn other_paths(config: &Config) -> Vec<&Path> {
    let mut paths: Vec<&Path> = config.log.outputs.iter().map(Path::new).collect();
    paths.extend(config.wal_dir.as_deref());
    paths.extend(config.telemetry.audit.iter().map(|audit| Path::new(&audit.output)));
    if let Some(backup) = &config.backup {
        paths.extend(backup.key_file.as_deref());
        if let BackupLocation::Directory(dir) = &backup.location {
            paths.push(dir);
        }
    }
    for tls in [&config.client_tls, &config.peer_tls] {
        if let CertificateSource::Files(pair) = &tls.identity {
            paths.push(&pair.certificate.path);
        }
    }
    paths
}

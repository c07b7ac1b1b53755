//! The `endpoint`, `defrag`, `alarm` and `snapshot save` commands, which inspect and maintain individual members.

use std::path::PathBuf;
use std::time::Instant;

use clap::{Args, Subcommand};
use futures_util::future::join_all;

use super::failure::{CtlResult, Exit, FAILED, INTERRUPTED, exactly, is_refusal};
use super::fields::FieldLines;
use super::json::GoJson;
use super::output::print;
use super::printer::{OutputFormat, Printer};
use super::{Context, logged_in};
use crate::client_error::ClientError;
use crate::net::client::{EtcdClient, NamedMessage, UnaryCall};
use crate::net::tls::TlsArguments;
use crate::tools::help_text::examples;
use crate::tools::{go, snapshot, table, terminal};
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, HashKvRequest, HashKvResponse, MemberListRequest,
    RangeRequest, StatusRequest, StatusResponse,
};

const STATUS_COLUMNS: [&str; 16] = [
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

#[derive(Args)]
pub(super) struct EndpointFlags {
    #[command(subcommand)]
    verb: EndpointVerb,
    /// Query all members at their advertised client URLs.
    #[arg(long, global = true, env = TlsArguments::variable("ETCDCTL_CLUSTER"))]
    cluster: bool,
}

#[derive(Subcommand)]
enum EndpointVerb {
    /// Check that each endpoint serves linearizable reads and has no alarms.
    #[command(after_help = examples(&["etcdctl endpoint health --cluster"]))]
    Health,
    /// Show each endpoint's version, size and raft state.
    #[command(after_help = examples(&["etcdctl endpoint status --cluster -w table"]))]
    Status,
    /// Print the hash of each endpoint's history.
    #[command(after_help = examples(&["etcdctl endpoint hashkv --cluster"]))]
    Hashkv {
        /// Last revision to hash. 0 means the latest.
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

#[derive(Args)]
pub(super) struct EndpointChoice {
    /// Defragment all members, one at a time.
    #[arg(long)]
    cluster: bool,
}

#[derive(Subcommand)]
pub(super) enum AlarmVerb {
    /// List active alarms.
    #[command(after_help = examples(&["etcdctl alarm list"]))]
    List {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Clear all alarms.
    #[command(after_help = examples(&["etcdctl alarm disarm"]))]
    Disarm {
        #[arg(hide = true)]
        words: Vec<String>,
    },
}

#[derive(Subcommand)]
pub(super) enum SnapshotVerb {
    /// Save a snapshot of one endpoint to a file.
    #[command(after_help = examples(&["etcdctl snapshot save snapshot.db"]))]
    Save {
        #[arg(value_name = "FILE")]
        words: Vec<PathBuf>,
    },
    /// Same as "etcdutl snapshot status".
    Status,
    /// Same as "etcdutl snapshot restore".
    Restore,
}

/// An endpoint's address with its client, or with the error that prevented creating the client or logging in.
type Endpoint = (String, CtlResult<EtcdClient>);

struct Health {
    endpoint: String,
    took: String,
    /// Why the endpoint is unhealthy. Empty if the endpoint is healthy.
    error: String,
}

impl EndpointChoice {
    /// Returns an unconnected client for each endpoint. With `--cluster`, the endpoints are the client URLs of all
    /// members.
    async fn clients(&self, context: &Context) -> CtlResult<Vec<Endpoint>> {
        let client = context.unconnected_client().await?;
        let mut endpoints = client.endpoints();
        if self.cluster {
            let client = logged_in(client.clone()).await.map_err(|exit| exit.with_code(FAILED))?;
            let list = client.call(MemberListRequest { linearizable: true }).await.map_err(|error| {
                let text = "failed to fetch endpoints from etcd cluster member list";
                Exit::from(error).map_text(|why| format!("{text}: {why}"))
            })?;
            endpoints = list.members.into_iter().flat_map(|member| member.client_ur_ls).collect();
        }
        Ok(endpoints
            .iter()
            .map(|endpoint| (endpoint.clone(), client.for_endpoint(endpoint).map_err(Exit::from)))
            .collect())
    }
}

async fn log_in((endpoint, client): Endpoint) -> Endpoint {
    (endpoint, async { logged_in(client?).await }.await)
}

/// Logs in to all endpoints concurrently. A failed login is recorded as that endpoint's error, and fails the whole
/// command only if every endpoint has failed.
async fn log_in_to_all(endpoints: Vec<Endpoint>) -> CtlResult<Vec<Endpoint>> {
    let mut endpoints = join_all(endpoints.into_iter().map(log_in)).await;
    if !endpoints.is_empty() && endpoints.iter().all(|(_, client)| client.is_err()) {
        endpoints.remove(0).1?;
    }
    Ok(endpoints)
}

impl EndpointFlags {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let (clients, printer) =
            (EndpointChoice { cluster: self.cluster }.clients(context).await?, context.printer);
        match self.verb {
            EndpointVerb::Health => print_health(printer, &join_all(clients.into_iter().map(health)).await),
            EndpointVerb::Status => {
                let (found, failed) = call_all(clients, StatusRequest {}, "status").await?;
                let rows: Vec<_> = found.iter().map(status_row).collect();
                let output = printer
                    .output()
                    .json(|out| by_endpoint(out, "Status", &found))
                    .rows(&STATUS_COLUMNS, &rows);
                let printed =
                    output.fields(|out| found.iter().for_each(|one| status_fields(out, one))).print();
                failed.map_or(printed, |_| Err(Exit::quiet(FAILED)))
            }
            EndpointVerb::Hashkv { rev } => {
                let (found, failed) = call_all(clients, HashKvRequest { revision: rev }, "hash").await?;
                let printed = print_hashes(printer, &found);
                failed.map_or(printed, |why| Err(Exit::new(FAILED, why)))
            }
        }
    }
}

/// Sends a request to all endpoints concurrently, and prints each failure. Returns the successful responses and the
/// message of the last failure.
async fn call_all<C: UnaryCall + Copy>(
    clients: Vec<Endpoint>,
    request: C,
    subject: &str,
) -> CtlResult<(Vec<(String, C::Response)>, Option<String>)> {
    let call_one = async |(endpoint, client): Endpoint| {
        (endpoint, async { Ok::<_, Exit>(client?.call(request).await?) }.await)
    };
    let (mut found, mut failed) = (Vec::new(), None);
    for result in join_all(log_in_to_all(clients).await?.into_iter().map(call_one)).await {
        match result {
            (endpoint, Ok(response)) => found.push((endpoint, response)),
            (endpoint, Err(exit)) => {
                let why = failed.insert(exit.into_text());
                terminal::print_stderr(&format!(
                    "Failed to get the {subject} of endpoint {endpoint} ({why})"
                ));
            }
        }
    }
    Ok((found, failed))
}

fn by_endpoint(out: &mut GoJson, name: &str, found: &[(String, impl NamedMessage)]) {
    out.list_or_null(found, |out, (endpoint, response)| {
        out.object(|out| out.name("Endpoint").plain(endpoint).name(name).message(response));
    });
}

async fn health(endpoint: Endpoint) -> Health {
    let (endpoint, client) = match log_in(endpoint).await {
        (endpoint, Ok(client)) => (endpoint, client),
        (endpoint, Err(exit)) => return Health { endpoint, took: String::new(), error: exit.into_text() },
    };
    let start = Instant::now();
    let read = client.call(RangeRequest { key: "health".into(), ..RangeRequest::default() }).await;
    let took = go::duration(start.elapsed());
    let error = match read {
        // A permission error counts as healthy, because it also shows that the cluster serves requests.
        Err(error) if !is_refusal(&error, ClientError::PermissionDenied) => Exit::from(error).into_text(),
        _ => match client.call(AlarmRequest::default()).await {
            Ok(found) if found.alarms.is_empty() => String::new(),
            Ok(found) => {
                let names = found.alarms.iter().map(|alarm| format!("{} ", alarm.alarm().as_str_name()));
                format!("Active Alarm(s): {}", names.collect::<String>())
            }
            Err(error) => {
                terminal::print_stderr(&format!("Cause: {error}"));
                "Unable to fetch the alarm list".to_owned()
            }
        },
    };
    Health { endpoint, took, error }
}

fn print_health(printer: Printer, all: &[Health]) -> CtlResult {
    let (healthy, unhealthy): (Vec<_>, Vec<_>) = all.iter().partition(|one| one.error.is_empty());
    let row = |one: &Health| {
        vec![one.endpoint.clone(), one.error.is_empty().to_string(), one.took.clone(), one.error.clone()]
    };
    let rows: Vec<_> = all.iter().map(row).collect();
    let output = printer.output().json(|out| {
        out.list_or_null(all, |out, Health { endpoint, took, error }| {
            out.object(|out| {
                out.name("endpoint").plain(endpoint).name("health").plain(error.is_empty());
                out.name("took").plain(took);
                if !error.is_empty() {
                    out.name("error").plain(error);
                }
            });
        });
    });
    let output = output.fields(|out| {
        for Health { endpoint, took, error } in all {
            out.quoted("Endpoint", endpoint).plain("Health", error.is_empty());
            out.plain("Took", took).plain("Error", error).raw("");
        }
    });
    let line = |one: &&Health| {
        format!("{} is healthy: successfully committed proposal: took = {}", one.endpoint, one.took)
    };
    let output = output.lines(healthy.iter().map(line));
    let printed = output.rows(&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], &rows).print();
    for Health { endpoint, error, .. } in unhealthy.iter().filter(|_| printer.format == OutputFormat::Simple)
    {
        terminal::print_stderr(&format!("{endpoint} is unhealthy: failed to commit proposal: {error}"));
    }
    if unhealthy.is_empty() { printed } else { Err(Exit::new(FAILED, "unhealthy cluster")) }
}

fn status_row((endpoint, status): &(String, StatusResponse)) -> Vec<String> {
    let (id, downgrade) =
        (status.header.unwrap_or_default().member_id, status.downgrade_info.clone().unwrap_or_default());
    // As in etcdctl, a quota of -1 (no quota) is shown as the largest possible size.
    let size = |bytes: i64| table::size(bytes.cast_unsigned());
    let used = (i128::from(status.db_size_in_use) * 100).checked_div(status.db_size.into()).unwrap_or(100);
    vec![
        endpoint.clone(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        format!("{}%", 100 - used),
        size(status.db_size_quota),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn status_fields(out: &mut FieldLines, (endpoint, status): &(String, StatusResponse)) {
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    out.header(status.header)
        .quoted("Version", &status.version)
        .quoted("StorageVersion", &status.storage_version);
    out.plain("DBSize", status.db_size).plain("DBSizeInUse", status.db_size_in_use);
    out.plain("DBSizeQuota", status.db_size_quota).plain("Leader", status.leader);
    out.plain("IsLearner", status.is_learner).plain("RaftIndex", status.raft_index);
    out.plain("RaftAppliedIndex", status.raft_applied_index);
    out.plain("Errors", format!("[{}]", status.errors.join(" "))).quoted("Endpoint", endpoint);
    out.quoted("DowngradeTargetVersion", downgrade.target_version);
    out.plain("DowngradeEnabled", downgrade.enabled).raw("");
}

fn print_hashes(printer: Printer, found: &[(String, HashKvResponse)]) -> CtlResult {
    let row = |(endpoint, found): &(String, HashKvResponse)| {
        vec![endpoint.clone(), found.hash.to_string(), found.hash_revision.to_string()]
    };
    let rows: Vec<_> = found.iter().map(row).collect();
    let output = printer.output().json(|out| by_endpoint(out, "HashKV", found)).fields(|out| {
        for (endpoint, found) in found {
            out.header(found.header).quoted("Endpoint", endpoint).plain("Hash", found.hash);
            out.plain("HashRevision", found.hash_revision).raw("");
        }
    });
    output.rows(&["ENDPOINT", "HASH", "HASH REVISION"], &rows).print()
}

pub(super) async fn defragment(choice: &EndpointChoice, context: &Context) -> CtlResult {
    let mut result = Ok(());
    for (endpoint, client) in log_in_to_all(choice.clients(context).await?).await? {
        let (start, spinner) = (Instant::now(), terminal::spinner(format!("defragmenting {endpoint}")));
        let done = async { Ok::<_, Exit>(client?.call(DefragmentRequest {}).await?) }.await;
        drop(spinner);
        let what = format!("etcd member[{endpoint}]. took {}", go::duration(start.elapsed()));
        match done {
            Ok(_) => result = result.and(print(format!("Finished defragmenting {what}\n"))),
            Err(exit) => {
                terminal::print_stderr(&format!("Failed to defragment {what}. ({})", exit.into_text()));
                result = Err(Exit::quiet(FAILED));
            }
        }
    }
    result
}

impl AlarmVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let (verb, words) = match self {
            Self::List { words } => ("list", words),
            Self::Disarm { words } => ("disarm", words),
        };
        let [] = exactly(words, &format!("alarm {verb} command accepts no arguments"))?;
        let client = context.client().await?;
        let mut response = client.call(AlarmRequest::default()).await?;
        if verb == "disarm" {
            for raised in std::mem::take::<AlarmResponse>(&mut response).alarms {
                let action = AlarmAction::Deactivate.into();
                let request = AlarmRequest { action, member_id: raised.member_id, alarm: raised.alarm };
                response.alarms.extend(client.call(request).await?.alarms);
            }
        }
        let alarms = || response.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm().as_str_name()));
        let output = context.printer.message(&response).fields(|out| {
            out.header(response.header);
            alarms().for_each(|(id, name)| _ = out.id("MemberID", id).plain("AlarmType", name).raw(""));
        });
        output.lines(alarms().map(|(id, name)| format!("memberID:{id} alarm:{name}"))).print()
    }
}

impl SnapshotVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let Self::Save { words } = self else { unreachable!("etcdutl has the other commands") };
        let [file] = exactly(words, "snapshot save expects one argument <filename>")?;
        let client =
            context.unconnected_client().await?.with_timeout(context.connection.access.command_timeout);
        if let endpoints @ [_, _, ..] = &client.endpoints()[..] {
            let text = "snapshot must be requested to one selected node, not multiple";
            return Err(Exit::new(INTERRUPTED, format!("{text} [{}]", endpoints.join(" "))));
        }
        let client = logged_in(client).await.map_err(|exit| exit.with_code(INTERRUPTED))?;
        let saved = snapshot::save_to(&client, &file).await.map_err(|error| match error {
            snapshot::SaveError::Client(error) => Exit::from(error).with_code(INTERRUPTED),
            error => Exit::new(INTERRUPTED, error),
        });
        print(saved?)
    }
}

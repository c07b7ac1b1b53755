//! `decklog du` and `decklog top`: show which prefixes fill the store, and which prefixes and clients cause the load.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::{Args, Parser};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tonic::Code;

use crate::base::prefix;
use crate::net::client::{self, AccessArguments, ConnectionArguments, EtcdClient};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::table::size;
use crate::tools::{runtime, shell, terminal};
use crate::wire::console::{PrefixQuotasRequest, PrefixQuotasResponse};
use crate::wire::usage::{LoadRequest, LoadResponse, Share, SpaceRequest, SpaceResponse, Traffic};

const NO_USAGE: &str = "this member runs etcd or an older Decklog, which cannot report usage";

/// Show the key count, live size and history size for each child of a prefix, largest first.
#[derive(Parser)]
#[command(name = "decklog du", bin_name = "decklog du")]
#[command(after_help = examples(&["decklog du /registry/ --limit 10"]))]
struct Du {
    #[command(flatten)]
    query: Query,
    /// Print sizes in bytes.
    #[arg(long)]
    bytes: bool,
}

/// Show each endpoint's busiest prefixes and clients over the last minute.
#[derive(Parser)]
#[command(name = "decklog top", bin_name = "decklog top")]
#[command(after_help = examples(&["decklog top /registry/ --endpoints db-0:2379,db-1:2379"]))]
struct Top {
    #[command(flatten)]
    query: Query,
}

#[derive(Args)]
struct Query {
    /// Key prefix, such as /registry/pods/. Omit it for an overview of all keys.
    prefix: Option<OsString>,
    /// Maximum number of rows per list.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(i64).range(1..=1000))]
    limit: i64,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(crate) fn du(args: Vec<OsString>) -> ExitCode {
    let du = Du::parse_from(std::iter::once("decklog du".into()).chain(args));
    run("du", &du.query, async |client| du.show(&client).await)
}

pub(crate) fn top(args: Vec<OsString>) -> ExitCode {
    let Top { query } = Top::parse_from(std::iter::once("decklog top".into()).chain(args));
    run("top", &query, async |client| {
        let request = LoadRequest { prefix: query.prefix(), limit: query.limit };
        let query_load = async |endpoint: String| {
            (async { client.for_endpoint(&endpoint)?.call(request.clone()).await }.await, endpoint)
        };
        let mut code = ExitCode::SUCCESS;
        for (load, endpoint) in join_all(client.endpoints().into_iter().map(query_load)).await {
            let shown = match load {
                Ok(load) => terminal::print(
                    &query.output.render(|| describe_load(&endpoint, &load), || load_json(&endpoint, &load)),
                ),
                Err(error) => terminal::print_error(&format!("decklog top: {endpoint}: {}", explain(&error))),
            };
            code = if shown == ExitCode::SUCCESS { code } else { shown };
        }
        Ok(code)
    })
}

fn run(
    name: &str,
    query: &Query,
    show: impl AsyncFnOnce(EtcdClient) -> Result<ExitCode, client::Error>,
) -> ExitCode {
    let work = async { show(query.connection.client(terminal::prompt_password).await?).await };
    runtime::run(name, async { work.await.map_err(|error| explain(&error)) })
}

/// Returns two shell commands that save a snapshot and run `decklog du` on it, with the arguments in `du`. They are
/// suggested for etcd, which cannot report its usage.
pub(super) fn du_by_snapshot(access: &AccessArguments, endpoint: &str, du: &[String]) -> [String; 2] {
    const FILE: &str = "decklog-du.db";
    let save =
        ["decklog", "snapshot", "save", FILE].map(String::from).into_iter().chain(access.flags_for(endpoint));
    let open =
        ["decklog", "open", FILE, "--", "decklog", "du"].into_iter().chain(du.iter().map(String::as_str));
    [shell::command(save), shell::command(open)]
}

fn explain(error: &client::Error) -> String {
    match error {
        client::Error::Refused(status) if status.code() == Code::Unimplemented => NO_USAGE.to_owned(),
        error => error.to_string(),
    }
}

impl Query {
    fn prefix(&self) -> Bytes {
        self.prefix.clone().unwrap_or_default().into_vec().into()
    }
}

impl Du {
    async fn show(&self, client: &EtcdClient) -> Result<ExitCode, client::Error> {
        let (prefix, limit) = (self.query.prefix(), self.query.limit);
        let mut space = match client.call(SpaceRequest { overview: prefix.is_empty(), prefix, limit }).await {
            Err(client::Error::Refused(status)) if status.code() == Code::Unimplemented => {
                return Ok(self.suggest_snapshot(client));
            }
            space => space?,
        };
        // Users often omit the trailing slash. If the only child is the prefix plus a slash, show the children of that
        // instead.
        if let ([only], Some(typed)) = (&space.children[..], &self.query.prefix)
            && space.other_children == 0
            && only.prefix.strip_suffix(b"/") == Some(typed.as_encoded_bytes())
        {
            space = client.call(SpaceRequest { prefix: only.prefix.clone(), limit, overview: false }).await?;
        }
        let quotas = client.call(PrefixQuotasRequest { prefix: self.query.prefix(), limit }).await?;
        let text = || self.describe(&space) + &self.describe_quotas(&quotas);
        Ok(terminal::print(&self.query.output.render(text, || with_quotas(space_json(&space), &quotas))))
    }

    fn suggest_snapshot(&self, client: &EtcdClient) -> ExitCode {
        let endpoint = client.current_endpoint().unwrap_or_default();
        let mut prefix = Vec::from_iter(self.query.prefix.iter().map(|prefix| prefix.display().to_string()));
        if prefix.first().is_some_and(|prefix| prefix.starts_with('-')) {
            prefix.insert(0, "--".to_owned());
        }
        let [save, open] = du_by_snapshot(&self.query.connection.access, &endpoint, &prefix);
        terminal::print_error(&format!(
            "decklog du: {NO_USAGE}. Run du on a snapshot instead, then delete the file, because it contains \
             all your data:\n  {save}\n  {open}"
        ))
    }

    fn describe_quotas(&self, PrefixQuotasResponse { quotas, more }: &PrefixQuotasResponse) -> String {
        if quotas.is_empty() {
            return String::new();
        }
        let mut text = format!("\n{:>6} {:>13} {:>13}  PREFIX\n", "FULL", "USED", "QUOTA");
        for quota in quotas {
            let [used, limit] = [quota.used, quota.limit].map(|amount| match quota.counts_keys {
                true => format!("{amount} keys"),
                false if self.bytes => amount.to_string(),
                false => size(amount),
            });
            let percent = quota.used.saturating_mul(100) / quota.limit.max(1);
            text += &format!("{percent:>4} % {used:>13} {limit:>13}  {}\n", prefix::printable(&quota.prefix));
        }
        if *more > 0 { format!("{text}{:36}({more} more)\n", "") } else { text }
    }

    fn describe(&self, space: &SpaceResponse) -> String {
        let amount = |bytes: i64| if self.bytes { bytes.to_string() } else { size(bytes.unsigned_abs()) };
        let row = |share: &Share, name: &str| {
            format!(
                "{:>10} {:>11} {:>11}  {name}\n",
                share.keys,
                amount(share.live_bytes),
                amount(share.history_bytes)
            )
        };
        let mut text = format!("{:>10} {:>11} {:>11}  PREFIX\n", "KEYS", "LIVE", "HISTORY");
        text.extend(space.children.iter().map(|share| row(share, &prefix::printable(&share.prefix))));
        if space.other_children > 0 {
            text +=
                &row(&space.others.clone().unwrap_or_default(), &format!("({} more)", space.other_children));
        }
        text + &row(&space.total.clone().unwrap_or_default(), "(total)")
    }
}

fn describe_load(endpoint: &str, load: &LoadResponse) -> String {
    let header = |name| format!("\n{:>9} {:>9} {:>9} {:>9}  {name}\n", "READS", "READ", "WRITES", "WRITTEN");
    let row = |traffic: Option<Traffic>, name: &str| {
        let Traffic { reads, writes, read_bytes, written_bytes } = traffic.unwrap_or_default();
        let [read, written] = [read_bytes, written_bytes].map(|bytes| size(bytes.unsigned_abs()));
        format!("{reads:>9} {read:>9} {writes:>9} {written:>9}  {}\n", name.trim_end())
    };
    let mut text = format!("{endpoint}, in the last {:.0} s\n{}", load.seconds, header("PREFIX"));
    for prefix in &load.prefixes {
        let name = if prefix.prefix.is_empty() {
            "(no slash)".to_owned()
        } else {
            prefix::printable(&prefix.prefix)
        };
        text += &row(prefix.traffic, &name);
    }
    if !load.clients.is_empty() {
        text += &header("CLIENT (all keys)");
    }
    for client in &load.clients {
        text += &row(
            client.traffic,
            &format!("{} {}", client.address.escape_debug(), client.user.escape_debug()),
        );
    }
    text + "\n"
}

fn space_json(space: &SpaceResponse) -> Value {
    let numbers = |share: &Share| json!({ "keys": share.keys, "live_bytes": share.live_bytes, "history_bytes": share.history_bytes });
    let children = space.children.iter().map(|share| with_prefix(numbers(share), &share.prefix));
    json!({
        "children": children.collect::<Value>(),
        "other_children": space.other_children,
        "others": numbers(&space.others.clone().unwrap_or_default()),
        "total": numbers(&space.total.clone().unwrap_or_default()),
    })
}

fn with_quotas(mut space: Value, PrefixQuotasResponse { quotas, more }: &PrefixQuotasResponse) -> Value {
    if !quotas.is_empty() {
        let rows = quotas.iter().map(|quota| {
            let unit = if quota.counts_keys { "keys" } else { "bytes" };
            with_prefix(json!({ "used": quota.used, "limit": quota.limit, "unit": unit }), &quota.prefix)
        });
        space["quotas"] = rows.collect();
        space["other_quotas"] = json!(more);
    }
    space
}

fn load_json(endpoint: &str, load: &LoadResponse) -> Value {
    let numbers = |traffic: Option<Traffic>| {
        let Traffic { reads, writes, read_bytes, written_bytes } = traffic.unwrap_or_default();
        json!({ "reads": reads, "writes": writes, "read_bytes": read_bytes, "written_bytes": written_bytes })
    };
    let prefixes = load.prefixes.iter().map(|load| with_prefix(numbers(load.traffic), &load.prefix));
    let clients = load.clients.iter().map(|client| {
        let mut row = numbers(client.traffic);
        row["address"] = json!(client.address);
        row["user"] = json!(client.user);
        row
    });
    json!({
        "endpoint": endpoint,
        "seconds": load.seconds,
        "prefixes": prefixes.collect::<Value>(),
        "clients": clients.collect::<Value>(),
    })
}

fn with_prefix(mut row: Value, prefix: &[u8]) -> Value {
    row["prefix"] = json!(String::from_utf8_lossy(prefix));
    row["prefix_base64"] = json!(BASE64_STANDARD.encode(prefix));
    row
}

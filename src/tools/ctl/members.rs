//! The `member`, `move-leader` and `downgrade` commands, which manage the cluster itself.

use clap::{Args, Subcommand};
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::failure::{CtlResult, Exit, FAILED, exactly};
use super::printer::{OutputBuilder, Printer};
use super::{Context, keys};
use crate::config::{Url, UrlError};
use crate::net::client::{Error, NamedMessage};
use crate::tools::go;
use crate::tools::help_text::examples;
use crate::wire::etcdserverpb::downgrade_request::DowngradeAction;
use crate::wire::etcdserverpb::{
    DowngradeRequest, Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, ResponseHeader, StatusRequest,
};
use crate::wire::json::{Dialect, MessageType};

#[derive(Subcommand)]
pub(super) enum MemberVerb {
    /// Add a member and print its startup settings.
    #[command(after_help = examples(&["etcdctl member add db-3 --peer-urls http://db-3:2380 --learner"]))]
    Add {
        #[arg(value_name = "NAME")]
        words: Vec<String>,
        /// Comma-separated peer URLs of the new member.
        #[arg(long, value_name = "URLS")]
        peer_urls: Option<String>,
        /// Add the member as a non-voting learner.
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member.
    #[command(after_help = examples(&["etcdctl member remove 8e9e05c52164694d"]))]
    Remove {
        #[arg(value_name = "ID")]
        words: Vec<String>,
    },
    /// Update a member's peer URLs.
    #[command(after_help = examples(&[
        "etcdctl member update 8e9e05c52164694d --peer-urls http://db-3:2380",
    ]))]
    Update {
        #[arg(value_name = "ID")]
        words: Vec<String>,
        /// Comma-separated new peer URLs.
        #[arg(long, value_name = "URLS")]
        peer_urls: Option<String>,
    },
    /// Promote a learner to a voting member.
    #[command(after_help = examples(&["etcdctl member promote 8e9e05c52164694d"]))]
    Promote {
        #[arg(value_name = "ID")]
        words: Vec<String>,
    },
    /// List all members.
    #[command(after_help = examples(&["etcdctl member list -w table"]))]
    List {
        /// Read consistency: l (linearizable) or s (serializable, works without quorum).
        #[arg(long, default_value = "l")]
        consistency: String,
    },
}

#[derive(Args)]
pub(super) struct MoveLeaderFlags {
    /// ID of the new leader. The endpoints must include the current leader.
    #[arg(value_name = "ID")]
    words: Vec<String>,
}

#[derive(Subcommand)]
pub(super) enum DowngradeVerb {
    /// Check whether the cluster can be downgraded to a version.
    #[command(after_help = examples(&["etcdctl downgrade validate 3.6"]))]
    Validate {
        #[arg(value_name = "VERSION")]
        words: Vec<String>,
    },
    /// Start a downgrade.
    #[command(after_help = examples(&["etcdctl downgrade enable 3.6"]))]
    Enable {
        #[arg(value_name = "VERSION")]
        words: Vec<String>,
    },
    /// Cancel a downgrade in progress.
    #[command(after_help = examples(&["etcdctl downgrade cancel"]))]
    Cancel,
}

impl MemberVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let printer = context.printer;
        match self {
            Self::Add { words, peer_urls, learner } => add(&words, peer_urls, learner, context).await,
            Self::Remove { words } => {
                let id = id_argument(words)?;
                let response = context.client().await?.call(MemberRemoveRequest { id }).await?;
                member_output(printer, &response)
                    .line(change_line(id, "removed from", response.header))
                    .print()
            }
            Self::Update { words, peer_urls } => {
                let request =
                    MemberUpdateRequest { id: id_argument(words)?, peer_ur_ls: parse_peer_urls(peer_urls)? };
                let response = context.client().await?.call(request.clone()).await?;
                member_output(printer, &response)
                    .line(change_line(request.id, "updated in", response.header))
                    .print()
            }
            Self::Promote { words } => {
                let id = id_argument(words)?;
                let response = context.client().await?.call(MemberPromoteRequest { id }).await?;
                member_output(printer, &response)
                    .line(change_line(id, "promoted in", response.header))
                    .print()
            }
            Self::List { consistency } => list(&consistency, context).await,
        }
    }
}

fn member_output<M: NamedMessage>(printer: Printer, response: &M) -> OutputBuilder {
    let dialect = if printer.hex { Dialect::GoWithHexIds } else { Dialect::Go };
    let output = printer.output().protobuf(response);
    output.json(|out| out.encoded(MessageType::named(M::NAME), dialect, [response.encode_to_vec()]))
}

fn change_line(id: u64, how: &str, header: Option<ResponseHeader>) -> String {
    format!("Member {id:16x} {how} cluster {:16x}", header.unwrap_or_default().cluster_id)
}

fn id_argument(words: Vec<String>) -> CtlResult<u64> {
    let [id] = exactly(words, "member ID is not provided")?;
    go::parse_uint(&id, 16)
        .map_err(|error| Exit::usage(format!("bad member ID arg ({error}), expecting ID in Hex")))
}

/// Splits `--peer-urls`, and rejects the URLs that etcdctl rejects. All other validation is left to the server.
fn parse_peer_urls(flag: Option<String>) -> CtlResult<Vec<String>> {
    let urls =
        flag.filter(|urls| !urls.is_empty()).ok_or_else(|| Exit::usage("member peer urls not provided"))?;
    for url in urls.split(',').map(str::trim) {
        let fault = match Url::parse(url) {
            Err(UrlError::Scheme(_))
                if url.starts_with(|first: char| first.is_ascii_digit()) && url.contains(':') =>
            {
                format!("parse {url:?}: first path segment in URL cannot contain colon")
            }
            Err(UrlError::Scheme(_)) => format!("URL scheme must be http, https, unix, or unixs: {url}"),
            Err(UrlError::Port(_)) => format!("URL address does not have the form \"host:port\": {url}"),
            Err(UrlError::Path(_)) => format!("URL must not contain a path: {url}"),
            _ => continue,
        };
        return Err(Exit::new(FAILED, fault));
    }
    Ok(urls.split(',').map(str::to_owned).collect())
}

async fn add(words: &[String], peer_urls: Option<String>, is_learner: bool, context: &Context) -> CtlResult {
    let name = match words {
        [] => return Err(Exit::usage("member name not provided")),
        [name] => name,
        _ => {
            let urls = words.iter().filter(|word| word.to_lowercase().starts_with("http"));
            let hints: String = urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            return Err(Exit::usage(format!("too many arguments{hints}")));
        }
    };
    let urls = parse_peer_urls(peer_urls)?;
    let response =
        context.client().await?.call(MemberAddRequest { peer_ur_ls: urls.clone(), is_learner }).await?;
    let new = response.member.clone().unwrap_or_default();
    let mut cluster = Vec::new();
    for member in &response.members {
        let name = if member.id == new.id { name } else { &member.name };
        cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }
    let lines = [
        change_line(new.id, if new.is_learner { "added as learner to" } else { "added to" }, response.header),
        String::new(),
        format!("ETCD_NAME={}", go::quote(name)),
        format!("ETCD_INITIAL_CLUSTER={}", go::quote(cluster.join(","))),
        format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={}", go::quote(urls.join(","))),
        "ETCD_INITIAL_CLUSTER_STATE=\"existing\"".to_owned(),
    ];
    member_output(context.printer, &response).lines(lines).print()
}

async fn list(consistency: &str, context: &Context) -> CtlResult {
    let linearizable = !keys::is_serializable(consistency)?;
    let response = context.client().await?.call(MemberListRequest { linearizable }).await?;
    let row = |member: &Member| {
        vec![
            format!("{:x}", member.id),
            if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    let output = member_output(context.printer, &response).fields(|out| {
        out.header(response.header);
        for member in &response.members {
            out.id("ID", member.id).quoted("Name", &member.name);
            member.peer_ur_ls.iter().for_each(|url| _ = out.quoted("PeerURL", url));
            member.client_ur_ls.iter().for_each(|url| _ = out.quoted("ClientURL", url));
            out.plain("IsLearner", member.is_learner).raw("");
        }
    });
    let columns = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
    output.rows(&columns, &response.members.iter().map(row).collect::<Vec<_>>()).print()
}

impl MoveLeaderFlags {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let [target] = exactly(self.words, "move-leader command needs 1 argument")?;
        let target_id = go::parse_uint(&target, 16).map_err(Exit::usage)?;
        let client = context.client().await?;
        let endpoints = client.endpoints();
        let fetch_status = async |endpoint: &String| {
            let member = client.for_endpoint(endpoint)?;
            Ok::<_, Error>((member.call(StatusRequest {}).await?, member))
        };
        let mut statuses: FuturesUnordered<_> = endpoints.iter().map(fetch_status).collect();
        let mut failure = Exit::usage(format!("no leader endpoint given at [{}]", endpoints.join(" ")));
        while let Some(result) = statuses.next().await {
            match result {
                Ok((status, leader)) if status.header.unwrap_or_default().member_id == status.leader => {
                    let response = leader.call(MoveLeaderRequest { target_id }).await?;
                    let line = format!("Leadership transferred from {:x} to {target_id:x}", status.leader);
                    return context.printer.message(&response).line(line).print();
                }
                Ok(_) => {}
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }
}

impl DowngradeVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let version_of = |words: Vec<String>| match &words[..] {
            [] => Err(Exit::usage("TARGET_VERSION not provided")),
            [version] if version.is_empty() => Err(Exit::usage("target version not provided")),
            [version] => Ok(version.clone()),
            _ => Err(Exit::usage("too many arguments")),
        };
        let (action, version) = match self {
            Self::Validate { words } => (DowngradeAction::Validate, version_of(words)?),
            Self::Enable { words } => (DowngradeAction::Enable, version_of(words)?),
            Self::Cancel => (DowngradeAction::Cancel, String::new()),
        };
        let response =
            context.client().await?.call(DowngradeRequest { action: action.into(), version }).await?;
        let verb = action.as_str_name().to_lowercase();
        let line = format!("Downgrade {verb} success, cluster version {}", response.version);
        context.printer.message(&response).line(line).print()
    }
}

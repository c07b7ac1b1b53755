//! Replaces the parts of etcdctl's output that differ between any two servers: ids, ports, times.

use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::{
    DeleteRangeResponse, MemberListRequest, MemberListResponse, PutResponse, RangeResponse, TxnResponse,
};
use prost::Message;

use crate::support::server::Server;

/// The shortest run of hexadecimal digits that counts as an id. All other numbers in the outputs are shorter. Lease ids
/// are random 63-bit numbers without leading zeros, and one in 8 million is shorter.
const ID_DIGITS: usize = 11;

/// The length of the value of the script variable `$big`.
const BIG_BYTES: usize = 150_000;

/// Normalizes etcdctl's output for one server.
pub struct Normalizer {
    /// Pairs of a string that is specific to this server and the placeholder that replaces it.
    replacements: Vec<(String, String)>,
    /// The script variables, as pairs of `$name` and value.
    variables: Vec<(String, String)>,
}

impl Normalizer {
    pub async fn for_server(server: &Server) -> Self {
        let mut cluster = ClusterClient::new(server.channel.clone());
        let list = cluster
            .member_list(MemberListRequest { linearizable: true })
            .await
            .expect("the members are listed");
        let list = list.into_inner();
        let mut normalizer = Self { replacements: Vec::new(), variables: Vec::new() };
        normalizer.register_id("cluster", list.header.expect("an answer has a header").cluster_id);
        normalizer.register_id("member", list.members.first().expect("the server is a member").id);
        let launch = &server.launch;
        normalizer.variables.push(("$endpoint".to_owned(), format!("127.0.0.1:{}", launch.client_port)));
        normalizer.variables.push(("$peer".to_owned(), format!("127.0.0.1:{}", launch.peer_port)));
        normalizer.variables.push(("$big".to_owned(), "x".repeat(BIG_BYTES)));
        for (name, port) in [("endpoint", launch.client_port), ("peer", launch.peer_port)] {
            normalizer.replacements.push((format!("127.0.0.1:{port}"), format!("<{name}>")));
        }
        normalizer.replacements.push((launch.folder.path().display().to_string(), "<folder>".to_owned()));
        normalizer
    }

    fn register_id(&mut self, name: &str, id: u64) {
        self.variables.push((format!("${name}"), format!("{id:x}")));
        for form in [format!("{id:016x}"), format!("{id:x}"), format!("{id}")] {
            self.replacements.push((form, format!("<{name}>")));
        }
    }

    /// Saves the first id in the output as the variable `name`, which begins with `$`.
    pub fn save_id(&mut self, name: &str, stdout: &[u8]) {
        let text = String::from_utf8_lossy(stdout);
        let found = runs(&text).find(|run| is_id(run));
        let id = found.and_then(|run| u64::from_str_radix(run, 16).ok());
        self.register_id(name.trim_start_matches('$'), id.unwrap_or_else(|| panic!("no id in {text:?}")));
    }

    /// Replaces the variables in a text of the script.
    pub fn expand_variables(&self, text: &str) -> String {
        self.variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }

    /// The normalized output of the command with these arguments.
    pub fn normalize(&self, args: &[String], bytes: &[u8]) -> String {
        let text = match protobuf(args, bytes) {
            Some(decoded) => decoded,
            None => String::from_utf8_lossy(bytes).into_owned(),
        };
        // A panic of etcdctl prints a stack trace that always differs.
        let text = text.split("\ngoroutine ").next().unwrap_or_default().to_owned();
        let text = self.replacements.iter().fold(text, |text, (from, to)| text.replace(from, to));
        let text: String = runs(&text).map(|run| if is_id(run) { "<id>" } else { run }).collect();
        let text = without_second_term(&text);
        let is_table = args.iter().any(|arg| arg.contains("table"));
        let lines = text.split_inclusive('\n').map(|line| {
            without_varying_values(&if is_table { without_padding(line) } else { line.to_owned() })
        });
        if args.first().is_some_and(|noun| noun == "member") {
            sort_members(lines).concat()
        } else {
            lines.collect()
        }
    }
}

/// Removes the second `RaftTerm` line that etcdctl 3.7.1 prints in the `fields` format of a status. The next etcdctl
/// release fixes the duplicate.
fn without_second_term(text: &str) -> String {
    let mut lines: Vec<_> = text.split_inclusive('\n').collect();
    lines.dedup_by(|line, before| line.starts_with("\"RaftTerm\"") && before.starts_with("\"RaftIndex\""));
    lines.concat()
}

/// Sorts members by their other fields. etcdctl sorts them by id, which differs between the servers.
fn sort_members(lines: impl Iterator<Item = String>) -> Vec<String> {
    const MEMBERS: &str = "ETCD_INITIAL_CLUSTER=\"";
    let mut lines: Vec<String> = lines
        .map(|line| match line.strip_prefix(MEMBERS).and_then(|rest| rest.strip_suffix("\"\n")) {
            Some(members) => {
                let mut members: Vec<&str> = members.split(',').collect();
                members.sort_unstable();
                format!("{MEMBERS}{}\"\n", members.join(","))
            }
            // etcdctl pads the IDs in the output of a membership change to 16 digits.
            None if line.starts_with("Member ") => {
                line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n"
            }
            None => line,
        })
        .collect();
    let is_row = |line: &String| line.starts_with('<') && line.contains("started, ");
    if lines.iter().all(is_row) {
        lines.sort_unstable();
    }
    lines
}

/// Splits a text into runs of hexadecimal digits and the parts between them.
fn runs(text: &str) -> impl Iterator<Item = &str> {
    let is_hex = |letter: char| letter.is_ascii_digit() || ('a'..='f').contains(&letter);
    let mut rest = text;
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let end = rest.find(|letter| is_hex(letter) != is_hex(first)).unwrap_or(rest.len());
        let (run, after) = rest.split_at(end);
        rest = after;
        Some(run)
    })
}

fn is_id(run: &str) -> bool {
    run.len() >= ID_DIGITS && run.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Replaces every number with `#`, also decimal ones.
pub fn without_numbers(text: &str) -> String {
    let text = text.replace("µs", "ms").replace(" kB", " B");
    let mut shape = String::new();
    for letter in text.chars() {
        match letter {
            '0'..='9' if shape.ends_with('#') => {}
            '0'..='9' => shape.push('#'),
            '.' if shape.ends_with('#') => {}
            _ => shape.push(letter),
        }
    }
    shape
}

/// Removes the padding from a row of a table.
fn without_padding(line: &str) -> String {
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut row = String::new();
    for letter in line.chars() {
        if !matches!(letter, '-' | '─') || !row.ends_with(letter) {
            row.push(letter);
        }
    }
    row + "\n"
}

/// Replaces everything between two texts.
fn replace_between(line: &str, from: &str, to: &str) -> String {
    let Some((before, rest)) = line.split_once(from) else {
        return line.to_owned();
    };
    match rest.find(to) {
        Some(end) => format!("{before}{from}<..>{}", replace_between(&rest[end..], from, to)),
        None => format!("{before}{from}<..>"),
    }
}

fn without_varying_values(line: &str) -> String {
    let varying = [
        ("\"ts\":\"", "\""),
        ("LocalAddr: '", "'"),
        // A single member needs an election in etcd, but not in Decklog.
        ("\"raft_term\":", "}"),
        ("\"RaftTerm\" : ", "\n"),
        ("raft_term: ", ","),
        ("etcd-endpoints://", "/"),
        ("took = ", "\n"),
        ("]. took ", "\n"),
        ("\"took\":\"", "\""),
        // The remaining TTL differs, because the two servers receive the request at different times.
        ("remaining(", ")"),
        ("\"TTL\" : ", "\n"),
    ];
    varying.iter().fold(line.to_owned(), |line, (from, to)| replace_between(&line, from, to))
}

/// Decodes the output of `-w protobuf` into a readable form.
fn protobuf(args: &[String], bytes: &[u8]) -> Option<String> {
    let is_protobuf = args.iter().any(|arg| arg == "--write-out=protobuf")
        || args.windows(2).any(|pair| pair == ["-w", "protobuf"]);
    if !is_protobuf || bytes.is_empty() {
        return None;
    }
    let decoded = match args.iter().find(|arg| !arg.starts_with('-'))?.as_str() {
        "get" => RangeResponse::decode(bytes).map(|message| format!("{message:#?}\n")),
        "put" => PutResponse::decode(bytes).map(|message| format!("{message:#?}\n")),
        "del" => DeleteRangeResponse::decode(bytes).map(|message| format!("{message:#?}\n")),
        "txn" => TxnResponse::decode(bytes).map(|message| format!("{message:#?}\n")),
        "member" => MemberListResponse::decode(bytes).map(|message| format!("{message:#?}\n")),
        _ => return None,
    };
    Some(decoded.unwrap_or_else(|error| format!("{error}\n")))
}

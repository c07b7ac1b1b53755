//! The `txn` command, which reads comparisons and two lists of operations from standard input, and sends them as one
//! transaction.

use clap::{Args, CommandFactory, FromArgMatches, Parser};

use super::Context;
use super::failure::{CtlResult, Exit, INVALID_INPUT, exactly};
use super::fields::FieldLines;
use super::input::{self, InputLines};
use super::keys::{self, DelFlags, GetFlags, PutFlags};
use super::output::print;
use super::printer::SimpleLines;
use crate::tools::go;
use crate::tools::pflag::SplitCommandLine;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse};

pub(super) const HELP: &str = r#"The input has three parts, each followed by an empty line:
comparisons, operations to run on success, and operations to run on failure.

  mod("key") = "0"

  put key "first value"

  get key

A comparison tests value, version, create, mod or lease with =, !=, < or >.

Examples:
  etcdctl txn --interactive
  etcdctl txn < transaction.txt"#;

const INCOMPLETE_INPUT: &str = "nothing was sent, because the input is incomplete. Each of its three parts \
                       (comparisons, success operations, failure operations) must end with an empty line";

#[derive(Args)]
pub(super) struct TxnFlags {
    #[arg(hide = true)]
    words: Vec<String>,
    /// Prompt for each part of the transaction.
    #[arg(short, long)]
    interactive: bool,
}

#[derive(Parser)]
enum Operation {
    Get(GetFlags),
    Put(PutFlags),
    Del(DelFlags),
}

impl TxnFlags {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let [] = exactly(self.words, "txn command does not accept argument")?;
        let client = context.untimed_client().await?;
        let (mut lines, mut request) = (InputLines::start_with_parts(3)?, TxnRequest::default());
        let prompt = |text: &str| if self.interactive { print(text) } else { Ok(()) };
        prompt("compares:\n")?;
        while let Some(line) = next_of_part(&mut lines).await? {
            request.compare.push(comparison(&line)?);
        }
        for (name, operations) in [("success", &mut request.success), ("failure", &mut request.failure)] {
            prompt(&format!("{name} requests (get, put, del):\n"))?;
            while let Some(line) = next_of_part(&mut lines).await? {
                operations.push(RequestOp { request: Some(operation(&line).await?) });
            }
        }
        if let Some(line) = lines.leftover().await? {
            return Err(leftover(&line, "the third part", "end each part with exactly one empty line"));
        }
        let response = client.call(request).await?;
        let output = context.printer.message(&response).fields(|out| fields(out, &response));
        output.simple(|out| simple(out, &response)).print()
    }
}

async fn next_of_part(lines: &mut InputLines) -> CtlResult<Option<Vec<u8>>> {
    let line = lines.next_or(|end| end.with_cause(INCOMPLETE_INPUT)).await?;
    Ok(Some(input::trim(&line).to_vec()).filter(|line| !line.is_empty()))
}

/// Returns the error for text that is not part of the transaction. Ignoring such text, as etcdctl does, would run a
/// different transaction than the user meant.
fn leftover(text: &[u8], after: &str, remedy: &str) -> Exit {
    let text = go::quote(input::trim(text));
    Exit::new(INVALID_INPUT, format!("nothing was sent, because {text} follows {after}; {remedy}"))
}

/// Parses a comparison such as `mod("key") > "0"`.
fn comparison(line: &[u8]) -> CtlResult<Compare> {
    let text = String::from_utf8_lossy(line);
    let malformed = |why: &str| Exit::new(INVALID_INPUT, format!("malformed comparison: {text}{why}"));
    let open = line.iter().position(|byte| *byte == b'(').ok_or_else(|| malformed(""))?;
    let target = String::from_utf8_lossy(&line[..open]);
    let incomplete =
        |key: &[u8], sign: &str| malformed(&format!("; got {target}({}) {sign} \"\"", go::quote(key)));
    let (key, rest) = go::unquote(input::trim(&line[open + 1..])).ok_or_else(|| incomplete(b"", ""))?;
    let rest = rest.strip_prefix(b")").filter(|rest| input::trim(rest).len() < rest.len());
    let rest = input::trim(rest.ok_or_else(|| incomplete(&key, ""))?);
    let readable = rest.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let sign = readable.split(char::is_whitespace).next().unwrap_or_default();
    let (value, rest) =
        go::unquote(input::trim(&rest[sign.len()..])).ok_or_else(|| incomplete(&key, sign))?;
    if !input::trim(rest).is_empty() {
        return Err(leftover(rest, "a comparison", "write each comparison on its own line"));
    }
    let number = |radix| {
        let number = go::parse_int(&String::from_utf8_lossy(&value), radix);
        number.map_err(|_no_number| Exit::new(INVALID_INPUT, format!("invalid txn compare request: {text}")))
    };
    let (target, operand) = match &*target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        _ => return Err(malformed(&format!(" (unknown target {target})"))),
    };
    let result = match sign {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => return Err(malformed(&format!(" (unknown operator {sign})"))),
    };
    let (result, target, key) = (result.into(), target.into(), key.into());
    Ok(Compare { result, target, key, target_union: Some(operand), ..Compare::default() })
}

async fn operation(line: &[u8]) -> CtlResult<Request> {
    let invalid =
        |what: &str| Exit::new(INVALID_INPUT, format!("invalid {what}: {}", String::from_utf8_lossy(line)));
    let words = input::words(line)?;
    if words.len() < 2 {
        return Err(invalid("txn compare request"));
    }
    let mut divided = SplitCommandLine::new(Operation::command(), words);
    let parsed = divided.matches().and_then(|matches| Operation::from_arg_matches(&matches));
    let operation =
        parsed.ok().filter(|_| divided.unknown.is_none()).ok_or_else(|| invalid("txn request"))?;
    let (Operation::Get(GetFlags { words, .. })
    | Operation::Put(PutFlags { words, .. })
    | Operation::Del(DelFlags { words, .. })) = &operation;
    if let Some(word) = words.get(2) {
        let remedy = "put quotes around a key or value with spaces";
        return Err(leftover(word.as_encoded_bytes(), "an operation's two arguments", remedy));
    }
    Ok(match operation {
        Operation::Get(flags) => Request::RequestRange(flags.request()?),
        Operation::Put(flags) => Request::RequestPut(flags.request(|| None)?),
        Operation::Del(flags) => Request::RequestDeleteRange(flags.request().await?),
    })
}

fn simple(out: &mut SimpleLines, response: &TxnResponse) -> CtlResult {
    out.line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
    for response in response.responses.iter().filter_map(|operation| operation.response.as_ref()) {
        out.line("");
        match response {
            Response::ResponseRange(range) => out.pairs(&range.kvs)?,
            Response::ResponsePut(put) => keys::put_lines(out, put)?,
            Response::ResponseDeleteRange(delete) => keys::delete_lines(out, delete)?,
            Response::ResponseTxn(inner) => simple(out, inner)?,
        }
    }
    Ok(())
}

fn fields(out: &mut FieldLines, response: &TxnResponse) {
    out.header(response.header).plain("Succeeded", response.succeeded);
    for response in response.responses.iter().filter_map(|operation| operation.response.as_ref()) {
        match response {
            Response::ResponseRange(range) => keys::range_fields(out, range),
            Response::ResponsePut(put) => keys::put_fields(out, put),
            Response::ResponseDeleteRange(delete) => keys::delete_fields(out, delete),
            Response::ResponseTxn(inner) => fields(out, inner),
        }
    }
}

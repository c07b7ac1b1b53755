//! The `role` commands, which manage roles and their permissions.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Subcommand;

use super::Context;
use super::failure::{CtlResult, Exit, exactly};
use super::keys::{RangeChoice, ZERO, bytes_of, prefix_range};
use super::printer::Printer;
use super::users::confirm;
use crate::net::client::EtcdClient;
use crate::tools::help_text::examples;
use crate::tools::{go, terminal};
use crate::wire::authpb::Permission;
use crate::wire::authpb::permission::Type;
use crate::wire::etcdserverpb as pb;

#[derive(Subcommand)]
pub(super) enum RoleVerb {
    /// Add a role.
    #[command(after_help = examples(&["etcdctl role add app"]))]
    Add {
        #[arg(value_name = "ROLE")]
        words: Vec<String>,
    },
    /// Delete a role.
    #[command(after_help = examples(&["etcdctl role delete app"]))]
    Delete {
        #[arg(value_name = "ROLE")]
        words: Vec<String>,
    },
    /// Show a role's permissions.
    #[command(after_help = examples(&["etcdctl role get app"]))]
    Get {
        #[arg(value_name = "ROLE")]
        words: Vec<String>,
    },
    /// List all roles.
    #[command(after_help = examples(&["etcdctl role list"]))]
    List {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Grant a role permission to read or write keys.
    #[command(after_help = examples(&["etcdctl role grant-permission app readwrite /app/ --prefix"]))]
    GrantPermission {
        #[arg(value_name = "ROLE read|write|readwrite KEY [END]")]
        words: Vec<OsString>,
        #[command(flatten)]
        range: RangeChoice,
    },
    /// Revoke a permission from a role.
    #[command(after_help = examples(&["etcdctl role revoke-permission app /app/ --prefix"]))]
    RevokePermission {
        #[arg(value_name = "ROLE KEY [END]")]
        words: Vec<OsString>,
        #[command(flatten)]
        range: RangeChoice,
    },
}

impl RoleVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let printer = context.printer;
        let name_of = |verb: &str, words: Vec<String>| {
            exactly(words, &format!("role {verb} command requires role name as its argument"))
                .map(|[name]| name)
        };
        match self {
            Self::Add { words } => {
                let request = pb::AuthRoleAddRequest { name: name_of("add", words)? };
                let response = context.untimed_client().await?.call(request.clone()).await?;
                confirm(printer, &response, response.header, format!("Role {} created", request.name))
            }
            Self::Delete { words } => {
                let request = pb::AuthRoleDeleteRequest { role: name_of("delete", words)? };
                let response = context.untimed_client().await?.call(request.clone()).await?;
                confirm(printer, &response, response.header, format!("Role {} deleted", request.role))
            }
            Self::Get { words } => {
                let role = name_of("get", words)?;
                show(&context.untimed_client().await?, printer, role).await
            }
            Self::List { words } => {
                let [] = exactly(words, "role list command requires no arguments")?;
                let response = context.untimed_client().await?.call(pb::AuthRoleListRequest {}).await?;
                let quoted: String =
                    response.roles.iter().map(|role| format!(" {}", go::quote(role))).collect();
                let output = printer.message(&response).lines(&response.roles);
                output
                    .fields(|out| _ = out.header(response.header).raw(format_args!("\"Roles\" :{quoted}")))
                    .print()
            }
            Self::GrantPermission { words, range } => grant(&words, &range, context).await,
            Self::RevokePermission { words, range } => revoke(&words, &range, context).await,
        }
    }
}

async fn grant(words: &[OsString], range: &RangeChoice, context: &Context) -> CtlResult {
    let [role, kind, key, more @ ..] = words else {
        return Err(Exit::usage(
            "role grant command requires role name, permission type, and key [endkey] as its argument",
        ));
    };
    let (name, kind) = (utf8_argument(role)?, utf8_argument(kind)?);
    let perm_type = Type::from_str_name(&kind.to_uppercase());
    let perm_type = perm_type.ok_or_else(|| Exit::usage(format!("invalid permission type: {kind}")))?.into();
    let (key, range_end) = permission_range(range, key, more.first())?;
    if key.ends_with(b"*") {
        terminal::hint("* is not a wildcard here; to grant access to a prefix, omit the * and use --prefix");
    }
    let line = format!("Role {name} updated");
    let request =
        pb::AuthRoleGrantPermissionRequest { name, perm: Some(Permission { perm_type, key, range_end }) };
    let response = context.untimed_client().await?.call(request).await?;
    confirm(context.printer, &response, response.header, line)
}

async fn revoke(words: &[OsString], range: &RangeChoice, context: &Context) -> CtlResult {
    let [role, given, more @ ..] = words else {
        return Err(Exit::usage(
            "role revoke-permission command requires role name and key [endkey] as its argument",
        ));
    };
    let (role, (key, range_end)) = (utf8_argument(role)?, permission_range(range, given, more.first())?);
    let subject: &[u8] = if range_end.is_empty() { b"Permission of key " } else { b"Permission of range " };
    let keys = interval(given.as_encoded_bytes(), &range_end);
    let line = [subject, &keys, b" is revoked from role ", role.as_bytes()].concat();
    let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    let response = context.untimed_client().await?.call(request).await?;
    confirm(context.printer, &response, response.header, line)
}

fn utf8_argument(word: &OsString) -> CtlResult<String> {
    let invalid = || Exit::usage(format!("{} is not UTF-8", go::quote(word.as_encoded_bytes())));
    word.to_str().map(str::to_owned).ok_or_else(invalid)
}

fn permission_range(
    choice: &RangeChoice,
    key: &OsString,
    end: Option<&OsString>,
) -> CtlResult<(Bytes, Bytes)> {
    // As in etcdctl, END is ignored if the key is empty. Only `--prefix` or `--from-key` then makes it a range.
    match (end.filter(|_| !key.is_empty()), choice.prefix, choice.from_key) {
        (None, true, true) => Err(Exit::usage("--from-key and --prefix flags are mutually exclusive")),
        (None, false, false) if key.is_empty() => Ok((ZERO, Bytes::new())),
        (None, ..) => Ok(choice.key_range(bytes_of(key))),
        (Some(_), true, _) => Err(Exit::usage("unexpected endkey argument with --prefix flag")),
        (Some(_), _, true) => Err(Exit::usage("unexpected endkey argument with --from-key flag")),
        (Some(end), ..) => Ok((bytes_of(key), bytes_of(end))),
    }
}

fn interval(key: &[u8], end: &[u8]) -> Vec<u8> {
    match end {
        [] => key.to_vec(),
        [0] => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", end, b")"].concat(),
    }
}

pub(super) async fn show(client: &EtcdClient, printer: Printer, role: String) -> CtlResult {
    let response = client.call(pb::AuthRoleGetRequest { role: role.clone() }).await?;
    let mut lines = vec![format!("Role {role}").into_bytes()];
    for (title, other) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        lines.push(title.into());
        if role == "root" && response.perm.is_empty() {
            lines.push("\t[, <open ended>".into());
        }
        for Permission { key, range_end, .. } in response.perm.iter().filter(|one| one.perm_type() != other) {
            let is_prefix = !key.is_empty() && prefix_range(key.clone()).1 == range_end;
            let suffix = if is_prefix { [&b" (prefix "[..], key, b")"].concat() } else { Vec::new() };
            lines.push([vec![b'\t'], interval(key, range_end), suffix].concat());
        }
    }
    let output = printer.message(&response).fields(|out| {
        out.header(response.header);
        for one in &response.perm {
            out.plain("PermType", format!(" {}", one.perm_type().as_str_name()));
            out.quoted("Key", &one.key).quoted("RangeEnd", &one.range_end);
        }
    });
    output.lines(lines).print()
}

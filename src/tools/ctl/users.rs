//! The `auth` and `user` commands.

use clap::{ArgAction, Subcommand};

use super::failure::{CtlResult, Exit, ExitWith, FAILED, exactly, is_refusal};
use super::output::print;
use super::printer::Printer;
use super::{Context, roles};
use crate::client_error::ClientError;
use crate::net::client::NamedMessage;
use crate::tools::help_text::examples;
use crate::tools::terminal;
use crate::wire::authpb::UserAddOptions;
use crate::wire::etcdserverpb::{self as pb, ResponseHeader};

#[derive(Subcommand)]
pub(super) enum AuthVerb {
    /// Enable authentication. The root user must exist.
    #[command(after_help = examples(&["etcdctl auth enable"]))]
    Enable {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Disable authentication.
    #[command(after_help = examples(&["etcdctl auth disable --user root"]))]
    Disable {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Show whether authentication is enabled.
    #[command(after_help = examples(&["etcdctl auth status"]))]
    Status {
        #[arg(hide = true)]
        words: Vec<String>,
    },
}

#[derive(Subcommand)]
pub(super) enum UserVerb {
    /// Add a user.
    #[command(after_help = examples(&["etcdctl user add alice"]))]
    Add {
        #[arg(value_name = "NAME[:PASSWORD]")]
        words: Vec<String>,
        /// Set to false to read the password from standard input without prompting.
        #[arg(long, action = ArgAction::Set, default_value = "true")]
        interactive: bool,
        /// Password for the new user.
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// Create a user that authenticates only with a client certificate.
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user.
    #[command(after_help = examples(&["etcdctl user delete alice"]))]
    Delete {
        #[arg(value_name = "NAME")]
        words: Vec<String>,
    },
    /// Show a user's roles.
    #[command(after_help = examples(&["etcdctl user get alice --detail"]))]
    Get {
        #[arg(value_name = "NAME")]
        words: Vec<String>,
        /// Also show each role's permissions.
        #[arg(long)]
        detail: bool,
    },
    /// List all users.
    #[command(after_help = examples(&["etcdctl user list"]))]
    List {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Change a user's password.
    #[command(after_help = examples(&["etcdctl user passwd alice"]))]
    Passwd {
        #[arg(value_name = "NAME")]
        words: Vec<String>,
        /// Set to false to read the password from standard input without prompting.
        #[arg(long, action = ArgAction::Set, default_value = "true")]
        interactive: bool,
    },
    /// Grant a role to a user.
    #[command(after_help = examples(&["etcdctl user grant-role alice app"]))]
    GrantRole {
        #[arg(value_name = "NAME ROLE")]
        words: Vec<String>,
    },
    /// Revoke a role from a user.
    #[command(after_help = examples(&["etcdctl user revoke-role alice app"]))]
    RevokeRole {
        #[arg(value_name = "NAME ROLE")]
        words: Vec<String>,
    },
}

impl AuthVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let client = async |verb: &str, words: Vec<String>| {
            let [] = exactly(words, &format!("auth {verb} command does not accept any arguments"))?;
            context.client().await
        };
        match self {
            Self::Enable { words } => {
                let client = client("enable", words).await?;
                match client.call(pb::AuthEnableRequest {}).await {
                    Err(error) if is_refusal(&error, ClientError::RootRoleNotExist) => {
                        client.call(pb::AuthRoleAddRequest { name: "root".into() }).await?;
                        client
                            .call(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
                            .await?;
                        client.call(pb::AuthEnableRequest {}).await?
                    }
                    enabled => enabled?,
                };
                print("Authentication Enabled\n")
            }
            Self::Disable { words } => {
                client("disable", words).await?.call(pb::AuthDisableRequest {}).await?;
                print("Authentication Disabled\n")
            }
            Self::Status { words } => {
                let response = client("status", words).await?.call(pb::AuthStatusRequest {}).await?;
                let text = format!(
                    "Authentication Status: {}\nAuthRevision: {}",
                    response.enabled, response.auth_revision
                );
                context.printer.message(&response).line(text).print()
            }
        }
    }
}

impl UserVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let printer = context.printer;
        match self {
            Self::Add { words, interactive, new_user_password, no_password } => {
                let word = name_of("add", words)?;
                let given = new_user_password.filter(|password| !password.is_empty());
                let (name, password) = match (given, word.split_once(':')) {
                    _ if no_password => (word.as_str(), String::new()),
                    (Some(password), _) => (word.as_str(), password),
                    (None, Some(("", _))) => return Err(Exit::usage("empty user name is not allowed")),
                    (None, Some((_, ""))) => {
                        return Err(Exit::usage("empty password")
                            .with_cause("for a user that has only a certificate, use --no-password"));
                    }
                    (None, Some((name, password))) => (name, password.to_owned()),
                    (None, None) => {
                        (word.as_str(), if interactive { ask_twice(&word)? } else { read_password()? })
                    }
                };
                let options = Some(UserAddOptions { no_password });
                let request =
                    pb::AuthUserAddRequest { name: name.to_owned(), password, options, ..Default::default() };
                let response = context.untimed_client().await?.call(request).await?;
                confirm(printer, &response, response.header, format!("User {name} created"))
            }
            Self::Delete { words } => {
                let request = pb::AuthUserDeleteRequest { name: name_of("delete", words)? };
                let response = context.untimed_client().await?.call(request.clone()).await?;
                confirm(printer, &response, response.header, format!("User {} deleted", request.name))
            }
            Self::Get { words, detail } => get(name_of("get", words)?, detail, context).await,
            Self::List { words } => {
                let [] = exactly(words, "user list command requires no arguments")?;
                let response = context.untimed_client().await?.call(pb::AuthUserListRequest {}).await?;
                printer.message(&response).lines(&response.users).print()
            }
            Self::Passwd { words, interactive } => {
                let name = name_of("passwd", words)?;
                let password = if interactive { ask_twice(&name)? } else { read_password()? };
                let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                let response = context.untimed_client().await?.call(request).await?;
                confirm(printer, &response, response.header, "Password updated")
            }
            Self::GrantRole { words } => {
                let [user, role] =
                    exactly(words, "user grant command requires user name and role name as its argument")?;
                let line = format!("Role {role} is granted to user {user}");
                let response =
                    context.untimed_client().await?.call(pb::AuthUserGrantRoleRequest { user, role }).await?;
                confirm(printer, &response, response.header, line)
            }
            Self::RevokeRole { words } => {
                let [name, role] =
                    exactly(words, "user revoke-role requires user name and role name as its argument")?;
                let line = format!("Role {role} is revoked from user {name}");
                let response = context
                    .untimed_client()
                    .await?
                    .call(pb::AuthUserRevokeRoleRequest { name, role })
                    .await?;
                confirm(printer, &response, response.header, line)
            }
        }
    }
}

/// Prints a response that contains only a header. The `simple` format prints `line` instead.
pub(super) fn confirm(
    printer: Printer,
    response: &impl NamedMessage,
    header: Option<ResponseHeader>,
    line: impl Into<Vec<u8>>,
) -> CtlResult {
    printer.message(response).fields(|out| _ = out.header(header)).line(line).print()
}

fn name_of(verb: &str, words: Vec<String>) -> CtlResult<String> {
    let [name] = exactly(words, &format!("user {verb} command requires user name as its argument"))?;
    Ok(name)
}

async fn get(name: String, detail: bool, context: &Context) -> CtlResult {
    let client = context.untimed_client().await?;
    let response = client.call(pb::AuthUserGetRequest { name: name.clone() }).await?;
    if !detail {
        let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
        return context.printer.message(&response).line(format!("User: {name}\nRoles:{roles}")).print();
    }
    print(format!("User: {name}\n"))?;
    for role in response.roles {
        print("\n")?;
        roles::show(&client, context.printer, role).await?;
    }
    Ok(())
}

/// Reads a password from the first line of standard input, without surrounding whitespace. etcdctl keeps only the first
/// word, which turns a passphrase into a password that is easy to guess.
fn read_password() -> CtlResult<String> {
    match terminal::read_line().exit_with(FAILED)?.trim() {
        "" => {
            Err(Exit::usage("empty password").with_cause("the first line of standard input has no password"))
        }
        password => Ok(password.to_owned()),
    }
}

fn ask_twice(name: &str) -> CtlResult<String> {
    let ask = |prompt: String| {
        terminal::prompt_password(&prompt)
            .map_err(|error| Exit::usage(format!("failed to ask password: {error}")))
    };
    let password = ask(format!("Password of {name}: "))?;
    if password.is_empty() {
        return Err(Exit::usage("empty password"));
    }
    if ask(format!("Type password of {name} again for confirmation: "))? != password {
        return Err(Exit::usage("given passwords are different"));
    }
    Ok(password)
}

//! Sends random writes during a migration from etcd: to a mixed cluster, and to an etcd member whose WAL is then
//! imported. Each write must have the same effect in Decklog as in etcd. The requests cover alarms, users, outdated
//! tokens, and unusual forms that only etcd accepts.

mod calls;
mod contents;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use tonic::transport::Channel;

use super::sequences::Generator;
use crate::conversion::cluster::{start, three_members};
use crate::conversion::{Etcd, as_decklog, convert, copy_of, run, tool, use_database_of, use_jwt};
use crate::support::http_client;
use crate::support::seeds::{cases, seed};
use crate::support::server::Server;
use calls::{Call, Receiver, USERS};
use contents::{Contents, contents};

/// The number of mixed clusters, and of imports.
const MIGRATIONS: u64 = 1;
/// The members of a mixed cluster are compared after each round.
const ROUNDS: usize = 8;
const CALLS_PER_ROUND: usize = 40;
const CALLS_PER_IMPORT: usize = 400;

fn generators() -> impl Iterator<Item = (u64, Generator)> {
    let seed = seed();
    (0..cases(MIGRATIONS)).map(move |index| (index, Generator::new(seed, index)))
}

#[tokio::test]
async fn mixed_members_have_the_data_of_etcd() {
    let Some(etcd) = Etcd::or_skip("mixed_members_have_the_data_of_etcd") else { return };
    for (index, mut generator) in generators() {
        let has_v2 = etcd.version().starts_with("3.5.");
        let members = three_members(&etcd, if has_v2 { &["--enable-v2"] } else { &[] });
        let (mut servers, decklog_count) = (Vec::from(start(members).await), 1 + index as usize % 2);
        for member in 0..decklog_count {
            // Wait for a successful read, which shows that the cluster has a leader and a cluster version again.
            contents(&servers[2].channel, None).await;
            let launch = servers.remove(member).stop().await;
            let launch = as_decklog(&launch, &["--take-over", "--mix-with-untested-etcd"]);
            servers.insert(member, Server::launch(launch).await);
        }
        for round in 0..ROUNDS {
            let mut history = Vec::new();
            if has_v2 {
                let method = generator.pick(&["PUT", "POST", "DELETE"]);
                http_client::send(servers[2].launch.client_port, method, "/v2/keys/caf%E9?value=%E9");
            }
            for _ in 0..CALLS_PER_ROUND {
                let member = generator.below(3) as usize;
                let receiver = match decklog_count {
                    _ if member < decklog_count => Receiver::Decklog,
                    2 => Receiver::OnlyEtcd,
                    _ => Receiver::OneOfSeveralEtcds,
                };
                let call = generator.call(receiver);
                let result = call.send(&servers[member].channel, None).await;
                history.push(format!("member {member}: {call:?}: {result:?}"));
            }
            assert_equal(&mut servers, &format!("cluster {index}, round {round}:\n{}", history.join("\n")))
                .await;
        }
        let launch = servers.remove(0).kill();
        convert("export", &launch);
        let mut launch = etcd.as_etcd(&launch);
        launch.more_flags.truncate(launch.more_flags.len() - 2);
        servers.insert(0, Server::launch(launch).await);
        assert_equal(&mut servers, &format!("cluster {index}, after the export")).await;
    }
}

async fn assert_equal(servers: &mut [Server], history: &str) {
    let exits: Vec<_> = servers.iter_mut().filter_map(Server::exit_report).collect();
    assert!(exits.is_empty(), "{history}\na member has ended: {}", exits.join("\n"));
    let expected = contents(&servers[2].channel, None).await;
    for (member, server) in servers.iter().enumerate() {
        let found = contents(&server.channel, None).await;
        assert!(found == expected, "{history}\nmember {member} has {found:#?}\netcd has {expected:#?}");
    }
}

#[tokio::test]
async fn imported_log_has_the_effect_that_etcd_acknowledged() {
    let Some(etcd) = Etcd::or_skip("imported_log_has_the_effect_that_etcd_acknowledged") else { return };
    let mut first = etcd.launch(&[]);
    use_jwt(&mut first);
    let server = Server::launch(first).await;
    for call in calls::auth_setup() {
        call.send(&server.channel, None).await.expect("the users can be set up");
    }
    let first = server.stop().await;
    for (index, mut generator) in generators() {
        let server = Server::launch(copy_of(&first)).await;
        let history = send_as_users(&mut generator, &server.channel).await;
        let expected = contents_for_root(&server).await;
        let launch = server.kill();
        use_database_of(&first, &launch);
        let output = run(&mut tool("import", &launch));
        if output.code != Some(0) {
            assert!(output.stderr_text().contains("some patch versions of etcd accept"), "{output:?}");
            convert(&format!("import --etcd-version={}", etcd.version()), &launch);
        }
        let server = Server::launch(as_decklog(&launch, &[])).await;
        let found = contents_for_root(&server).await;
        assert!(
            found == expected,
            "import {index}:\n{history}\nDecklog has {found:#?}\netcd had {expected:#?}"
        );
    }
}

/// Sends random calls as random users. Returns one line for each call and its result.
async fn send_as_users(generator: &mut Generator, channel: &Channel) -> String {
    let (mut tokens, mut history) = (USERS.map(|_| None), Vec::new());
    for _ in 0..CALLS_PER_IMPORT {
        let call = generator.call(Receiver::OnlyEtcd);
        let user = if call.needs_root() && !generator.one_in(5) { 0 } else { generator.below(3) as usize };
        let call = if user == 0 { call } else { call.without_empty_ranges() };
        if !generator.one_in(4) {
            tokens[user] = log_in(channel, USERS[user]).await;
        }
        let token = tokens[user].as_deref().filter(|_| !generator.one_in(30));
        let result = call.send(channel, token).await;
        history.push(format!("{}: {call:?}: {result:?}", token.map_or("no user", |_| USERS[user])));
    }
    history.join("\n")
}

async fn log_in(channel: &Channel, user: &str) -> Option<String> {
    let request = pb::AuthenticateRequest { name: user.to_owned(), password: user.to_owned() };
    Some(AuthClient::new(channel.clone()).authenticate(request).await.ok()?.into_inner().token)
}

async fn contents_for_root(server: &Server) -> Contents {
    contents(&server.channel, log_in(&server.channel, USERS[0]).await.as_deref()).await
}

/// etcd's hash follows another rule when there are no keys, and counts a key as absent in the revision that deletes it.
/// Decklog must compute the same hash after a transaction that deletes all keys and puts one again.
#[tokio::test]
async fn hash_ignores_a_key_that_is_put_again() {
    let Some(etcd) = Etcd::or_skip("hash_ignores_a_key_that_is_put_again") else { return };
    let mut found = Vec::new();
    for launch in [etcd.launch(&[]), as_decklog(&etcd.launch(&[]), &[])] {
        let server = Server::launch(launch).await;
        for call in [Call::Compaction, Call::Compaction, calls::replace_all_keys()] {
            call.send(&server.channel, None).await.expect("the call succeeds");
        }
        found.push(contents(&server.channel, None).await);
        let launch = server.stop().await;
        // A conversion compares the hash of the key space with that of etcd's file.
        convert(if launch.program == etcd.server { "import" } else { "export" }, &launch);
    }
    assert_eq!(found[0], found[1]);
}

#[tokio::test]
async fn mixed_member_refuses_transactions_that_harm_etcd() {
    let Some(etcd) = Etcd::or_skip("mixed_member_refuses_transactions_that_harm_etcd") else { return };
    let server = Server::launch(as_decklog(&etcd.launch(&[]), &[])).await;
    let mut command = std::process::Command::new(&server.launch.program);
    let output = run(command.args(["move", "back", "--to=3.5", "--endpoints", &server.launch.client_url()]));
    assert_eq!(output.code, Some(0), "{output:?}");
    for call in [calls::replace_all_keys(), calls::put_and_read_at(-1), calls::put_and_read_at(1)] {
        let result = call.send(&server.channel, None).await;
        assert!(result.as_ref().is_err_and(|error| error.contains("decklog move finish")), "{result:?}");
    }
    assert_eq!(calls::put_and_read_at(0).send(&server.channel, None).await, Ok(()));
}

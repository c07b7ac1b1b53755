//! Compares the errors for clients with errors.json, in both directions.

use std::collections::BTreeSet;

use decklog::internal::ClientError;

use crate::contract::tables::{assert_same, table, text};

/// etcd's table has a code for these errors, but its server sends them without one. Clients see Unknown.
const SENT_AS_UNKNOWN: [&str; 2] = ["RequestTooManyRequests", "MemberNotEnoughStarted"];

#[test]
fn errors_have_etcds_codes_and_texts() {
    let table = table("errors.json");
    let rows = table.as_array().expect("errors.json is a list");
    let in_etcd: BTreeSet<String> = rows
        .iter()
        .map(|row| {
            let name = text(row, "name");
            let code = match text(row, "grpc_code") {
                _ if SENT_AS_UNKNOWN.contains(&name) => "Unknown",
                "Canceled" => "Cancelled", // tonic's spelling
                code => code,
            };
            format!("{name}: {code} {:?}", text(row, "message"))
        })
        .collect();
    let in_decklog: BTreeSet<String> = ClientError::ALL
        .iter()
        .map(|error| format!("{}: {:?} {:?}", error.name(), error.code(), error.text()))
        .collect();
    assert_eq!(in_decklog.len(), ClientError::ALL.len(), "ClientError::ALL has duplicates");
    assert_same("errors", &in_etcd, &in_decklog);
}

//! Tests that an alarm is logged once, with the numbers that explain it.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::members::wait_for_log;
use crate::support::server::{Server, decklog_program};

const MAX_WRITES: usize = 1000;

/// Regression test: the NOSPACE alarm was not logged.
#[tokio::test]
async fn quota_alarm_is_logged_with_its_numbers() {
    // Only stored bytes count towards the quota. By default, up to 1 MiB is buffered for a second before it is stored.
    let flags = ["--quota-backend-bytes=100000", "--backend-batch-interval=10ms"];
    let server = Server::start(decklog_program(), &flags).await;
    let mut kv = KvClient::new(server.channel.clone());
    let mut refused = 0;
    for number in 0..MAX_WRITES {
        let (key, value) = (number.to_string().into(), vec![7; 1000].into());
        let request = pb::PutRequest { key, value, ..pb::PutRequest::default() };
        refused += usize::from(kv.put(request).await.is_err());
    }
    assert!(refused > MAX_WRITES / 2, "{refused}");
    wait_for_log(&server.launch, "an alarm is active").await;
    let log = server.launch.log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("an alarm is active")).collect();
    let [line] = lines[..] else { panic!("{lines:#?}") };
    let line: serde_json::Value = serde_json::from_str(line).expect("valid JSON");
    assert_eq!((&line["alarm"], &line["quota_bytes"]), (&"NOSPACE".into(), &100_000.into()));
    assert!(line["bytes_in_use"].as_u64().is_some_and(|bytes| (90_000..200_000).contains(&bytes)), "{line}");
    let request = pb::AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: 0,
        alarm: pb::AlarmType::Nospace.into(),
    };
    let mut maintenance = MaintenanceClient::new(server.channel.clone());
    let active = pb::AlarmRequest { action: AlarmAction::Get.into(), ..request };
    let alarms = maintenance.alarm(active).await.expect("the server answers").into_inner().alarms;
    let request = pb::AlarmRequest { member_id: alarms[0].member_id, ..request };
    maintenance.alarm(request).await.expect("the server answers");
    wait_for_log(&server.launch, "an alarm is no longer active").await;
}

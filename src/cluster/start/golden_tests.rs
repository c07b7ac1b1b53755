//! Pins the JSON of the persisted startup state in `member/auto.json`, and of the report that a member sends to peers.

use super::history::{Force, Lineage};
use super::notes::{
    Damage, DamagedPart, LastWrite, MemberRecord, Offer, QuietBackup, Rival, StartNotes, UnfinishedStep,
};
use super::report::{ClusterView, FoundingPlan, Holding, Leadership, ListedMember, MemberReport, Standing};
use crate::tests::golden::assert_round_trip;

const MEMBER: &str = r#"{"id":1,"name":"m","urls":["u"],"is_learner":true,"is_standby":true}"#;
const PLAN: &str = r#"{"founders":[$MEMBER],"token":"t","point":"p"}"#;
const LINEAGE: &str = r#"{"token":"t","began":1,"founders":[$MEMBER],"forces":[
    {"id":2,"survivor":3,"kept":[4,5],"dropped":[6],"revision":7,"shown_at":8,"has_moved":true,"is_drill":true,
    "urls":["u"]}]}"#;
const CONFLICT: &str = r#"{"tag":1,"members":[$MEMBER],"is_chosen":true,"own_written_at":2,"revision":3,
    "is_foreign":true}"#;
const VIEW: &str = r#"{"cluster":1,"own":2,"members":[$MEMBER],"removed":[3],"begun":[4],"leader":{"Confirmed":5},
    "size":6,"takes_learner":true,"last_entry":[7,8],"founded":$PLAN,"lineage":$LINEAGE,"incarnation":9,
    "met":[[10,11]],"votes":[[12,13]],"is_alone":true,"revision":14,"keys":15,"written_at":16,"written_before":17,
    "resumed":[18],"bytes":19,"code_salt":20}"#;
const REPORT: &str = r#"{"name":"n","urls":["u"],"service":"s","holds":"Removed","process":1,"clock":2,"token":"t",
    "stored":$VIEW,"standing":"WithoutData","initial_cluster":[$MEMBER],"moved_to":["v"],"may_force":true,
    "is_misplaced":true,"has_standby_flag":true}"#;

/// Replaces each placeholder, such as `$MEMBER`, with the JSON in the constant of that name.
fn expand(json: &str) -> String {
    json.replace("$VIEW", VIEW)
        .replace("$CONFLICT", CONFLICT)
        .replace("$LINEAGE", LINEAGE)
        .replace("$PLAN", PLAN)
        .replace("$MEMBER", MEMBER)
}

fn member() -> ListedMember {
    ListedMember { id: 1, name: "m".into(), urls: vec!["u".into()], is_learner: true, is_standby: true }
}

fn plan() -> FoundingPlan {
    FoundingPlan { founders: vec![member()], token: "t".into(), point: Some("p".into()) }
}

fn lineage() -> Lineage {
    let recovery = Force {
        id: 2,
        survivor: 3,
        kept: (4, 5),
        dropped: vec![6],
        revision: 7,
        shown_at: Some(8),
        has_moved: true,
        is_drill: true,
        urls: vec!["u".into()],
    };
    Lineage { token: Some("t".into()), began: 1, founders: vec![member()], forces: vec![recovery] }
}

fn conflict() -> Rival {
    Rival {
        tag: 1,
        members: vec![member()],
        is_chosen: true,
        own_written_at: Some(2),
        revision: 3,
        is_foreign: true,
    }
}

fn view() -> ClusterView {
    ClusterView {
        cluster: 1,
        own: 2,
        members: vec![member()],
        removed: vec![3],
        begun: vec![4],
        leader: Leadership::Confirmed(5),
        size: Some(6),
        takes_learner: true,
        last_entry: (7, 8),
        founded: Some(plan()),
        lineage: Some(lineage()),
        incarnation: 9,
        met: vec![(10, 11)],
        votes: vec![(12, 13)],
        is_alone: true,
        revision: 14,
        keys: Some(15),
        written_at: Some(16),
        written_before: Some(17),
        resumed: [18].into(),
        bytes: 19,
        code_salt: 20,
    }
}

fn report() -> MemberReport {
    MemberReport {
        name: "n".into(),
        urls: vec!["u".into()],
        service: Some("s".into()),
        holds: Holding::Removed,
        process: 1,
        clock: 2,
        token: Some("t".into()),
        stored: Some(view()),
        standing: Standing::WithoutData,
        founders: vec![member()],
        moved_to: Some(vec!["v".into()]),
        may_force: true,
        is_misplaced: true,
        has_standby_flag: true,
    }
}

#[test]
fn persisted_state() {
    let record = MemberRecord {
        member: 4,
        lineage: Some(lineage()),
        last_write: Some(LastWrite { entry: (5, 6), time: 7 }),
        yielded_to: Some(conflict()),
        resumed: [8].into(),
        quiet_backup: QuietBackup { segments: 9, since: 10, process: 11, has_other_writer: true },
        offer: Offer { entry: (12, 13), since: Some(14), withdrawals: 15 },
        spent_code: Some("c".into()),
        was_refused: true,
        unfinished: Some(UnfinishedStep::Force),
        damage: Some(Damage {
            part: DamagedPart::Log,
            cause: "d".into(),
            may_have_passed: true,
            needed_entry: 16,
        }),
        has_resigned: true,
    };
    let state = StartNotes {
        id: 1,
        urls: vec!["u".into()],
        removed: Some(2),
        cluster: Some(3),
        seen: ["s".to_owned()].into(),
        founded: Some(plan()),
        own: record,
        repairs: vec![17],
    };
    let expected = r#"{"id":1,"urls":["u"],"removed":2,"cluster":3,"seen":["s"],"founded":$PLAN,
        "own":{"member":4,"lineage":$LINEAGE,"last_write":{"entry":[5,6],"time":7},"yielded_to":$CONFLICT,
            "resumed":[8],"quiet_backup":{"segments":9,"since":10,"process":11,"has_other_writer":true},
            "offer":{"entry":[12,13],"since":14,"withdrawals":15},"spent_code":"c","was_refused":true,
            "unfinished":"Force","damage":{"part":"Log","cause":"d","may_have_passed":true,"needed_entry":16},
            "has_resigned":true},
        "repairs":[17]}"#;
    assert_round_trip(&state, &expand(expected));
}

#[test]
fn persisted_state_variants() {
    assert_round_trip(
        &[DamagedPart::Store, DamagedPart::Notes, DamagedPart::Log],
        r#"["Store","Notes","Log"]"#,
    );
    assert_round_trip(
        &[UnfinishedStep::Force, UnfinishedStep::SetAside { covered_by: Some(1) }],
        r#"["Force",{"SetAside":{"covered_by":1}}]"#,
    );
}

#[test]
fn member_report() {
    assert_round_trip(&report(), &expand(REPORT));
}

/// Version 0.4.0 sends the report's `initial_cluster` field under the name `founders`.
#[test]
fn member_report_with_earlier_field_name() {
    let json = expand(REPORT).replace(r#""initial_cluster""#, r#""founders""#);
    assert_eq!(serde_json::from_str::<MemberReport>(&json).expect("the report is accepted"), report());
}

#[test]
fn member_report_variants() {
    assert_round_trip(
        &[Leadership::Absent, Leadership::Unknown, Leadership::Confirmed(1)],
        r#"["Absent","Unknown",{"Confirmed":1}]"#,
    );
    assert_round_trip(
        &[Standing::Starting, Standing::WithoutData, Standing::Misplaced, Standing::Yielded(conflict())],
        &expand(r#"["Starting","WithoutData","Misplaced",{"Yielded":$CONFLICT}]"#),
    );
    let empty = Holding::Nothing { id: 1, founders: vec!["u".into()], plan: Some(plan()) };
    assert_round_trip(
        &[empty, Holding::Unopened, Holding::Removed, Holding::Member(Box::new(view()))],
        &expand(
            r#"[{"Nothing":{"id":1,"founders":["u"],"plan":$PLAN}},"Unopened","Removed",{"Member":$VIEW}]"#,
        ),
    );
}

//! Tests of the names of attachments (docs/internals/protocol.md 8.14).

use downpour_core::cluster::attachment::{AttachmentName, AttachmentsInUse};
use downpour_core::cluster::checkpoint::NetworkCheck;

use super::checkpoints::{ended, saved, start};
use super::lost::A;
use super::*;
use crate::state::command::attaching::Attach;

const OLD: AttachmentName = AttachmentName { sha256: [1; 32], bytes: 1 };
const NEW: AttachmentName = AttachmentName { sha256: [2; 32], bytes: 1 };
const UNFINISHED: AttachmentName = AttachmentName { sha256: [3; 32], bytes: 1 };

/// Returns the upload that is due, or `None` if the property was set.
fn attach(
    machine: &mut Machine,
    session: SessionId,
    name: AttachmentName,
    uploaded: Option<u64>,
) -> Option<u64> {
    let attach = Attach { session, key: "graph".into(), name, uploaded };
    match machine.apply(Command::Attach(JOB, attach)).unwrap() {
        Reply::ViewVersion(version) => Some(version),
        _ => None,
    }
}

fn upload(machine: &mut Machine, session: SessionId, name: AttachmentName) {
    let began = attach(machine, session, name, None);
    assert!(began.is_some() && !used(machine).is_stored(name));
    assert_eq!(attach(machine, session, name, began), None);
}

fn used(machine: &Machine) -> &AttachmentsInUse {
    &machine.state.cluster().job(JOB).unwrap().view.requests.attachments
}

#[test]
fn attachment_stays_for_a_property_a_checkpoint_or_an_upload() {
    let (mut machine, _) = Machine::with_job(2, 1);
    let kept = |machine: &Machine| [OLD, NEW, UNFINISHED].map(|name| used(machine).contains(name));
    let session = machine.open(JOB);
    upload(&mut machine, session, OLD);
    assert_eq!(attach(&mut machine, session, OLD, None), None, "it is not uploaded again");
    machine.apply(start(A)).unwrap();
    upload(&mut machine, session, NEW);
    attach(&mut machine, session, UNFINISHED, None);
    assert_eq!(kept(&machine), [true; 3]);
    let sent = v1::AttachmentsInUse::from(used(&machine));
    assert_eq!(AttachmentsInUse::try_from(sent).as_ref(), Ok(used(&machine)));
    machine.apply(ended(A, "given up")).unwrap();
    assert_eq!(kept(&machine), [false, true, true]);
    machine.apply(Command::CloseSessions(vec![(JOB, session)])).unwrap();
    assert_eq!(kept(&machine), [false, true, false]);
}

#[test]
fn rollback_restores_attachment_properties_and_voids_uploads() {
    let (mut machine, _) = Machine::with_job(2, 1);
    let session = machine.open(JOB);
    upload(&mut machine, session, OLD);
    for command in [start(A), saved(A, 1, 9), ended(A, "")] {
        machine.apply(command).unwrap();
    }
    upload(&mut machine, session, NEW);
    let began = attach(&mut machine, session, UNFINISHED, None);
    let Command::Rollback(mut plan) = machine.lose() else { panic!() };
    plan.properties.insert("graph".into(), OLD.to_string());
    machine.apply(Command::Rollback(plan)).unwrap();
    // The second request repeats one whose response was lost.
    for _ in 0..2 {
        assert!(attach(&mut machine, session, UNFINISHED, began) > began);
    }
    assert_eq!(used(&machine).referenced, [OLD].into());
}

#[test]
fn view_tells_workers_when_to_check_the_network() {
    let (mut machine, _) = Machine::with_job(2, 1);
    let check =
        |machine: &Machine| machine.state.cluster().job(JOB).unwrap().view.requests.network_check;
    let set = |machine: &mut Machine, value: &str| {
        let key = NetworkCheck::PROPERTY.into();
        let change = PropertyChange { key, value: value.into(), expected: None };
        machine.apply(Command::SetProperty(JOB, change)).unwrap();
        check(machine)
    };
    let session = machine.open(JOB);
    assert_eq!(set(&mut machine, NetworkCheck::OUTDATED), NetworkCheck::Unneeded);
    upload(&mut machine, session, OLD);
    assert_eq!(check(&machine), NetworkCheck::Outdated);
    assert_eq!(set(&mut machine, NetworkCheck::REQUESTED), NetworkCheck::Requested);
    assert_eq!(set(&mut machine, ""), NetworkCheck::Current);
    assert_eq!(set(&mut machine, &session.0.to_string()), NetworkCheck::Running);
    machine.apply(Command::CloseSessions(vec![(JOB, session)])).unwrap();
    assert_eq!(check(&machine), NetworkCheck::Requested, "another worker must take over");

    machine.apply(start(A)).unwrap();
    let open = machine.state.cluster().job(JOB).unwrap().checkpoints.open.clone().unwrap();
    let keys = Vec::from_iter(open.properties.iter().map(|property| property.key.as_str()));
    assert_eq!(keys, ["graph"]);
}

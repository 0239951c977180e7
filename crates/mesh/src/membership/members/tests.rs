use proptest::prelude::*;

use super::*;
use crate::membership::entry::tests::signer;
use crate::noise::Fingerprint;

fn id(number: u8) -> PeerId {
    Fingerprint::of(&signer(number).public_key()).id()
}

fn following(admin: u8) -> Members {
    let mut members = Members::default();
    members.set_admin(id(admin));
    members
}

/// The admin's state after it has signed this many lists of nodes 1 and 2.
fn signed(admin: u8, lists: u8) -> Members {
    let mut members = following(admin);
    for list in 0..lists {
        let invitation = Invitation::new(id(admin), [100 + list; 32]);
        members.sign(&mut signer(admin), invitation, [id(1), id(2)].into());
    }
    members
}

fn parts(members: &Members) -> (MemberList, Invitation) {
    let (list, invitation) = (members.list().unwrap(), members.invitation().unwrap());
    (list.clone(), invitation.clone())
}

#[test]
fn admission_holds_for_one_identity_and_one_list() {
    let (first, second) = (signed(1, 1), signed(1, 2));
    let admission = [parts(&first).1.admit(id(3))];
    assert!(first.admits(id(2), &[]) && first.admits(id(3), &admission));
    assert!(!first.admits(id(3), &[]) && !first.admits(id(4), &admission));
    assert!(!second.admits(id(3), &admission));
}

#[test]
fn only_newer_lists_of_the_admin_count() {
    let mut member = following(1);
    member.take_list(id(2), parts(&signed(3, 5)).0);
    assert_eq!(member.list(), None);
    for lists in [2, 1] {
        member.take_list(id(2), parts(&signed(1, lists)).0);
        assert_eq!(member.list(), signed(1, 2).list());
    }
}

#[test]
fn new_admin_replaces_a_list_with_the_same_number() {
    for (former, next) in [(1, 3), (3, 1)] {
        let mut member = following(former);
        member.take_list(id(2), parts(&signed(former, 1)).0);
        member.replace_admin(id(next));
        member.take_list(id(2), parts(&signed(next, 1)).0);
        assert_eq!(member.list(), signed(next, 1).list());
    }
}

#[test]
fn only_the_new_admin_itself_replaces_a_list_with_a_higher_number() {
    let mut member = following(3);
    member.take_list(id(2), parts(&signed(3, 9)).0);
    member.replace_admin(id(1));
    member.take_list(id(2), parts(&signed(1, 2)).0);
    member.take_list_from_signer(id(2), parts(&signed(4, 1)).0);
    assert_eq!(member.list(), signed(3, 9).list());
    for lists in [2, 1] {
        member.take_list_from_signer(id(2), parts(&signed(1, lists)).0);
        assert_eq!(member.list(), signed(1, 2).list());
    }
}

#[test]
fn old_token_takes_nothing_from_a_member() {
    let ((old_list, old), (list, current)) = (parts(&signed(1, 1)), parts(&signed(1, 2)));
    let mut member = Members::default();
    member.offer(id(3), current.clone());
    member.take_list(id(3), list.clone());
    member.offer(id(3), old.clone());
    member.take_list(id(3), old_list);
    member.take_invitation(id(3), old);
    assert_eq!(parts(&member), (list, current));
    assert!(!member.excludes(id(3)) && member.admin() == Some(id(1)));
}

#[test]
fn token_overrides_any_list_of_a_former_admin() {
    let mut member = following(3);
    member.take_list(id(2), parts(&signed(3, 9)).0);
    let (list, invitation) = parts(&signed(1, 1));
    member.offer(id(2), invitation);
    member.take_list(id(2), list.clone());
    assert_eq!((member.admin(), member.list()), (Some(id(1)), Some(&list)));
}

#[test]
fn changed_list_is_refused() {
    let bytes = parts(&signed(1, 1)).0.bytes().to_vec();
    assert_eq!(MemberList::verify(&bytes).as_ref(), signed(1, 1).list());
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert_eq!(MemberList::verify(&changed), None, "byte {at}");
    }
}

#[test]
fn list_of_the_most_peers_fits_a_handshake() {
    let ids = (0..=crate::MAX_PEERS as u64).map(|number| PeerId(number.to_be_bytes()));
    let (mut members, invitation) = (following(1), Invitation::new(id(1), [7; 32]));
    members.sign(&mut signer(1), invitation, ids.collect());
    let message = crate::Message::Credentials(members.credentials(id(1)).unwrap().into());
    let mut deframer = crate::Deframer::new();
    deframer.push(&crate::preamble());
    deframer.push(&crate::stand_in::encode(message.clone(), None));
    assert_eq!(
        deframer.next_message(crate::Stage::Handshake),
        Ok(Some(message))
    );
}

proptest! {
    #[test]
    fn stored_form_is_read_whole_or_not_at_all(
        lists in 0..3u8,
        has_offer: bool,
        allowed: Option<BTreeSet<[u8; 8]>>,
        cut: prop::sample::Index,
    ) {
        let mut members = signed(1, lists);
        members.allow(allowed.map(|ids| ids.into_iter().map(PeerId).collect()));
        if has_offer {
            members.offer(id(1), Invitation::new(id(4), [9; 32]));
        }
        let bytes = members.encode();
        prop_assert_eq!(Members::decode(&bytes), Some(members));
        prop_assert_eq!(Members::decode(&bytes[..cut.index(bytes.len())]), None);
    }
}

use proptest::prelude::*;

use super::*;
use crate::membership::entry::tests::signer;
use crate::noise::Fingerprint;

fn id(number: u8) -> PeerId {
    Fingerprint::of(&signer(number).public_key()).id()
}

fn name(number: u8) -> PeerName {
    format!("n{number}").parse().unwrap()
}

fn roll(numbers: &[u8]) -> Roll {
    let named = |number: &u8| (id(*number), Some(name(*number)));
    numbers.iter().map(named).collect()
}

/// The admin signs its next list at this time, without these nodes.
fn remove(admin: &mut Members, number: u8, without: &[u8], now: u64) {
    let invitation = Invitation::new(id(number), [now.to_le_bytes()[0] ^ number; 32]);
    let mut staying = admin.roll();
    staying.insert(id(number), Some(name(number)));
    let removed = roll(without).into_iter().map(|(id, name)| (Some(id), name));
    staying.retain(|id, _| !roll(without).contains_key(id));
    assert!(admin.sign(
        &mut signer(number),
        invitation,
        &staying,
        removed.collect(),
        now
    ));
}

/// A member gets the credentials of another one, at these times of their two clocks.
fn hear(member: &mut Members, me: u8, (from, sender): (&Members, u8), clocks: [u64; 2]) {
    let theirs = from.secret_credentials(id(sender), clocks[1]);
    member.take_handovers(&theirs.handovers);
    member.take_list(id(me), from.list().unwrap(), Some(id(sender)));
    member.take_invitation(id(me), theirs.invitation.unwrap(), &theirs.ages, clocks[0]);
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
        assert!(members.sign(
            &mut signer(admin),
            invitation,
            &roll(&[1, 2]),
            Vec::new(),
            1
        ));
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
    member.take_list(id(2), &parts(&signed(3, 5)).0, None);
    assert_eq!(member.list(), None);
    for lists in [2, 1] {
        member.take_list(id(2), &parts(&signed(1, lists)).0, None);
        assert_eq!(member.list(), signed(1, 2).list());
    }
}

#[test]
fn new_admin_replaces_a_list_with_the_same_number() {
    for (former, next) in [(1, 3), (3, 1)] {
        let mut member = following(former);
        member.take_list(id(2), &parts(&signed(former, 1)).0, None);
        member.replace_admin(id(next));
        member.take_list(id(2), &parts(&signed(next, 1)).0, None);
        assert_eq!(member.list(), signed(next, 1).list());
    }
}

#[test]
fn only_the_new_admin_itself_replaces_a_list_with_a_higher_number() {
    let mut member = following(3);
    member.take_list(id(2), &parts(&signed(3, 9)).0, None);
    member.replace_admin(id(1));
    member.take_list(id(2), &parts(&signed(1, 2)).0, None);
    member.take_list(id(2), &parts(&signed(4, 1)).0, Some(id(4)));
    assert_eq!(member.list(), signed(3, 9).list());
    for lists in [2, 1] {
        member.take_list(id(2), &parts(&signed(1, lists)).0, Some(id(1)));
        assert_eq!(member.list(), signed(1, 2).list());
    }
}

#[test]
fn old_token_takes_nothing_from_a_member() {
    let ((old_list, old), (list, current)) = (parts(&signed(1, 1)), parts(&signed(1, 2)));
    let mut member = Members::default();
    member.offer(id(3), current.clone());
    member.take_list(id(3), &list, None);
    member.offer(id(3), old.clone());
    member.take_list(id(3), &old_list, None);
    member.take_invitation(id(3), old, &Ages::new(), 0);
    assert_eq!(parts(&member), (list, current));
    assert!(!member.excludes(id(3)) && member.admin() == Some(id(1)));
}

#[test]
fn token_overrides_any_list_of_a_former_admin() {
    let mut member = following(3);
    member.take_list(id(2), &parts(&signed(3, 9)).0, None);
    let (list, invitation) = parts(&signed(1, 1));
    member.offer(id(2), invitation);
    member.take_list(id(2), &list, None);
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
    let roll = ids.map(|id| (id, Some(name(1)))).collect();
    assert!(members.sign(&mut signer(1), invitation.clone(), &roll, Vec::new(), 1));
    let removed = roll.iter().map(|(id, name)| (Some(*id), name.clone()));
    assert!(!members.sign(&mut signer(1), invitation, &roll, removed.collect(), 1));
    let message = crate::Message::Credentials(members.credentials(id(1)).unwrap().into());
    let mut deframer = crate::Deframer::new();
    deframer.push(&crate::preamble());
    deframer.push(&crate::stand_in::encode(message.clone(), None));
    assert_eq!(
        deframer.next_message(crate::Stage::Handshake),
        Ok(Some(message))
    );
}

#[test]
fn removal_outlasts_the_list_of_another_admin() {
    let (mut first, mut second) = (following(1), following(1));
    first.meet(id(3), &name(3), 5);
    remove(&mut first, 1, &[], 10);
    hear(&mut second, 2, (&first, 1), [10, 10]);
    second.replace_admin(id(2));
    remove(&mut second, 2, &[3], 20);
    remove(&mut first, 1, &[], 30);
    second.replace_admin(id(1));
    hear(&mut second, 2, (&first, 1), [40, 40]);
    assert_eq!(second.list(), first.list());
    assert!(first.admits(id(3), &[]) && !second.admits(id(3), &[]));

    // Once the admin has removed it too, a new token lets it in.
    remove(&mut first, 1, &[3], 50);
    hear(&mut second, 2, (&first, 1), [50, 50]);
    assert!(!second.admits(id(3), &[]));
    assert!(second.admits(id(3), &[parts(&first).1.admit(id(3))]));
}

#[test]
fn list_that_has_ended_never_returns() {
    let mut first = following(1);
    remove(&mut first, 1, &[], 10);
    let mut second = following(1);
    hear(&mut second, 2, (&first, 1), [10, 10]);
    second.replace_admin(id(2));
    remove(&mut second, 2, &[], 20);
    let current = parts(&second);
    second.hand_over(&mut signer(2), id(1));
    second.offer(id(2), parts(&first).1);
    hear(&mut second, 2, (&first, 1), [30, 30]);
    assert_eq!(parts(&second), current);
}

#[test]
fn host_that_has_joined_again_stays_under_another_admin() {
    let (mut first, mut other) = (following(1), following(4));
    remove(&mut first, 1, &[3], 10);
    first.meet(id(3), &name(3), 20);
    other.meet(id(3), &name(3), 20);
    remove(&mut other, 4, &[], 30);
    first.replace_admin(id(4));
    hear(&mut first, 1, (&other, 4), [40, 40]);
    assert!(first.list() == other.list() && first.admits(id(3), &[]));
}

#[test]
fn handover_counts_once_and_only_from_the_admin() {
    let (mut first, mut other) = (signed(1, 1), signed(3, 1));
    first.hand_over(&mut signer(1), id(2));
    other.hand_over(&mut signer(3), id(4));
    let handovers = |of: &Members| of.credentials(id(1)).unwrap().handovers;
    let mut member = signed(1, 1);
    member.take_handovers(&handovers(&other));
    assert_eq!(member.admin(), Some(id(1)));
    member.take_handovers(&handovers(&first));
    assert_eq!(member.admin(), Some(id(2)));
    member.replace_admin(id(1));
    member.take_handovers(&handovers(&first));
    assert_eq!(member.admin(), Some(id(1)));
    assert!(handovers(&member).is_empty());

    let mut later = signed(1, 2);
    later.take_handovers(&handovers(&first));
    assert_eq!(later.admin(), Some(id(1)));
}

proptest! {
    /// Also if the member has missed further lists, and whatever its clock says.
    #[test]
    fn newcomer_stays_if_it_has_come_before_its_token_ended(
        joined in 11..100u64,
        signed_at in 11..100u64,
        further in 0..3u64,
        offset in 0..1u64 << 40,
        is_removed: bool,
    ) {
        let (mut admin, mut member) = (following(1), following(1));
        remove(&mut admin, 1, &[], 10);
        hear(&mut member, 2, (&admin, 1), [offset + 10, 10]);
        member.meet(id(3), &name(3), offset + joined);
        remove(&mut admin, 1, &[], signed_at);
        for later in 0..further {
            remove(&mut admin, 1, if is_removed { &[3] } else { &[] }, 100 + later);
        }
        hear(&mut member, 2, (&admin, 1), [offset + 200, 200]);
        let stays = joined <= signed_at && !(is_removed && further > 0);
        prop_assert_eq!(member.admits(id(3), &[]), stays);
        prop_assert_eq!(Members::decode(&member.encode()), Some(member));
    }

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

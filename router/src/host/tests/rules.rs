//! Another program loads or flushes the nftables rules.

use super::{in_namespace, shell};
use crate::rules::keeper::RulesKeeper;
use crate::rules::tests::settings;

fn installed() -> RulesKeeper {
    let mut rules = RulesKeeper::open(settings(), [].into()).unwrap();
    assert!(!rules.assert(None).unwrap());
    rules
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn unowned_copy_is_deleted_although_the_own_tables_are_intact() {
    in_namespace("unowned", || {
        let mut rules = installed();
        shell("nft 'table inet weft_weft-gone { chain old { counter; }; }'");
        assert!(!rules.assert(None).unwrap());
        assert!(!shell("nft list tables").contains("gone"));
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn flush_is_reported_although_a_change_has_restored_the_rules() {
    in_namespace("flushed", || {
        let mut rules = installed();
        shell("nft flush ruleset");
        let networks = ["10.40.0.0/24".parse().unwrap()].into();
        rules
            .change_paths(|paths| paths.networks = networks)
            .unwrap();
        assert!(shell("nft list ruleset").contains("10.40.0.0/24"));
        assert!(rules.assert(None).unwrap());
        assert!(!rules.assert(None).unwrap());
    });
}

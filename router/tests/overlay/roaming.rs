//! Hosts that are often off.

use crate::join::run;

/// `start HOST` runs its router, `off HOST` cuts its power, and `says TEXT ARGS..` waits for that
/// text in the status of the first host.
const STEPS: &str = r#"
    start() { ip -n $1 link set eth0 up; weft $1 run 2>>log$1 & }
    off() {
      nsenter --net=netns/$1 nft 'table ip off { chain out { type filter hook output priority 0; drop; }; }'
      kill -9 $(ip netns pids $1); while [ -n "$(ip netns pids $1)" ]; do sleep 0.05; done
      nsenter --net=netns/$1 nft delete table ip off; ip -n $1 address flush eth0
    }
    on() { ip -n $1 address add 192.0.2.$1/24 dev eth0; start $1; }
    says() {
      for _ in {1..600}; do weft 1 status "${@:2}" >said || :; grep "$1" said && return; sleep 0.1; done
      cat said; false
    }
    is_good() {
      weft 1 status >said; cat said; grep -q '^health  *good' said
      weft 1 status --all >said; cat said; grep -q '^health  *good' said
      weft 1 test
    }
"#;

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_roaming_host_is_a_fault_only_while_it_is_on() {
    run(&format!(
        r#"{STEPS}
        weft 1 init >said; token=$(weft 1 token); start 1
        weft 2 join --timeout 60s 192.0.2.1 $token
        weft 2 join --timeout 60s --roaming 192.0.2.1 $token
        grep -x 'roaming = true' 2/etc/weft/weft.toml
        start 2; says '1 of 1 up'
        echo '192.0.2.2 backup.example.com' >1/etc/hosts
        weft 1 connect 192.0.2.2 backup.example.com; says 'backup.example.com.*host2' targets

        off 2; says 'host2 roaming and off'; says 'host2 .* off .* roaming$' peers
        says 'host2 .* none ' peers; says '"host2"' peers --json; is_good
        off 1; on 1; says '^health  *good'; is_good; says 'host2 roaming and off'
        says 'host1 .* [0-9]* free for others' ipam
        sleep 10; is_good

        nsenter --net=netns/2 nft 'table ip cut {{
          chain in {{ type filter hook input priority 0; ip protocol udp drop; }}; }}'
        on 2; says '0 of 1 up'; grep '^health  *bad' said
        if weft 1 test; then false; fi
    "#
    ));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn removal_forgets_the_host_names_of_a_host_that_is_off_since_before_a_restart() {
    run(&format!(
        r#"{STEPS}
        weft 1 init >said; token=$(weft 1 token); start 1
        weft 2 join --timeout 60s --roaming 192.0.2.1 $token
        start 2; says '1 of 1 up'
        echo '192.0.2.2 backup.example.com' >1/etc/hosts
        weft 1 connect backup.example.com; says 'backup.example.com.*host2' targets

        off 2; says 'host2 roaming and off'
        until grep -qs backup 1/lib/weft/target-peers.json; do sleep 0.05; done
        off 1; on 1; says 'host2 roaming and off'
        weft 1 status peers >said; if grep backup said; then false; fi
        weft 1 remove host2
        while weft 1 status targets | grep backup; do sleep 0.05; done
    "#
    ));
}

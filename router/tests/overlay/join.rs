//! `weft init` and `weft join` without systemd. `tests/docker/quick_start.rs` has hosts with it.

use std::process::Command;

/// Two hosts, each with its own `/etc`, `/run` and `/var/lib`. `fails TEXT COMMAND..` expects an
/// error with that text, and without the token.
const HOSTS: &str = r#"
    mount -t tmpfs run /run; cd /run; touch weft; mount --bind "$WEFT" weft
    for n in 1 2; do ip netns add $n; mkdir -p $n/{etc/weft,run,lib}; touch $n/run/program; done
    ip -n 1 link add eth0 type veth peer name eth0 netns 2
    for n in 1 2; do
      ip -n $n address add 192.0.2.$n/24 dev eth0
      ip -n $n link set eth0 up; ip -n $n link set lo up
    done
    weft() {
      nsenter --net=netns/$1 unshare --mount --uts sh -ec 'echo host$0 >/proc/sys/kernel/hostname
        mount --bind weft $0/run/program; mount --bind $0/lib /var/lib; mount --bind $0/etc /etc
        mount --rbind $0/run /run; exec /run/program "$@"' "$@"
    }
    fails() { if "${@:2}" 2>error; then false; fi
      cat error; grep -q -e "$1" error; ! grep 'weft1_\w' error; }
"#;

pub(crate) fn run(script: &str) {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"]);
    command.args([
        "bash",
        "-ec",
        &format!("{HOSTS}trap 'echo failed: $BASH_COMMAND' EXIT\n{script}"),
    ]);
    let output = command
        .env("WEFT", env!("CARGO_BIN_EXE_weft"))
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&text)
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn hosts_without_systemd_join_a_named_network() {
    run(r#"
        echo WEFT_VNI=77 >1/etc/weft/shop.environment
        echo 'ipam_init = "seed=host1"' >1/etc/weft/shop.toml
        weft 1 init --network shop --range 10.200.0.0/16 >said
        token=$(weft 1 token --network shop)
        grep "  echo $token | \(sudo \)\?weft join 192.0.2.1 -$" said
        grep 'weft run --network shop$' said
        [ $(stat -c %a 1/etc/weft/shop.password) = 600 ]

        (until grep -qs waiting error; do sleep 0.05; done
          weft 1 run --network shop --vni 77 2>log) &
        printf '\xef\xbb\xbf%s\r\n' $token | weft 2 join 192.0.2.1 - >said 2>error || cat error
        grep '^Joined. host1: encrypted, direct, .* ms, MTU 1414$' said
        [ $(weft 2 token --network shop) = $token ]
        weft 1 init --network shop | grep -e $token
        fails 'has range 10.200.0.0/16' weft 1 init --network shop --range 10.201.0.0/16
        fails 'is this host' weft 1 join 192.0.2.1 $token
    "#);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn tokens_end_by_time_and_by_rotation() {
    run(r#"
        weft 1 init >said; lasting=$(weft 1 token); weft 1 run 2>log &
        expired=$(weft 1 token --ttl 1s); former=$(weft 1 token --ttl 1h)
        until weft 1 status --wait; do sleep 0.05; done; sleep 1
        join="weft 2 join 192.0.2.1"
        fails 'expired [0-9]* s ago' $join $expired
        fails 'at least 1s' weft 1 token --ttl 0s
        fails 'no member has the name host2' weft 1 remove host2
        fails 'host1 is this host' weft 1 remove host1

        current=$(weft 1 token --rotate --ttl 1h)
        fails 'has replaced it' $join $lasting
        fails 'was replaced' $join $former
        [ -z "$(find 2/etc/weft 2/lib -mindepth 1)" ]
        $join $current
        [ $(weft 2 token) = $(weft 1 token) ] && [ $(weft 2 token) != $lasting ] || false
    "#);
}

/// The second machine loses its state twice. With another address, it could be a third one.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn name_of_a_stopped_member_is_only_given_to_its_reinstallation() {
    run(r#"
        weft 1 init >said; token=$(weft 1 token); weft 1 run 2>log &
        echo another-password >2/etc/weft/password; wrong=$(weft 2 token)
        wipe() { rm -rf 2/etc/weft/* 2/lib/*; }
        wipe; join="weft 2 join --timeout 60s 192.0.2.1"
        fails 'wrong token' $join $wrong
        fails 'name host1 is in use by \(192.0.2.1\|another host\)' $join $token --name host1
        $join $token; wipe; $join $token; wipe

        ip -n 2 address flush eth0; ip -n 2 address add 192.0.2.3/24 dev eth0
        # The time is in whole seconds.
        sleep 2
        fails 'host2 is in use by 192.0.2.2.*weft rmpeer host2' ${join/60s/0s} $token
        [ -z "$(find 2/etc/weft 2/lib -mindepth 1)" ]
        weft 1 status peers >peers; grep host2 peers; if grep weft-join peers; then false; fi
        weft 1 rmpeer host2
        $join $token
    "#);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn refusals_name_their_cause_and_change_nothing() {
    run(r#"
        fails 'run weft init' weft 1 token
        echo the-password-of-host1 >1/etc/weft/password; token=$(weft 1 token)
        join="weft 2 join --timeout 0s 192.0.2.1"
        fails truncated $join ${token%???}
        fails 'address comes before' weft 2 join $token 192.0.2.1
        fails 'unexpected argument' $join 6783 $token
        fails 'cannot read --token-file' $join --token-file $token
        fails 'ufw allow 6783/tcp && ufw allow 6783/udp$' $join $token
        fails 'try sudo' unshare --user ./weft join 192.0.2.1 $token
        ip -n 2 route add 10.40.0.0/16 dev eth0
        fails 'overlaps the route to 10.40.0.0/16' $join $token
        fails 'weft init --range 10.48.0.0/12' weft 2 init
        ip -n 2 route delete 10.40.0.0/16

        with() { echo "$2" >2/etc/weft/$1; fails "${@:3}"
          [ "$(cat 2/etc/weft/*)" = "$2" ]; rm 2/etc/weft/$1; }
        with password another "another network's password" $join $token
        with environment WEFT_PASSWORD=another "another network's password" $join $token
        with password '# managed' /etc/weft/password weft 2 init
        with environment 'WEFT_PASSWORD={{ it }}' placeholder weft 2 init
        with environment 'export WEFT_PASSWORD=another' 'line 1 as NAME=VALUE' weft 2 init
        with weft.toml 'vni = 9' 'has vni 9, but the token has 1' $join $token
        with weft.toml 'peer = "192.0.2.9"' 'peer 192.0.2.9' weft 2 init
        with weft.toml 'kubernetes = true' Kubernetes weft 2 init
        with weft.toml 'listen = "192.0.2.9"' 'does not start: .*192.0.2.9' weft 2 init
        [ -z "$(find 2/etc/weft 2/lib -mindepth 1)" ]
    "#);
}

/// A namesake may be in the part of the list that never arrives.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn host_that_does_not_list_its_members_is_not_joined() {
    run(r#"
        weft 1 init >said; token=$(weft 1 token); weft 1 run 2>log &
        until weft 1 status --wait; do sleep 0.05; done
        for fault in drop 'reject with tcp reset'; do
          nsenter --net=netns/1 nft "add table ip cut; flush table ip cut
            add chain ip cut it { type filter hook input priority 0; }
            add rule ip cut it tcp dport 6783 tcp flags psh $fault"
          fails "cannot read the network's members" weft 2 join --timeout 0s 192.0.2.1 $token
          [ -z "$(find 2/etc/weft 2/lib -mindepth 1)" ]
        done
    "#);
}

/// As after `| head -1`.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn commands_that_change_a_host_end_their_work_without_a_reader() {
    run(r#"
        mkfifo pipe; exec 3<>pipe 4>pipe 3<&-
        weft 1 init --network shop --range 10.200.0.0/16 >&4
        weft 1 run --network shop 2>log &
        weft 2 join 192.0.2.1 $(weft 1 token --network shop) >&4; [ -d 2/lib/weft@shop ]
        weft 2 uninstall --network shop >&4; [ ! -e 2/lib/weft@shop ]
    "#);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn what_the_host_used_before_stays_or_is_reported() {
    run(r#"
        on() { nsenter --net=netns/1 "$@"; }
        on nft 'table inet weft { chain mine { tcp dport 6783 accept; }; }'
        fails 'table inet weft' weft 1 init
        echo nameserver 10.40.0.53 >1/etc/resolv.conf
        fails 'name server 10.40.0.53' weft 1 init
        on ip route add 10.41.0.0/16 dev eth0 table 52; on ip rule add priority 5270 lookup 52
        on ip link add weft-vx up type vxlan id 99 dstport 6786
        weft 1 run --allow-anyone 2>log &
        until weft 1 status >said; grep -q 10.40.0.53 said; do kill -0 $!; sleep 0.1; done
        for lost in 'table inet weft' '10.41.0.0/16 in table 52' 'UDP port 6786'; do
          grep "host_displaced.*$lost" said
        done
        on ip -d link show weft-vx | grep 'id 99'
    "#);
}

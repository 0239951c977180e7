//! The reconciler of the cluster's password, on tokio's paused clock.

use mesh::noise::Psk;
use tokio::task::yield_now;
use tokio::time::advance;
use wire::Trouble;

use super::password::search;
use super::*;
use crate::driver::tests::lone_node;
use crate::host::tests::machine::on_machine;
use crate::password::follow::{Keys, StartPasswords, follow};
use crate::reconcile::tests::held;
use crate::state::StateDir;

/// Waits for the API server. The clock stands still, because this task never sleeps.
async fn until(what: &str, is_done: impl Fn() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < end, "not within {TIMEOUT:?}: {what}");
        std::thread::sleep(Duration::from_millis(1));
        yield_now().await;
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn lost_password_is_awaited_and_then_restored_each_minute() {
    let flags = ["--kubernetes", "--password-secret=weft-password"];
    on_machine("secret", &flags, async |mut machine| {
        let (settings, bench) = (&machine.settings, &mut machine.bench);
        let server = held(three_nodes_with_record()).await;
        server.write_record("password", "yes");
        server.empty_secret();
        let start = StartPasswords {
            of_cluster: true,
            ..StartPasswords::default()
        };
        let state = StateDir::new(&settings.state_dir);
        let keys = Keys::new(lone_node(), state, vec![Psk::new([1; 32])]);
        let (own, cluster) = ((settings, &bench.conditions), Some(client(&server)));
        follow(&mut bench.tasks, own, start, keys, cluster);
        until("it waits", || bench.kinds() == [Trouble::PasswordMissing]).await;

        held(search(&server, Some("a password of another node\n"), "")).await;
        let password = server.password();
        advance(Duration::from_secs(6)).await;
        until("it has the password", || bench.kinds().is_empty()).await;

        server.empty_secret();
        advance(Duration::from_secs(60)).await;
        until("it restores it", || server.password() == password).await;
    });
}

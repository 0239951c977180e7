//! Finding and generating the cluster's password.

use super::*;

/// The result of a search for the password.
pub(super) async fn search(server: &ApiServer, own: Option<&str>, new: &str) -> ClusterPassword {
    search_in(server, own, new, false).await
}

async fn search_in(
    server: &ApiServer,
    own: Option<&str>,
    new: &str,
    transition: bool,
) -> ClusterPassword {
    let search = PasswordSearch {
        secret: "weft-password",
        own,
        new,
        transition,
        has_pods: false,
    };
    client(server).password(search).await.unwrap()
}

fn known(text: &str) -> ClusterPassword {
    ClusterPassword::Known(text.to_owned().into())
}

#[tokio::test(start_paused = true)]
async fn password_is_generated_once_and_restored_only_by_its_owners() {
    step_clock();
    let server = three_nodes();
    server.empty_secret();
    let (a, b, c) = tokio::join!(
        search(&server, None, "a"),
        search(&server, None, "b"),
        search(&server, None, "c"),
    );
    assert!(a == b && b == c && server.password().is_some());
    let ClusterPassword::Known(first) = a else {
        panic!("{a:?}");
    };

    let running = Running::start(&server, "a", &[]);
    eventually("the record exists", || server.record().contains_key("id")).await;
    drop(running);
    assert_eq!(search(&server, None, "d").await, known(&first));
    assert_eq!(server.record()["password"], "yes");
    server.empty_secret();
    for transition in [false, true] {
        let found = search_in(&server, None, "e", transition).await;
        assert_eq!(found, ClusterPassword::Lost);
    }
    assert_eq!(search(&server, Some(&first), "f").await, known(&first));
    assert_eq!(search(&server, None, "e").await, known(&first));
}

#[tokio::test(start_paused = true)]
async fn first_password_of_a_running_cluster_needs_the_transition() {
    step_clock();
    let server = three_nodes_with_record().await;
    server.empty_secret();
    assert_eq!(search(&server, None, "a").await, ClusterPassword::None);
    assert_eq!(server.password(), None);
    assert_eq!(search_in(&server, None, "b", true).await, known("b"));
    assert_eq!(search(&server, None, "c").await, known("b"));
}

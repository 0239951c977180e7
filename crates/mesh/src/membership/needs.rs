//! Which connections this node and its neighbours need. The others are closed.

use std::time::Duration;

use super::connection::ConnId;
use super::core::Core;
use super::message::Message;

/// Tells neighbours when this node starts or stops needing a connection.
pub(crate) fn update(core: &mut Core, now: Duration) {
    let foothold = core.neighbours.has_foothold();
    for (id, conn) in core.neighbours.iter().collect::<Vec<_>>() {
        let need = !foothold || core.neighbours.is_wanted(id);
        let Some(connection) = core.neighbours.get_mut(conn) else {
            continue;
        };
        if connection.needed != need {
            connection.needed = need;
            core.send(conn, &Message::Need(need));
        }
        schedule(core, conn, now);
    }
}

/// Handles a neighbour's message that it needs the connection, or no longer does.
pub(crate) fn told(core: &mut Core, conn: ConnId, need: bool, now: Duration) {
    if let Some(connection) = core.neighbours.get_mut(conn) {
        connection.needed_there = need;
        schedule(core, conn, now);
    }
}

/// Schedules closing a connection that neither side needs.
pub(crate) fn schedule(core: &mut Core, conn: ConnId, now: Duration) {
    let linger = core.config.timing.linger;
    let wait = linger + core.rng.up_to(linger);
    let Some(connection) = core.neighbours.get_mut(conn) else {
        return;
    };
    let spare = !connection.is_needed();
    let hello = connection.hello.as_ref().filter(|_| spare);
    let quiet = hello.is_some_and(|hello| core.roster.is_spare(hello.id));
    let woken = std::mem::replace(&mut connection.quiet, quiet) && !quiet;
    if !spare {
        connection.spare_at = None;
    } else if connection.spare_at.is_none() {
        connection.spare_at = Some(now + wait);
        core.schedule_attention(conn);
    }
    if woken {
        // Catch up on what was not announced meanwhile.
        core.send_digest(conn);
    }
}

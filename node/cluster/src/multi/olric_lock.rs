//! Waits for a lock of Olric's `DM.LOCK`, by polling its partition with exponential backoff. Waiters are not served in
//! order.

use std::time::Duration;

use mizuya_store::{
    commands::{Args, Database, olric::is_lock_busy},
    resp::Reply,
};

use super::router::{CommandResult, Router};

const FIRST_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn acquire(router: &mut Router, args: &Args<'_>, timeout: Duration) -> CommandResult {
    let deadline = router.clock() + timeout;
    let mut pause = FIRST_PAUSE;
    loop {
        match router.call(Database::default(), args).await {
            Err(reply) if is_lock_busy(&reply) && router.clock().now < deadline => {}
            result => return result,
        }
        router.start_over();
        router.sleep_until(deadline.min(router.clock() + pause)).await;
        pause = MAX_PAUSE.min(2 * pause);
        // A disconnected client would never release the lock. A client whose node is shutting down retries on another
        // node after this error.
        if router.mailbox.lock().is_interrupted {
            return Err(Reply::error("TRYAGAIN lock not acquired: the connection is closing"));
        }
    }
}

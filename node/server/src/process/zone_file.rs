//! Reads this member's zone from a file, which the operator may write only after the process has started (rule O13,
//! zones).

use std::{
    path::Path,
    time::{Duration, Instant},
};

use tokio::time::sleep;

/// The file's content for a machine without a zone. It is not a valid Kubernetes zone name.
const NONE: &str = "-";
/// After this time a member joins without a zone.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const READ_EVERY: Duration = Duration::from_millis(100);

/// Waits up to `limit` until the file is not empty. Returns an empty zone if the machine has none, or after `limit`.
pub(super) async fn read(file: &Path, limit: Duration) -> String {
    let began = Instant::now();
    loop {
        let text = mizuya_text::read(file).unwrap_or_default();
        match text.trim() {
            "" if began.elapsed() < limit => {}
            "" => {
                tracing::warn!(
                    file = %file.display(),
                    "the file with this member's zone is still empty after {} s: copies are placed as if the member had a \
                     zone of its own; check that the operator runs, then restart the member",
                    limit.as_secs()
                );
                return String::new();
            }
            NONE => return String::new(),
            zone => return zone.to_owned(),
        }
        sleep(READ_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_zone_is_read_when_it_is_written_and_waited_for_up_to_a_limit() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("zone");
        assert_eq!(read(&file, Duration::ZERO).await, "");
        let reads = tokio::spawn({
            let file = file.clone();
            async move { read(&file, TIMEOUT).await }
        });
        sleep(READ_EVERY * 3).await;
        std::fs::write(&file, "").unwrap();
        sleep(READ_EVERY * 3).await;
        assert!(!reads.is_finished());
        std::fs::write(&file, "zone-a\n").unwrap();
        assert_eq!(reads.await.unwrap(), "zone-a");
        std::fs::write(&file, NONE).unwrap();
        assert_eq!(read(&file, TIMEOUT).await, "");
    }
}

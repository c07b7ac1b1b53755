//! Reports a backup directory whose path includes unexpanded shell syntax. The backup works, but may be on the same
//! volume as the member's data.

use super::cluster_state::Server;
use super::report::Finding;

/// Returns a warning if the member's metrics show that `--backup-to` includes unexpanded shell syntax. Earlier releases
/// do not report this, and get no warning.
pub(super) fn finding(server: &Server) -> Option<Finding> {
    (server.metric("decklog_backup_path_has_shell_syntax")? > 0.0).then(|| {
        Finding::warning(
            "--backup-to includes shell syntax, such as quotes, ~ or a variable. The path is used literally, so \
             the backup may be lost together with the member's data.",
            "The member logs the actual directory at startup. Correct --backup-to and restart the member, then \
             run `decklog backup verify` on the intended directory.",
        )
    })
}

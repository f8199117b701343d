//! Error replies for clients. They name no SQL, host or value (rule G6, permissions).

use mizuya_store::resp::{Obstacle, Reply};

pub(crate) fn query_failed() -> Reply {
    Reply::error("LOADFAILED cannot read the row from the database; see the cache's status for the reason")
}

pub(crate) fn not_configured() -> Reply {
    Reply::error("LOADFAILED the settings of 'loads' are changing; try again")
}

pub(crate) fn too_long(max_bytes: usize) -> Reply {
    Reply::error(format!("LOADFAILED the row has more than {max_bytes} bytes; load fewer columns, or add memory"))
}

pub(crate) fn not_utf8() -> Reply {
    Reply::error("LOADFAILED the row has text that can't be converted to UTF-8; correct it in the database")
}

pub(crate) fn timed_out() -> Reply {
    Reply::not_executed(
        Obstacle::Overloaded,
        "the row was not loaded in time; try again later, or raise loads.maxConnections",
    )
}

pub(crate) fn out_of_memory() -> Reply {
    Reply::not_executed(Obstacle::Overloaded, "too many or too large rows are being loaded; try again with fewer keys")
}

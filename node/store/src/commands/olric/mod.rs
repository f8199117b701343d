//! Olric's `DM.*` commands, with the replies and error texts that its clients expect (rule C1, commands of Olric).
//!
//! Each command names its map, which Olric calls a `DMap`. The default map is the one that Redis commands use in
//! database 0. The server answers the commands that need no partition: `CLUSTER.MEMBERS`, `CLUSTER.ROUTINGTABLE` and
//! `STATS`.

mod arguments;
pub(super) mod counters;
pub(super) mod entries;
pub(super) mod locks;
pub(super) mod maps;

pub(super) use self::arguments::{TimeUnit, wrong_arity};
pub use self::{
    locks::{is_lock_busy, lock_timeout},
    maps::KeyExpression,
};

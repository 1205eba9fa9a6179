//! WAL files and their archive, for the commands that recover from them or verify them.

pub mod archive;
pub mod backup;
pub mod check;
pub mod dump;
pub mod last_record;
pub mod plan;
pub mod records;
pub mod stop;
pub mod target;
pub mod target_time;
pub mod timeline;
pub mod times;

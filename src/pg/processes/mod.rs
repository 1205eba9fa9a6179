//! The server's processes, their signals and waits, and what they share outside of PostgreSQL's shared memory.

pub mod after_libraries;
pub mod exec;
pub mod file_lock;
pub mod fork;
pub mod interrupts;
pub mod mappings;
pub mod mutex;
pub mod postmaster;
pub mod scheduler;
pub mod sharedpage;
pub mod signal;
pub mod timer;
pub mod wait;
pub mod waits;
pub mod worker;

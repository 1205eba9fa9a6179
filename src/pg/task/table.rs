//! The table of background tasks.

use std::ops::RangeInclusive;
use std::time::Duration;

/// How a task is run.
pub(super) struct Definition {
    /// What `pg_stat_activity` and the log show.
    pub process_name: &'static str,
    /// The worker connects to a database, so the postmaster starts it only when the server can answer queries.
    pub needs_session: bool,
    /// How long the worker may take. Somebody may have locked a table that it reads.
    pub timeout: Duration,
    /// The shortest and the longest pause before the task is repeated.
    pub pause: RangeInclusive<Duration>,
    /// The consequence if necessary work finds no free worker; `None` if there may be no consequence.
    pub when_waiting: Option<&'static str>,
}

/// For a worker that runs for as long as there is work, or that gets its limit with its work.
const UNLIMITED: Duration = Duration::MAX;
const NO_PAUSE: RangeInclusive<Duration> = Duration::ZERO..=Duration::ZERO;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

macro_rules! tasks {
    ($($(#[$comment:meta])* $task:ident { $($field:ident: $value:expr,)* })*) => {
        /// A kind of work that needs its own process.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Task { $($(#[$comment])* $task,)* }

        impl Task {
            const ALL: &[Task] = &[$(Task::$task,)*];

            pub(super) const fn definition(self) -> Definition {
                match self { $(Task::$task => Definition { $($field: $value,)* },)* }
            }
        }
    };
}

tasks! {
    /// Reads `biha.callbacks`, which may be empty.
    ReadCallbacks {
        process_name: "biha callbacks",
        needs_session: true,
        timeout: seconds(2),
        pause: seconds(1)..=seconds(60),
        when_waiting: None,
    }
    /// Calls one function of `biha.callbacks`.
    Callback {
        process_name: "biha callbacks",
        needs_session: true,
        timeout: UNLIMITED,
        pause: NO_PAUSE,
        when_waiting: Some("biha.callbacks are delayed"),
    }
    /// Runs `biha.event_command` at each change.
    EventCommand {
        process_name: "biha events",
        needs_session: false,
        timeout: UNLIMITED,
        pause: NO_PAUSE,
        when_waiting: Some("biha.event_command is not run"),
    }
    /// Carries out scheduled switchovers and restarts.
    Schedule {
        process_name: "biha schedule",
        needs_session: false,
        timeout: UNLIMITED,
        pause: NO_PAUSE,
        when_waiting: Some("a scheduled operation is waiting"),
    }
    /// Tries and applies the cluster parameters.
    Parameters {
        process_name: "biha parameters",
        needs_session: true,
        timeout: seconds(120),
        pause: seconds(5)..=seconds(5),
        when_waiting: Some("the cluster parameters are not checked"),
    }
    /// Finds out which password the members' role has on this server.
    Password {
        process_name: "biha password",
        needs_session: true,
        timeout: seconds(10),
        pause: Duration::from_millis(250)..=seconds(4),
        when_waiting: Some("the password of role \"biha_replication_user\" is not checked"),
    }
    /// Restores the attributes and privileges of the members' role.
    OwnRole {
        process_name: "biha own role",
        needs_session: true,
        timeout: seconds(10),
        pause: seconds(1)..=seconds(1),
        when_waiting: Some("role \"biha_replication_user\" is not checked"),
    }
    /// Runs the periodic checks. The worker is permanent, and is replaced if it makes no progress within the timeout.
    Checks {
        process_name: "biha checks",
        needs_session: true,
        timeout: seconds(60),
        pause: seconds(2)..=seconds(2),
        when_waiting: None,
    }
    /// Finds out whether a session can start in a database. A lock or an overloaded machine can delay that without a fault.
    DatabaseCheck {
        process_name: "biha database check",
        needs_session: true,
        timeout: seconds(4),
        pause: NO_PAUSE,
        when_waiting: None,
    }
    /// Makes autovacuum analyze the tables after a change of leader.
    Autoanalyze {
        process_name: "biha autoanalyze",
        needs_session: true,
        timeout: seconds(600),
        pause: NO_PAUSE,
        when_waiting: None,
    }
    /// Loads the leader's hot pages of one database.
    Prewarm {
        process_name: "biha prewarm",
        needs_session: true,
        timeout: seconds(86_400),
        pause: NO_PAUSE,
        when_waiting: None,
    }
    /// Repairs a corrupt page.
    BlockRepair {
        process_name: "biha block repair",
        needs_session: true,
        timeout: seconds(120),
        pause: NO_PAUSE,
        when_waiting: None,
    }
}

impl Task {
    /// The task that a worker has been started for.
    pub fn from_number(number: usize) -> Option<Task> {
        Task::ALL.get(number).copied()
    }

    pub fn process_name(self) -> &'static str {
        self.definition().process_name
    }

    pub const fn timeout(self) -> Duration {
        self.definition().timeout
    }

    pub const fn shortest_pause(self) -> Duration {
        *self.definition().pause.start()
    }
}

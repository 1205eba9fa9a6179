//! Shows pg_rewind only the database's files when it copies from this server.
//!
//! pg_rewind lists and copies everything below its source's data directory. It fails half-way at the first thing that
//! the server cannot read: a socket, somebody else's directory, the lost+found of a file system.
//!
//! It also copies all WAL files, however old, and those that PostgreSQL has made in advance. So it is shown only those that the rewound server
//! needs: from [`WAL_FROM`] on, up to the one that is being written.
//!
//! Its query asks for each file's size with pg_stat_file. It passes over a file without a size, because that one was
//! removed meanwhile (libpq_source.c:libpq_traverse_files). So the query is changed here: pg_stat_file gives a size for
//! the database's files only.

use std::ffi::{CStr, c_int};

use biha_core::wal::SegmentSize;
use biha_pgdata::directories;
use once_cell::sync::OnceCell;
use pgrx::list::old_list::PgList;
use pgrx::pg_sys::{NodeTag, RTEKind};
use pgrx::{IntoDatum, pg_guard, pg_sys};

use super::throttle;
use crate::pg::wal::walreceiver;
use crate::pg::{recovery, settings, xlog};

/// The `application_name` of a rewind that wants to see the database's files only.
pub const APPLICATION_NAME: &str = "biha_rewind_data";

/// In this setting a rewind gives the number of the first WAL segment that it needs, as segments' names have it.
const WAL_FROM: &CStr = c"biha_rewind.wal_from";

/// In this one it gives how many kB a second it may be sent.
const MAX_RATE: &CStr = c"biha_rewind.max_rate";

/// With this `application_name` a member has a follower make a restartpoint. pg_rewind of PostgreSQL 15 takes its source's timeline from
/// the last one, and the members' role may not run CHECKPOINT.
pub const WANTS_RESTARTPOINT: &str = "biha_rewind_restartpoint";

/// The option with which a session of pg_rewind gets at most so many kB a second.
pub fn max_rate(rate: i32) -> String {
    format!("-c {}={rate}", MAX_RATE.to_string_lossy())
}

/// The option with which a session of pg_rewind sees only the WAL from this segment on.
pub fn wal_from(number: u64, segment_size: SegmentSize) -> String {
    format!("-c {}={}", WAL_FROM.to_string_lossy(), segment_size.number_text(number))
}

/// Matches the paths of the database's files, relative to the data directory, if it follows a `^`. What begins with a dot or is called
/// lost+found belongs to a file system, wherever it lies.
fn of_the_database() -> String {
    // The pattern describes the content of these three in detail.
    let whole = directories::top_level().filter(|name| !["base", "pg_tblspc", "pg_wal"].contains(name));
    format!(
        "(?!.*/(?:[.]|lost[+]found))(?:\
         PG_VERSION\
         |base(?:/(?:[0-9]+|pgsql_tmp)(?:/.*)?)?\
         |pg_tblspc(?:/[0-9]+(?:/PG_[^/]+(?:/.*)?)?)?\
         |pg_wal(?:/(?:archive_status|summaries))?(?:/[0-9A-F]{{8}}[0-9A-Za-z.]*)?\
         |(?:{})(?:/.*)?\
         )$",
        whole.collect::<Vec<_>>().join("|")
    )
}

/// The pattern for what this session's rewind may see.
fn visible() -> String {
    let is_number = |text: &String| text.len() == 16 && text.bytes().all(|c| HEX.contains(&c));
    let Some(from) = settings::get(WAL_FROM).filter(is_number) else {
        return format!("^{}", of_the_database());
    };
    let end = match recovery::in_progress().then(recovery::replayed).flatten() {
        Some(replayed) => replayed.lsn.max(walreceiver::received().lsn),
        None => xlog::inserted(),
    };
    let size = xlog::segment_size();
    let written = size.number_text(size.containing(end));
    let hidden =
        [beyond(&from, |digit, limit| digit < limit), beyond(&written, |digit, limit| digit > limit)];
    let hidden: Vec<String> = hidden.into_iter().flatten().collect();
    format!("^(?!pg_wal/[0-9A-F]{{8}}(?:{})){}", hidden.join("|"), of_the_database())
}

const HEX: &[u8; 16] = b"0123456789ABCDEF";

/// Patterns for the beginnings of the numbers of this length that are on one side of `limit`: they have its first digits, and then one
/// on that side.
fn beyond(limit: &str, is_there: fn(u8, u8) -> bool) -> Vec<String> {
    let pattern = |(at, digit): (usize, u8)| {
        let next: String = HEX.iter().filter(|c| is_there(**c, digit)).map(|c| char::from(*c)).collect();
        (!next.is_empty()).then(|| format!("{}[{next}]", &limit[..at]))
    };
    limit.bytes().enumerate().filter_map(pattern).collect()
}

/// The hook of a library that was loaded earlier, which biha's hook calls in its turn.
static PREVIOUS: OnceCell<pg_sys::post_parse_analyze_hook_type> = OnceCell::new();

/// Installs the hook in this session.
pub fn install() {
    // SAFETY: this process has one thread. PostgreSQL never unloads the library, so the hook stays valid.
    unsafe {
        if PREVIOUS.set(pg_sys::post_parse_analyze_hook).is_ok() {
            pg_sys::post_parse_analyze_hook = Some(analyzed);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn analyzed(
    state: *mut pg_sys::ParseState,
    query: *mut pg_sys::Query,
    jumble: crate::pg::compat::Jumble,
) {
    match settings::get(c"application_name").as_deref() {
        Some(APPLICATION_NAME) => {
            if let Some(rate) = settings::get(MAX_RATE).and_then(|rate| rate.parse().ok()) {
                throttle::limit_to(rate);
            }
            // The last query of pg_rewind reads the insert position.
            if !recovery::in_progress() {
                xlog::leave_page_boundary();
            }
            // SAFETY: PostgreSQL passes a complete query, which nothing else uses yet.
            let functions = unsafe { narrow(query) };
            let has = |function: u32| functions.contains(&function.into());
            if has(pg_sys::F_PG_LS_DIR_TEXT_BOOL_BOOL) && !has(pg_sys::F_PG_STAT_FILE_TEXT_BOOL) {
                pgrx::warning!(
                    "this release of pg_rewind has an unknown query, so it sees all files of the data directory"
                );
            }
        }
        Some(WANTS_RESTARTPOINT) if recovery::in_progress() => xlog::begin_checkpoint(),
        _ => {}
    }
    if let Some(Some(previous)) = PREVIOUS.get() {
        // SAFETY: the hook has this type, and gets the arguments that PostgreSQL has passed.
        unsafe { pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| previous(state, query, jumble)) };
    }
}

/// Changes every call of `pg_stat_file` in the FROM clause of a query, and of its subqueries. Returns all functions that are called there.
///
/// # Safety
/// `query` must be valid, and nothing else may use it.
unsafe fn narrow(query: *mut pg_sys::Query) -> Vec<pg_sys::Oid> {
    let mut functions = Vec::new();
    // SAFETY: the lists of a valid query hold the types that PostgreSQL's headers say. Where there may be several, the
    // tag is checked.
    unsafe {
        for expression in PgList::<pg_sys::CommonTableExpr>::from_pg((*query).cteList).iter_ptr() {
            let within = (*expression).ctequery;
            if !within.is_null() && (*within).type_ == NodeTag::T_Query {
                functions.extend(narrow(within.cast()));
            }
        }
        for table in PgList::<pg_sys::RangeTblEntry>::from_pg((*query).rtable).iter_ptr() {
            match (*table).rtekind {
                RTEKind::RTE_SUBQUERY if !(*table).subquery.is_null() => {
                    functions.extend(narrow((*table).subquery))
                }
                RTEKind::RTE_FUNCTION => {
                    for function in PgList::<pg_sys::RangeTblFunction>::from_pg((*table).functions).iter_ptr()
                    {
                        let expression = (*function).funcexpr;
                        if !expression.is_null() && (*expression).type_ == NodeTag::T_FuncExpr {
                            let call = expression.cast::<pg_sys::FuncExpr>();
                            functions.push((*call).funcid);
                            narrow_call(call);
                        }
                    }
                }
                _ => {}
            }
        }
    }
    functions
}

/// Replaces the path in a call of `pg_stat_file` by `substring(path, pattern)`. That is null, for which there is no
/// size, unless the path is one of the database's files.
///
/// # Safety
/// `call` must be valid, and nothing else may use it.
unsafe fn narrow_call(call: *mut pg_sys::FuncExpr) {
    // SAFETY: the caller promises a valid node. makeConst and makeFuncExpr only allocate memory.
    unsafe {
        if (*call).funcid != pg_sys::Oid::from(pg_sys::F_PG_STAT_FILE_TEXT_BOOL) {
            return;
        }
        let arguments = PgList::<pg_sys::Node>::from_pg((*call).args);
        let (Some(path), Some(missing_ok)) = (arguments.get_ptr(0), arguments.get_ptr(1)) else { return };
        let Some(pattern) = visible().into_datum() else { return };
        const VARIABLE: c_int = -1;
        let pattern =
            pg_sys::makeConst(pg_sys::TEXTOID, -1, pg_sys::C_COLLATION_OID, VARIABLE, pattern, false, false);
        let mut matched = PgList::<pg_sys::Node>::new();
        matched.push(path);
        matched.push(pattern.cast());
        let matched = pg_sys::makeFuncExpr(
            pg_sys::Oid::from(pg_sys::F_SUBSTRING_TEXT_TEXT),
            pg_sys::TEXTOID,
            matched.into_pg(),
            pg_sys::C_COLLATION_OID,
            pg_sys::C_COLLATION_OID,
            pg_sys::CoercionForm::COERCE_EXPLICIT_CALL,
        );
        let mut narrowed = PgList::<pg_sys::Node>::new();
        narrowed.push(matched.cast());
        narrowed.push(missing_ok);
        (*call).args = narrowed.into_pg();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_on_one_side_of_a_limit_are_found_by_their_beginning() {
        let matches = |pattern: &str, text: &str| {
            pattern.split_once('[').is_some_and(|(first, class)| {
                let next = text.strip_prefix(first).and_then(|rest| rest.chars().next());
                next.is_some_and(|next| class.contains(next))
            })
        };
        let numbers = ["0000000000000000", "00000000000000A5", "0000000100000000", "FFFFFFFFFFFFFFFF"];
        for limit in numbers {
            for text in numbers {
                let is_found = |patterns: Vec<String>| patterns.iter().any(|pattern| matches(pattern, text));
                assert_eq!(
                    is_found(beyond(limit, |digit, limit| digit < limit)),
                    text < limit,
                    "{text} {limit}"
                );
                assert_eq!(
                    is_found(beyond(limit, |digit, limit| digit > limit)),
                    text > limit,
                    "{text} {limit}"
                );
            }
        }
    }
}

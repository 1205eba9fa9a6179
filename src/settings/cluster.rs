//! The cluster's configuration as settings: `SHOW biha.nquorum` and the like.
//!
//! The configuration is the same on all nodes, and functions change it (`biha.set_nquorum`). So these settings can only
//! be read. Each shows what this node's controller has published last.
//!
//! Four values of a member can be set in the configuration files of its own node: `biha.can_be_leader`,
//! `biha.can_vote`, `biha.node_priority` and `biha.site`. The controller asks the leader for them ([`wanted_by_this_node`]).

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_void};

use biha_core::{CLUSTER_SETTINGS, ValueKind};
use biha_core::{Member, MemberSetting, NodeId, is_valid_site};
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, pg_guard, pg_sys};
use serde::Serialize;

use crate::board::{self, Status};

/// A show hook's text: what `value` finds in the published status, or nothing where biha does not run.
fn shown(value: impl Fn(&Status) -> Option<String>) -> *const c_char {
    let status = if board::exists() { board::status() } else { None };
    let text = status.and_then(|status| value(&status)).unwrap_or_default();
    // SAFETY: the text is as long as stated. The copy lies in the current memory context, which lives longer than the
    // caller needs it.
    unsafe { pg_sys::pnstrdup(text.as_ptr().cast(), text.len()) }
}

/// This node's own row of the configuration.
fn own_row(status: &Status) -> Option<&Member> {
    status.config.members.get(&status.node)
}

fn on_or_off(value: bool) -> String {
    if value { "on" } else { "off" }.to_owned()
}

/// A value for each member as JSON; an empty text if there is none.
fn json(values: &BTreeMap<NodeId, impl Serialize>) -> String {
    if values.is_empty() { String::new() } else { serde_json::to_string(values).unwrap_or_default() }
}

type ShowHook = unsafe extern "C-unwind" fn() -> *const c_char;
type CheckHook =
    unsafe extern "C-unwind" fn(*mut *mut c_char, *mut *mut c_void, pg_sys::GucSource::Type) -> bool;

/// PostgreSQL passes no argument to a show hook, so each row of the table needs its own function.
macro_rules! show_hooks {
    ($($row:literal)*) => {
        [$({
            #[pg_guard]
            unsafe extern "C-unwind" fn show() -> *const c_char {
                shown(|status| Some((CLUSTER_SETTINGS.get($row)?.in_force)(&status.config)))
            }
            show as ShowHook
        }),*]
    };
}

fn define_shown() {
    const MAX_ROWS: usize = 32;
    const { assert!(CLUSTER_SETTINGS.len() <= MAX_ROWS) };
    let hooks: [ShowHook; MAX_ROWS] =
        show_hooks!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31);
    for (setting, show) in CLUSTER_SETTINGS.iter().zip(hooks) {
        define(setting.kind, setting.name, setting.description, setting.how_to_change, show);
    }
}

/// Defines a setting that can only be read.
fn define(
    kind: ValueKind,
    name: &'static CStr,
    what: &'static CStr,
    how_to_change: &'static CStr,
    show: ShowHook,
) {
    // PostgreSQL wants a variable for each setting. These are never written, so one of each type is enough.
    static NUMBER: GucSetting<i32> = GucSetting::<i32>::new(0);
    static TEXT: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
    let context = GucContext::Internal;
    let flags = match kind {
        ValueKind::Ms => GucFlags::DISALLOW_IN_FILE | GucFlags::UNIT_MS,
        ValueKind::Number | ValueKind::Text => GucFlags::DISALLOW_IN_FILE,
    };
    // SAFETY: the function has the signature of a show hook. PostgreSQL never unloads the library.
    unsafe {
        match kind {
            ValueKind::Text => GucRegistry::define_string_guc_with_hooks(
                name,
                what,
                how_to_change,
                &TEXT,
                context,
                flags,
                None,
                None,
                Some(show),
            ),
            ValueKind::Number | ValueKind::Ms => GucRegistry::define_int_guc_with_hooks(
                name,
                what,
                how_to_change,
                &NUMBER,
                i32::MIN,
                i32::MAX,
                context,
                flags,
                None,
                None,
                Some(show),
            ),
        }
    }
}

/// Who receives WAL from whom, where that is not the leader.
fn define_wal_sources() {
    #[pg_guard]
    unsafe extern "C-unwind" fn show() -> *const c_char {
        shown(|status| Some(json(&status.wal_sources)))
    }
    define(
        ValueKind::Text,
        c"biha.wal_sources",
        c"Shows the members that receive WAL from a node other than the leader, and their sources, as JSON.",
        c"These members are at a different site than the leader.",
        show,
    );
}

/// A setting, unlike a function, can be queried on nodes of any version and before ALTER EXTENSION.
fn define_unverified_nodes() {
    #[pg_guard]
    unsafe extern "C-unwind" fn show() -> *const c_char {
        shown(|status| serde_json::to_string(&Vec::from_iter(status.standings.keys())).ok())
    }
    define(
        ValueKind::Text,
        c"biha.unverified_nodes",
        c"Shows the members whose data is not trusted, as JSON.",
        c"biha.data_standings shows the reason.",
        show,
    );
}

fn define_data_standings() {
    #[pg_guard]
    unsafe extern "C-unwind" fn show() -> *const c_char {
        shown(|status| serde_json::to_string(&status.standings).ok())
    }
    define(
        ValueKind::Text,
        c"biha.data_standings",
        c"Shows the standing of each member whose data is not trusted, as JSON.",
        c"The standings are pending, corrupt, disputed and differs.",
        show,
    );
}

/// What the leader has measured.
fn define_round_trips() {
    #[pg_guard]
    unsafe extern "C-unwind" fn show() -> *const c_char {
        shown(|status| {
            let measured = status.members.iter().filter_map(|member| Some((member.id, member.round_trip?)));
            Some(json(&measured.collect()))
        })
    }
    define(
        ValueKind::Text,
        c"biha.round_trips",
        c"Shows the round-trip time between the leader and each member in milliseconds, as JSON.",
        c"Known only on the leader. The value is the minimum since the member connected.",
        show,
    );
}

/// Defines the settings. Called in `_PG_init`.
pub fn register() {
    define_shown();
    define_round_trips();
    define_wal_sources();
    define_unverified_nodes();
    define_data_standings();
    define_own();
}

/// `biha.can_be_leader` as the configuration files have it. It is a text so that it can be left out: then the cluster's
/// configuration stays as it is.
static CAN_BE_LEADER: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.can_vote`, likewise.
static CAN_VOTE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// `biha.node_priority`, likewise.
static PRIORITY: GucSetting<i32> = GucSetting::<i32>::new(PRIORITY_NOT_SET);
/// `biha.site`, likewise. The empty text is no site.
static SITE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
/// Stands for a priority that the configuration files don't have.
const PRIORITY_NOT_SET: i32 = -2;
/// The longest priority in ms, as `biha.set_priority` accepts it.
const PRIORITY_MAX: i32 = 60_000;

fn define_own() {
    #[pg_guard]
    unsafe extern "C-unwind" fn show_can_be_leader() -> *const c_char {
        shown(|status| own_row(status).map(|member| on_or_off(member.can_be_leader)))
    }
    #[pg_guard]
    unsafe extern "C-unwind" fn show_can_vote() -> *const c_char {
        shown(|status| own_row(status).map(|member| on_or_off(member.can_vote)))
    }
    #[pg_guard]
    unsafe extern "C-unwind" fn show_priority() -> *const c_char {
        shown(|status| own_row(status).map(|member| member.priority.to_string()))
    }
    #[pg_guard]
    unsafe extern "C-unwind" fn show_site() -> *const c_char {
        shown(|status| own_row(status).map(|member| member.site.clone()))
    }
    let text = |name, description, setting, check: CheckHook, show: ShowHook| {
        // SAFETY: the functions have the signatures of a check hook and a show hook. PostgreSQL never unloads the
        // library.
        unsafe {
            GucRegistry::define_string_guc_with_hooks(
                name,
                description,
                c"The node asks the leader to change the cluster's configuration accordingly.",
                setting,
                GucContext::Sighup,
                GucFlags::default(),
                Some(check),
                None,
                Some(show),
            );
        }
    };
    text(
        c"biha.can_be_leader",
        c"Whether this node may lead.",
        &CAN_BE_LEADER,
        is_boolean,
        show_can_be_leader,
    );
    text(c"biha.can_vote", c"Whether this node's vote counts.", &CAN_VOTE, is_boolean, show_can_vote);
    text(
        c"biha.site",
        c"Site of this node. If the leader fails, nodes at the leader's site are preferred.",
        &SITE,
        is_site,
        show_site,
    );
    // SAFETY: as above.
    unsafe {
        GucRegistry::define_int_guc_with_hooks(
            c"biha.node_priority",
            c"How long this node waits before it stands for election, so that others come first.",
            c"-1 is no priority, -2 leaves the cluster's configuration as it is.",
            &PRIORITY,
            PRIORITY_NOT_SET,
            PRIORITY_MAX,
            GucContext::Sighup,
            GucFlags::UNIT_MS,
            None,
            None,
            Some(show_priority),
        );
    }
}

/// Check hook: accepts what PostgreSQL accepts for a boolean, and the empty text.
#[pg_guard]
unsafe extern "C-unwind" fn is_boolean(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: PostgreSQL gives a pointer to a text, or to null for a setting that has none.
    let text = unsafe { *value };
    // SAFETY: likewise.
    text.is_null() || unsafe { CStr::from_ptr(text) }.is_empty() || boolean(text).is_some()
}

/// Check hook: accepts the name of a site, and the empty text.
#[pg_guard]
unsafe extern "C-unwind" fn is_site(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: as in `is_boolean`.
    let text = unsafe { *value };
    // SAFETY: likewise.
    text.is_null() || unsafe { CStr::from_ptr(text) }.to_str().is_ok_and(is_valid_site)
}

/// The truth value that PostgreSQL reads in a NUL-terminated text.
fn boolean(text: *const c_char) -> Option<bool> {
    let mut value = false;
    // SAFETY: the text is NUL-terminated, and the result is written to a variable of this function.
    unsafe { pg_sys::parse_bool(text, &mut value) }.then_some(value)
}

/// What this node's configuration files say of its row in the cluster's configuration.
pub fn wanted_by_this_node() -> Vec<MemberSetting> {
    let read = |setting: &GucSetting<Option<CString>>| setting.get().and_then(|text| boolean(text.as_ptr()));
    let priority = Some(PRIORITY.get()).filter(|ms| *ms != PRIORITY_NOT_SET);
    [
        read(&CAN_BE_LEADER).map(MemberSetting::CanBeLeader),
        read(&CAN_VOTE).map(MemberSetting::CanVote),
        priority.map(MemberSetting::Priority),
        SITE.get().and_then(|site| site.into_string().ok()).map(MemberSetting::Site),
    ]
    .into_iter()
    .flatten()
    .collect()
}

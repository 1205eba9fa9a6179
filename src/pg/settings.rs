//! PostgreSQL's settings: reading and changing them, and reading the configuration files again.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char};
use std::ptr;
use std::time::{Duration, SystemTime};

use pgrx::pg_sys;

use super::compat;

/// The value of a setting as text; `None` if there is no setting of this name. Not for settings that have a show hook.
pub fn get(name: &CStr) -> Option<String> {
    // SAFETY: the call returns null for an unknown name. Otherwise the text is valid until the next call, and is copied
    // at once.
    unsafe {
        let value = pg_sys::GetConfigOption(name.as_ptr(), true, false);
        (!value.is_null()).then(|| CStr::from_ptr(value).to_string_lossy().into_owned())
    }
}

/// The value that a setting has in this session after RESET, which is what the session began with; `None` if there is no
/// setting of this name.
pub fn at_reset(name: &CStr) -> Option<String> {
    get(name)?;
    // SAFETY: there is such a setting. The text is valid until the next call, and is copied at once.
    unsafe {
        let value = pg_sys::GetConfigOptionResetString(name.as_ptr());
        (!value.is_null()).then(|| CStr::from_ptr(value).to_string_lossy().into_owned())
    }
}

/// Reads the configuration files again, as PostgreSQL's processes do after a SIGHUP. If there is an error in them, it
/// is logged and nothing changes.
pub fn reload() {
    // SAFETY: this is the main thread. With this context only settings are changed that may change in a running server.
    unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
}

/// When this process, or the postmaster before it forked this process, last read the configuration files.
pub fn loaded_at() -> SystemTime {
    /// 2000-01-01, from which PostgreSQL counts its timestamps.
    const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);
    // SAFETY: this is a plain variable of this process.
    let microseconds = unsafe { pg_sys::PgReloadTime };
    SystemTime::UNIX_EPOCH + POSTGRES_EPOCH + Duration::from_micros(microseconds.try_into().unwrap_or(0))
}

/// Sets a value that no configuration file and no command line option can change for as long as this server runs.
/// Called in `_PG_init` of the postmaster.
pub fn set_at_start(name: &CStr, value: &str) {
    override_by(name, value, pg_sys::GucContext::PGC_POSTMASTER);
}

/// Sets a setting that users can only read.
pub fn set_read_only(name: &CStr, value: &str) {
    override_by(name, value, pg_sys::GucContext::PGC_INTERNAL);
}

fn override_by(name: &CStr, value: &str, context: pg_sys::GucContext::Type) {
    let Ok(value) = CString::new(value) else { return };
    let source = pg_sys::GucSource::PGC_S_OVERRIDE;
    // SAFETY: both texts are NUL-terminated, and are copied. An unknown name or an invalid value raises an ERROR, which
    // ends the server's start.
    unsafe { pg_sys::SetConfigOption(name.as_ptr(), value.as_ptr(), context, source) };
}

/// Sets a value for this session, whatever it has for its role and its database.
pub fn set_for_session(name: &CStr, value: &CStr) {
    set_as_superuser(name, Some(value), pg_sys::GucContext::PGC_SUSET, pgrx::PgLogLevel::ERROR);
}

/// Gives a reloadable setting a value in this process that takes precedence over the configuration files. `None` restores the files'
/// value, as RESET does. Only for a process without transactions.
pub fn set_for_process(name: &CStr, value: Option<&CStr>) {
    set_as_superuser(name, value, pg_sys::GucContext::PGC_SIGHUP, pgrx::PgLogLevel::LOG);
}

/// The role is passed explicitly, because a worker has none before it connects to a database.
fn set_as_superuser(
    name: &CStr,
    value: Option<&CStr>,
    context: pg_sys::GucContext::Type,
    level: pgrx::PgLogLevel,
) {
    let (source, action, level) =
        (pg_sys::GucSource::PGC_S_SESSION, pg_sys::GucAction::GUC_ACTION_SET, level as i32);
    let (value, role) = (value.map_or(std::ptr::null(), CStr::as_ptr), pg_sys::BOOTSTRAP_SUPERUSERID.into());
    // SAFETY: the texts are NUL-terminated, and are copied. A failure is reported at `level`.
    unsafe {
        pg_sys::set_config_option_ext(name.as_ptr(), value, context, source, role, action, true, level, false)
    };
}

/// Sets a value as if it came from the configuration files. It is replaced when these are read again and have another
/// one.
pub fn set_as_file(name: &CStr, value: &str) {
    let Ok(value) = CString::new(value) else { return };
    // SAFETY: both texts are NUL-terminated, and are copied. An unknown name raises an ERROR.
    unsafe {
        pg_sys::SetConfigOption(
            name.as_ptr(),
            value.as_ptr(),
            pg_sys::GucContext::PGC_SIGHUP,
            pg_sys::GucSource::PGC_S_FILE,
        );
    }
}

/// Raises PostgreSQL's ERROR if a configuration file could not set this value. Nothing is changed.
pub fn validate(name: &CStr, value: &CStr) {
    let (context, source) = (pg_sys::GucContext::PGC_POSTMASTER, pg_sys::GucSource::PGC_S_FILE);
    let (action, level) = (pg_sys::GucAction::GUC_ACTION_SET, pgrx::PgLogLevel::ERROR as i32);
    // SAFETY: both texts are NUL-terminated, and are only read.
    unsafe {
        pg_sys::set_config_option(name.as_ptr(), value.as_ptr(), context, source, action, false, level, false)
    };
}

/// Whether PostgreSQL allows this setting in a configuration file. An unknown name counts as allowed.
pub fn is_allowed_in_files(name: &CStr) -> bool {
    // SAFETY: the name is NUL-terminated. With this argument an unknown name gives 0.
    let flags = unsafe { pg_sys::GetConfigOptionFlags(name.as_ptr(), true) };
    flags.cast_unsigned() & pg_sys::GUC_DISALLOW_IN_FILE == 0
}

/// Whether a new value of this setting takes effect only at a restart.
pub fn needs_restart(name: &CStr) -> bool {
    // SAFETY: the pointer is null, or leads to a record that stays valid until a setting is defined.
    let setting = unsafe { compat::find_setting(name).as_ref() };
    setting.is_some_and(|setting| setting.context == pg_sys::GucContext::PGC_POSTMASTER)
}

/// Whether the server's command line has given this setting its value.
pub fn is_from_command_line(name: &CStr) -> bool {
    // SAFETY: the pointer is null, or leads to a record that stays valid until a setting is defined.
    let setting = unsafe { compat::find_setting(name).as_ref() };
    setting.is_some_and(|setting| setting.source == pg_sys::GucSource::PGC_S_ARGV)
}

/// Whether nobody has set this setting, not even to its default value.
pub fn is_unset(name: &CStr) -> bool {
    // SAFETY: the pointer is null, or leads to a record that stays valid until a setting is defined.
    let setting = unsafe { compat::find_setting(name).as_ref() };
    setting.is_some_and(|setting| setting.source == pg_sys::GucSource::PGC_S_DEFAULT)
}

/// Whether this setting has a value that was chosen for the session's role or by its client.
pub fn is_individual(name: &CStr) -> bool {
    // SAFETY: the pointer is null, or leads to a record that stays valid until a setting is defined.
    let setting = unsafe { compat::find_setting(name).as_ref() };
    setting.is_some_and(|setting| setting.source >= pg_sys::GucSource::PGC_S_USER)
}

/// Whether this setting has its value from ALTER DATABASE or ALTER ROLE.
pub fn is_from_catalog(name: &CStr) -> bool {
    // SAFETY: the pointer is null, or leads to a record that stays valid until a setting is defined.
    let setting = unsafe { compat::find_setting(name).as_ref() };
    let sources = pg_sys::GucSource::PGC_S_GLOBAL..=pg_sys::GucSource::PGC_S_DATABASE_USER;
    setting.is_some_and(|setting| sources.contains(&setting.source))
}

/// Whether every role may read this setting.
pub fn is_public(name: &CStr) -> bool {
    // SAFETY: the name is NUL-terminated. For an unknown one the call returns 0.
    let flags = unsafe { pg_sys::GetConfigOptionFlags(name.as_ptr(), true) };
    flags & pg_sys::GUC_SUPERUSER_ONLY as i32 == 0
}

/// All settings in the configuration files, without those that a later line replaces.
pub fn in_files() -> BTreeMap<String, CString> {
    let mut found = BTreeMap::new();
    // SAFETY: the path is that of the running server. The list belongs to this function, and its texts are copied before it is freed.
    // With this level an error in the files is only written to the log where somebody debugs the server.
    unsafe {
        let (mut first, mut last) = (ptr::null_mut(), ptr::null_mut());
        for file in [pg_sys::ConfigFileName.cast_const(), c"postgresql.auto.conf".as_ptr()] {
            pg_sys::ParseConfigFile(
                file,
                false,
                ptr::null(),
                0,
                0,
                pg_sys::DEBUG5 as i32,
                &raw mut first,
                &raw mut last,
            );
        }
        let mut item: *mut pg_sys::ConfigVariable = first;
        while !item.is_null() {
            if !(*item).name.is_null() && !(*item).value.is_null() {
                let name = CStr::from_ptr((*item).name).to_string_lossy().to_ascii_lowercase();
                found.insert(name, CStr::from_ptr((*item).value).to_owned());
            }
            item = (*item).next;
        }
        pg_sys::FreeConfigVariables(first);
    }
    found
}

/// Does it need a restart to give the setting this value, or its default?
pub fn needs_restart_for(name: &str, value: Option<&CString>) -> bool {
    let Ok(name) = CString::new(name) else { return false };
    let text: *const c_char = value.map_or(ptr::null(), |value| value.as_ptr());
    let source =
        if value.is_some() { pg_sys::GucSource::PGC_S_FILE } else { pg_sys::GucSource::PGC_S_DEFAULT };
    // SAFETY: the texts are NUL-terminated, and outlive the calls. These only check the value. With this level nothing raises an ERROR.
    let is_refused = |context| unsafe {
        let action = pg_sys::GucAction::GUC_ACTION_SET;
        let level = pg_sys::DEBUG5 as i32;
        pg_sys::set_config_option(name.as_ptr(), text, context, source, action, false, level, true) == 0
    };
    is_refused(pg_sys::GucContext::PGC_SIGHUP) && !is_refused(pg_sys::GucContext::PGC_POSTMASTER)
}

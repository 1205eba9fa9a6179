//! Clocks.

use std::mem::MaybeUninit;

use biha_core::Millis;

/// CLOCK_BOOTTIME in ms. It also runs while the machine is suspended. Reading it takes no system call.
#[inline]
pub fn boottime() -> Millis {
    let mut now = MaybeUninit::<libc::timespec>::uninit();
    // SAFETY: clock_gettime(2) fills in `now`. It cannot fail for a clock that every supported kernel has.
    let now = unsafe {
        libc::clock_gettime(libc::CLOCK_BOOTTIME, now.as_mut_ptr());
        now.assume_init()
    };
    now.tv_sec.unsigned_abs() * 1000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

/// The wall clock, in microseconds since 1970-01-01 UTC. It may be set back or forth, so no lease or election depends on it.
pub fn wall() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |time| i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
}

/// A time of the wall clock as `2026-01-31 13:45:07+00:00`, or with another separator between date and time.
pub fn format_utc(unix_us: i64, separator: char) -> String {
    let Ok(at) = time::OffsetDateTime::from_unix_timestamp(unix_us.div_euclid(1_000_000)) else {
        return "infinity".to_owned();
    };
    let (hour, minute, second) = at.time().as_hms();
    format!("{}{separator}{hour:02}:{minute:02}:{second:02}+00:00", at.date())
}

/// The present time in `log_timezone`, formatted as PostgreSQL does for `log_filename`. Only for the main thread.
pub fn format_for_log(pattern: &str) -> Option<String> {
    let (pattern, mut text) = (std::ffi::CString::new(pattern).ok()?, [0_u8; 1024]);
    // SAFETY: the pattern is NUL-terminated, and the buffer has the stated size. The time zone is set before any library is loaded.
    let length = unsafe {
        let now = pgrx::pg_sys::pg_localtime(&libc::time(std::ptr::null_mut()), pgrx::pg_sys::log_timezone)
            .as_ref()?;
        pgrx::pg_sys::pg_strftime(text.as_mut_ptr().cast(), text.len(), pattern.as_ptr(), now)
    };
    String::from_utf8(text[..length].to_vec()).ok()
}

//! `biha.keep_slots`: of which of the leader's replication slots this node keeps a copy.

use std::ffi::{CStr, CString, c_char, c_void};

use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, pg_guard, pg_sys};

static KEEP_SLOTS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c"*"));

/// Defines the setting. Called in `_PG_init`.
pub fn register() {
    // SAFETY: the function has the signature of a check hook. PostgreSQL never unloads the library.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"biha.keep_slots",
            c"Physical replication slots of the leader of which this node keeps a copy.",
            c"Names, separated by commas; * stands for any characters. Empty keeps none.",
            &KEEP_SLOTS,
            GucContext::Sighup,
            GucFlags::default(),
            Some(check),
            None,
            None,
        );
    }
}

/// Whether this node is to have this slot of its leader.
pub fn names(slot: &str) -> bool {
    let setting = KEEP_SLOTS.get().unwrap_or_default();
    patterns(&setting.to_string_lossy()).any(|pattern| matches(pattern, slot))
}

#[pg_guard]
unsafe extern "C-unwind" fn check(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: PostgreSQL passes a valid place, with a NUL-terminated text or null.
    let text = unsafe {
        match (*value).is_null() {
            true => return true,
            false => CStr::from_ptr(*value).to_string_lossy(),
        }
    };
    let Some(wrong) = patterns(&text).find(|pattern| !is_valid(pattern)) else { return true };
    let detail = format!(
        "\"{wrong}\" is not a valid replication slot name: it may contain lower-case letters, digits, underscores, and * as a \
         wildcard."
    );
    let detail = CString::new(detail).unwrap_or_default();
    // SAFETY: this variable of the process is for the caller of check hooks, which copies the text.
    unsafe { pg_sys::GUC_check_errdetail_string = pg_sys::pstrdup(detail.as_ptr()) };
    false
}

fn patterns(text: &str) -> impl Iterator<Item = &str> {
    // An empty text names nothing. Two commas in a row are a mistake.
    text.split(',').map(str::trim).filter(move |_| !text.trim().is_empty())
}

fn is_valid(pattern: &str) -> bool {
    let allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, b'_' | b'*');
    !pattern.is_empty() && pattern.bytes().all(allowed)
}

/// Whether a name has the pattern's parts in their order, with anything where the pattern has a `*`.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(between) = name.strip_prefix(first).and_then(|name| name.strip_suffix(last)) else {
        return false;
    };
    // The first occurrence of a part leaves the most room for the others, so no other needs to be tried.
    middle.split('*').try_fold(between, |name, part| Some(name.split_once(part)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_characters() {
        let (stars, long) = (format!("{}x", "*".repeat(60)), "a".repeat(63));
        for (pattern, name, right) in [
            ("*", "barman", true),
            ("barman", "barman", true),
            ("barman", "barman2", false),
            ("bar*", "barman", true),
            ("*_site", "b_site", true),
            ("*_site", "site", false),
            ("b*m*n", "barman", true),
            ("b*m*n", "barmen_2", false),
            ("bar*ar", "bar", false),
            ("*m*r*", "barman", false),
            (stars.as_str(), long.as_str(), false),
        ] {
            assert_eq!(matches(pattern, name), right, "{pattern} {name}");
        }
    }

    #[test]
    fn only_names_of_slots_are_taken() {
        let wrong = |text| patterns(text).find(|pattern| !is_valid(pattern)).map(str::to_owned);
        for text in ["", " ", "*", "barman, site_*"] {
            assert_eq!(wrong(text), None, "{text}");
        }
        for (text, named) in [("Barman", "Barman"), ("a;b", "a;b"), ("a b", "a b"), ("a,,b", "")] {
            assert_eq!(wrong(text).as_deref(), Some(named));
        }
        assert_eq!(patterns("").count(), 0);
    }
}

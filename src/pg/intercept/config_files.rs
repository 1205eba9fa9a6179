//! PostgreSQL's configuration files: what a reload would find in them, and which file a reload begins with.

use std::ffi::{CStr, CString, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};
use std::{io, ptr};

use once_cell::sync::OnceCell;
use pgrx::{PgMemoryContexts, pg_sys};

use crate::pg::processes::postmaster;
use crate::pg::processes::sharedpage::{self, Shareable};
use crate::pg::{compat, settings};

/// A line of a configuration file that sets a parameter or has an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The file that contains the line; empty for an error about the first file itself.
    pub file: PathBuf,
    /// The first line has number 1.
    pub number: usize,
    /// The parameter in lower case; empty if the line cannot be parsed.
    pub name: String,
    /// The value, in whatever encoding the file has.
    pub value: Vec<u8>,
    /// Why PostgreSQL applies none of the files because of this line (`ProcessConfigFileInternal`). An invalid value is no such
    /// error: the other lines are applied then.
    pub error: Option<String>,
}

impl Line {
    /// A line of a configuration file that sets the same value.
    pub fn text(&self) -> Vec<u8> {
        let mut text = format!("{} = '", self.name).into_bytes();
        for byte in &self.value {
            match byte {
                b'\\' | b'\'' | b'\n' => text.extend(format!("\\{byte:03o}").bytes()),
                _ => text.push(*byte),
            }
        }
        text.extend(b"'\n");
        text
    }

    /// The error with its place, if the line has one.
    pub fn describe_error(&self) -> Option<String> {
        let error = self.error.as_ref()?;
        Some(match self.number {
            0 => error.clone(),
            number => format!("{error} in file \"{}\" line {number}", self.file.display()),
        })
    }
}

/// Parses a configuration file and those that it includes. A relative path begins in the data directory. A missing file is an
/// error if it `must_exist`.
pub fn parse(file: &Path, must_exist: bool) -> Vec<Line> {
    let Ok(file) = CString::new(file.as_os_str().as_bytes()) else { return Vec::new() };
    let mut lines = Vec::new();
    // SAFETY: this is the main thread. With this error level the parser raises no ERROR. Its list of NUL-terminated texts is
    // copied before the memory context is deleted, together with everything else that the parser has allocated.
    unsafe {
        PgMemoryContexts::new("biha configuration files").switch_to(|_| {
            let (mut head, mut tail) = (ptr::null_mut(), ptr::null_mut());
            let level = pg_sys::DEBUG5 as i32;
            pg_sys::ParseConfigFile(
                file.as_ptr(),
                must_exist,
                ptr::null(),
                0,
                0,
                level,
                &mut head,
                &mut tail,
            );
            let text = |text: *mut c_char| (!text.is_null()).then(|| CStr::from_ptr(text));
            while let Some(item) = head.as_ref() {
                let name = text(item.name).unwrap_or_default();
                let error = text(item.errmsg).map(|message| message.to_string_lossy().into_owned());
                lines.push(Line {
                    file: OsStr::from_bytes(text(item.filename).unwrap_or_default().to_bytes()).into(),
                    number: usize::try_from(item.sourceline).unwrap_or(0),
                    name: name.to_string_lossy().to_ascii_lowercase(),
                    value: text(item.value).unwrap_or_default().to_bytes().to_vec(),
                    error: error.or_else(|| unknown_parameter(name)),
                });
                head = item.next;
            }
        });
    }
    lines
}

/// Any name with a dot may belong to an extension. The second lookup knows the former names of parameters.
fn unknown_parameter(name: &CStr) -> Option<String> {
    let is_known = name.to_bytes().contains(&b'.')
        || !compat::find_setting(name).is_null()
        || settings::get(name).is_some();
    (!is_known).then(|| format!("unrecognized configuration parameter \"{}\"", name.to_string_lossy()))
}

/// The path of the file with which every process of this server begins a reload. The last byte is always NUL.
struct FirstFile([AtomicU8; libc::PATH_MAX as usize]);

// SAFETY: there are only atomics, and zeros are an empty path.
unsafe impl Shareable for FirstFile {}

static FIRST_FILE: OnceCell<&'static FirstFile> = OnceCell::new();

/// Makes [`substitute`] possible. To be called once, in `_PG_init` of the postmaster.
///
/// PostgreSQL has no hook in a reload, but each process takes the path from its variable `ConfigFileName`. That pointer leads into
/// shared memory from now on. The parameter `config_file` gets a variable of its own, and so keeps its value.
pub fn allow_substitution() -> io::Result<()> {
    let setting = compat::find_setting(c"config_file");
    let first = *FIRST_FILE.get_or_try_init(sharedpage::map::<FirstFile>)?;
    if setting.is_null() || !substitute(None) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: this process has one thread, and `config_file` is a string parameter that never changes after the start. Neither
    // the new variable nor the shared memory is ever freed, and PostgreSQL only reads through `ConfigFileName` from now on.
    unsafe {
        (*compat::string_part(setting)).variable = Box::into_raw(Box::new(pg_sys::ConfigFileName));
        pg_sys::ConfigFileName = first.0.as_ptr().cast::<c_char>().cast_mut();
    }
    Ok(())
}

/// Makes all processes read `file` in place of postgresql.conf, or with `None` that file again. Returns whether this is a change.
/// The caller must then request a reload, also because a process that reloads during the change may not find the file.
pub fn substitute(file: Option<&Path>) -> bool {
    let Some(FirstFile(shared)) = FIRST_FILE.get() else { return false };
    let path = file.map_or_else(postmaster::config_file, |file| postmaster::data_directory().join(file));
    let path = path.as_os_str().as_bytes();
    if path.len() >= shared.len() {
        return false;
    }
    let bytes = shared.iter().zip(path.iter().chain(&[0]));
    bytes.filter(|(place, byte)| place.swap(**byte, Ordering::SeqCst) != **byte).count() > 0
}

/// Whether reloads begin with another file than postgresql.conf.
pub fn is_substituted() -> bool {
    FIRST_FILE.get().is_some_and(|FirstFile(shared)| {
        let path = shared.iter().map(|byte| byte.load(Ordering::SeqCst)).take_while(|byte| *byte != 0);
        !path.eq(postmaster::config_file().as_os_str().as_bytes().iter().copied())
    })
}

//! One function for each destination of a name, a path or a value, so that such a text stays text.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// An argument as a shell reads it back.
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "+,-./:=@_".contains(c);
    match word.as_ref().to_str() {
        // zsh expands a leading equals sign.
        Some(text) if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) => {
            text.to_owned()
        }
        _ => in_shell_quotes(word.as_ref()),
    }
}

/// The same, with quotes even around an equals sign.
pub fn in_shell_quotes(word: &OsStr) -> String {
    let mut text = String::new();
    for chunk in word.as_bytes().utf8_chunks() {
        // Only a NUL cannot be quoted, and no argument can contain one.
        text += &shlex::Quoter::new().allow_nul(true).quote(chunk.valid()).unwrap_or_default();
        // A path may have bytes that the message cannot contain.
        text.extend(chunk.invalid().iter().map(|byte| format!("\"$(printf '\\{byte:o}')\"")));
    }
    if text.is_empty() { "''".to_owned() } else { text }
}

/// A value in postgresql.conf, as guc-file.l reads it back.
pub fn conf_value(value: &str) -> String {
    String::from_utf8_lossy(&conf_bytes(value.as_bytes())).into_owned()
}

/// The same for a value in any encoding.
pub fn conf_bytes(value: &[u8]) -> Vec<u8> {
    let mut quoted = vec![b'\''];
    for byte in value {
        match byte {
            b'\\' | b'\'' => quoted.extend([byte, byte]),
            b'\n' => quoted.extend(b"\\n"),
            _ => quoted.push(*byte),
        }
    }
    quoted.push(b'\'');
    quoted
}

/// A string constant of SQL, whatever `standard_conforming_strings` is.
pub fn sql_literal(text: &str) -> String {
    let prefix = if text.contains('\\') { "E" } else { "" };
    format!("{prefix}'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// An identifier of SQL, or a name in pg_hba.conf or pg_ident.conf.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The value of a metric's label, without the enclosing quotes.
pub fn label_value(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

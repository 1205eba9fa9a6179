//! The words of a command line, and their quoting.

pub use biha_io::quote::shell_word as quoted;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use biha_core::NodeId;

/// A value that only the operator knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placeholder {
    Dir,
    File,
    Host,
    Port,
    Id,
    Name,
    Version,
    Assignment,
    Command,
    Reason,
    MagicString,
    /// The assignment of a shell command to this parameter.
    CommandFor(&'static str),
}

impl Placeholder {
    fn name(self) -> String {
        match self {
            Placeholder::Dir => "DIRECTORY",
            Placeholder::File => "FILE",
            Placeholder::Host => "HOST",
            Placeholder::Port => "PORT",
            Placeholder::Id => "NUMBER",
            Placeholder::Name => "NAME",
            Placeholder::Version => "VERSION",
            Placeholder::Assignment => "NAME=VALUE",
            Placeholder::Command => "COMMAND",
            Placeholder::Reason => "'WHY'",
            Placeholder::MagicString => "STRING",
            Placeholder::CommandFor(parameter) => return format!("{parameter}=COMMAND"),
        }
        .to_owned()
    }
}

/// One argument of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Word {
    Text(OsString),
    Placeholder(Placeholder),
}

impl Word {
    /// A word that the parser accepts in this place.
    pub(super) fn example(&self) -> OsString {
        match self {
            Word::Text(text) => text.clone(),
            Word::Placeholder(Placeholder::Id | Placeholder::Port | Placeholder::Version) => "2".into(),
            Word::Placeholder(other) => other.name().into(),
        }
    }

    /// In the first word of a command line, an equals sign could make an assignment.
    pub(super) fn as_program(&self) -> String {
        match self {
            Word::Text(text) if text.as_bytes().contains(&b'=') => biha_io::quote::in_shell_quotes(text),
            word => join([word]),
        }
    }
}

macro_rules! words_from {
    ($convert:expr => $($type:ty),+) => {
        $(impl From<$type> for Word {
            fn from(value: $type) -> Word {
                Word::Text($convert(&value).into())
            }
        })+
    };
}

words_from!(OsStr::new => &str, String, &String, &Path, PathBuf, &PathBuf, OsString, &OsStr);
words_from!(ToString::to_string => u16, u32, i32, NodeId);

impl From<Placeholder> for Word {
    fn from(placeholder: Placeholder) -> Word {
        Word::Placeholder(placeholder)
    }
}

impl From<&Word> for Word {
    fn from(word: &Word) -> Word {
        word.clone()
    }
}

pub(super) fn is_option(word: &OsStr) -> bool {
    word.len() > 1 && word.as_bytes().starts_with(b"-")
}

/// Arguments as a shell reads them back.
pub fn join(words: impl IntoIterator<Item = impl Into<Word>>) -> String {
    let texts = words.into_iter().map(|word| match word.into() {
        Word::Text(text) => quoted(text),
        Word::Placeholder(placeholder) => placeholder.name(),
    });
    texts.collect::<Vec<_>>().join(" ")
}

/// Whether a shell leaves a text unchanged that is put between double quotes without any escaping.
pub fn is_literal_in_double_quotes(text: impl AsRef<OsStr>) -> bool {
    let bytes = text.as_ref().as_bytes();
    for (index, byte) in bytes.iter().enumerate() {
        let next = bytes.get(index + 1);
        let is_special = match byte {
            b'"' | b'`' => true,
            b'\\' => next.is_none_or(|next| b"$`\"\\\n".contains(next)),
            b'$' => next.is_some_and(|next| next.is_ascii_alphanumeric() || b"_{([@*#?$!-".contains(next)),
            _ => false,
        };
        if is_special {
            return false;
        }
    }
    true
}

/// The form of a text that a shell reads back between double quotes.
pub fn escaped_for_double_quotes(text: impl AsRef<OsStr>) -> OsString {
    let mut escaped = Vec::new();
    for byte in text.as_ref().as_bytes() {
        if b"$`\"\\".contains(byte) {
            escaped.push(b'\\');
        }
        escaped.push(*byte);
    }
    OsString::from_vec(escaped)
}

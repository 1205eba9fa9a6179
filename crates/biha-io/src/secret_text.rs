//! A text that may contain a password or a key, such as a shell command or a connection string.

use std::fmt;

/// The type has no `Display`, and its `Debug` shows nothing, so a message cannot contain the text by accident.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretText(String);

impl SecretText {
    /// The text, for a program, a server or a private file. The server log may show it; a report or a record that the nodes share must not.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for SecretText {
    fn from(text: String) -> SecretText {
        SecretText(text)
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

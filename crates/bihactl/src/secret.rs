//! Values of options that may contain a password or a key: shell commands, connection strings and the magic string.

use std::convert::Infallible;
use std::str::FromStr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use biha_io::secret_text::SecretText;

use crate::hint::{self, CommandLine, Placeholder, Word};
use crate::sql::Parameters;

/// The values that this process has been given, each with what stands for it in a hint.
static GIVEN: Mutex<Vec<(String, Word)>> = Mutex::new(Vec::new());

fn given() -> MutexGuard<'static, Vec<(String, Word)>> {
    GIVEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The value of an option. `placeholder` replaces the text in [`own_command_line`].
pub fn of_option(text: &str, placeholder: Placeholder) -> SecretText {
    given().push((text.to_owned(), placeholder.into()));
    text.to_owned().into()
}

/// Parses the value of an option that is a shell command.
pub fn command(text: &str) -> Result<SecretText, Infallible> {
    Ok(of_option(text, Placeholder::Command))
}

/// A connection string, or the name of a database or a directory in its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionString(SecretText);

impl ConnectionString {
    /// A value that no user has typed.
    pub fn new(text: &str) -> ConnectionString {
        ConnectionString(text.to_owned().into())
    }

    /// As [`SecretText::expose`].
    pub fn expose(&self) -> &str {
        self.0.expose()
    }

    /// The text, if it is a name and therefore has no password. This is libpq's test.
    pub fn as_name(&self) -> Option<&str> {
        Some(self.expose()).filter(|text| !text.contains('=') && !text.contains("://"))
    }

    /// The text without passwords and without the parameters `omitted`.
    pub fn shown(&self, omitted: &[&str]) -> String {
        if let Some(name) = self.as_name() {
            return name.to_owned();
        }
        match Parameters::parse(self.expose()) {
            Ok(parameters) => {
                parameters.without_passwords(omitted).unwrap_or_else(|| self.expose().to_owned())
            }
            // Any part of an invalid string could be a password.
            Err(_) => String::new(),
        }
    }
}

impl FromStr for ConnectionString {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        let value = ConnectionString::new(text);
        if value.as_name().is_none() {
            let shown = value.shown(&[]);
            given().push((text.to_owned(), shown.into()));
        }
        Ok(value)
    }
}

/// The words of this process's command line, for a hint that repeats the command.
pub fn own_words() -> Vec<Word> {
    let given = given();
    std::env::args().flat_map(|word| conceal(word, &given)).collect()
}

/// [`own_words`] as a command.
pub fn own_command_line() -> CommandLine {
    let program = std::env::args().next().unwrap_or_default();
    hint::program(program).args(own_words().into_iter().skip(1))
}

/// A value is a word of its own, or follows its option in the same word.
fn conceal(word: String, given: &[(String, Word)]) -> Vec<Word> {
    for (text, shown) in given.iter().filter(|(text, _)| !text.is_empty()) {
        match word.strip_suffix(text.as_str()) {
            Some("") => return vec![shown.clone()],
            Some(option) if is_option_before_value(option) => {
                return vec![option.trim_end_matches('=').into(), shown.clone()];
            }
            _ => {}
        }
    }
    vec![word.into()]
}

fn is_option_before_value(text: &str) -> bool {
    if text.starts_with("--") { text.ends_with('=') } else { text.len() > 1 && text.starts_with('-') }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_concealed_however_it_follows_its_option() {
        let shown = Word::from(Placeholder::Command);
        let given = [("yes".to_owned(), shown.clone())];
        let concealed = |word: &str| conceal(word.to_owned(), &given);
        assert_eq!(concealed("yes"), std::slice::from_ref(&shown));
        assert_eq!(concealed("--from-backup=yes"), ["--from-backup".into(), shown.clone()]);
        assert_eq!(concealed("-syes"), ["-s".into(), shown]);
        for other in ["--yes", "eyes", "-y"] {
            assert_eq!(concealed(other), [other.into()]);
        }
    }

    #[test]
    fn a_connection_string_is_shown_without_its_password() {
        let shown = |text| ConnectionString::new(text).shown(&[]);
        assert_eq!(shown("shop"), "shop");
        for text in ["host=a password=swordfish", "postgresql://u:swordfish@a/d", "password='swordfish"] {
            assert!(!format!("{} {:?}", shown(text), ConnectionString::new(text)).contains("swordfish"));
        }
    }
}

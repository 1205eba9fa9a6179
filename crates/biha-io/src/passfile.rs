//! libpq's password file.

use std::fs::File;
use std::io::{self, Read};

/// Letters of a password: none needs quoting in a password file, a connection string or a shell.
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// The role with which the members log in to each other.
pub const MEMBER_ROLE: &str = "biha_replication_user";

/// A field between colons.
#[derive(Default)]
struct Field {
    text: String,
    /// An escaped `*` is no wildcard.
    has_escapes: bool,
}

impl Field {
    fn matches(&self, wanted: &str) -> bool {
        (self.text == "*" && !self.has_escapes) || self.text == wanted
    }
}

/// The password of the first line that matches. Unlike libpq, this also accepts a colon in the password that is not escaped.
pub fn lookup(text: &str, host: &str, port: u16, dbname: &str, user: &str) -> Option<String> {
    let wanted = [host, &port.to_string(), dbname, user];
    let line = entries(text).find(|line| line.iter().zip(wanted).all(|(key, wanted)| key.matches(wanted)))?;
    Some(line[4..].iter().map(|field| field.text.as_str()).collect::<Vec<_>>().join(":"))
}

/// The password that libpq sends for the members' role, whichever host the line names.
pub fn member_password(text: &str) -> Option<String> {
    let mut line = entries(text).find(|line| line[3].matches(MEMBER_ROLE))?;
    Some(line.swap_remove(4).text).filter(|password| !password.is_empty())
}

/// The content of a member's password file.
pub fn for_member(password: &str) -> String {
    format!("*:*:*:{MEMBER_ROLE}:{}\n", escape(password))
}

/// A line with the members' password for one server.
pub fn for_server(host: &str, port: u16, password: &str) -> String {
    format!("{}:{port}:*:{MEMBER_ROLE}:{}\n", escape(host), escape(password))
}

/// The password that libpq sends for the members' role to this server.
pub fn member_password_at(text: &str, host: &str, port: u16) -> Option<String> {
    let port = port.to_string();
    let matches =
        |line: &Vec<Field>| line[0].matches(host) && line[1].matches(&port) && line[3].matches(MEMBER_ROLE);
    Some(entries(text).find(matches)?.swap_remove(4).text)
}

/// A new password of 32 letters (192 bits).
pub fn random_password() -> io::Result<String> {
    let mut bytes = [0_u8; 32];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.into_iter().map(|byte| char::from(LETTERS[usize::from(byte % 64)])).collect())
}

fn escape(field: &str) -> String {
    field.replace('\\', r"\\").replace(':', r"\:")
}

/// The lines that have a password.
fn entries(text: &str) -> impl Iterator<Item = Vec<Field>> {
    text.lines().filter(|line| !line.starts_with('#')).map(fields).filter(|fields| fields.len() > 4)
}

/// A backslash escapes the next character. At the end of a line it stands for itself (`passwordFromFile` in fe-connect.c).
fn fields(line: &str) -> Vec<Field> {
    let (mut fields, mut field) = (Vec::new(), Field::default());
    let mut chars = line.trim_end_matches('\r').chars();
    while let Some(c) = chars.next() {
        match c {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => {
                field.text.push(chars.next().unwrap_or(c));
                field.has_escapes = true;
            }
            c => field.text.push(c),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_differ_and_need_no_quoting() {
        let (a, b) = (random_password().expect("random"), random_password().expect("random"));
        assert_ne!(a, b);
        assert_eq!(a.len(), 32);
        assert!(a.bytes().all(|c| LETTERS.contains(&c)));
    }

    #[test]
    fn first_match_wins() {
        let text = "# c\na:5432:biha_db:u:one\n*:*:*:u:two:x\\\\y\n";
        let of = |host, user| lookup(text, host, 5432, "biha_db", user);
        assert_eq!(of("a", "u").as_deref(), Some("one"));
        assert_eq!(of("b", "u").as_deref(), Some("two:x\\y"));
        assert_eq!(of("a", "v"), None);
        assert_eq!(lookup("broken\n", "a", 1, "d", "u"), None);
        assert_eq!(lookup("a\\:b:1:d:u:p", "a:b", 1, "d", "u").as_deref(), Some("p"));
    }

    #[test]
    fn the_members_password_is_read_as_libpq_reads_it() {
        for password in ["plain", "a:b", r"a\b\", " spaces ", "*"] {
            assert_eq!(member_password(&for_member(password)).as_deref(), Some(password));
        }
        let text = "#*:*:*:*:old\r\n*:*:*:other:one\r\ndb1:*:*:biha_replication_user:two:ignored\r\n*:*:*:*:three\r\n";
        assert_eq!(member_password(text).as_deref(), Some("two"));
        assert_eq!(member_password(&for_member("")), None);
    }
}

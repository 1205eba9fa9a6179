//! The setting with which the leader asks this server whether it could replay something. It is a setting, and no SQL
//! function, so that a member answers whichever version of the extension's objects the cluster has.

use std::ffi::CStr;
use std::fs;
use std::path::Path;

use biha_core::NodeId;

use super::{Need, may_give_up_replaced_data, missing_disk_space, own_user, unusable};
use crate::files::{free_bytes, space};
use crate::members::psql::PsqlError;
use crate::pg::checked_setting::Checked;
use crate::pg::client::Client;
use crate::pg::processes::postmaster::version_directory;
use crate::pg::settings;
use crate::settings::guc;

/// Setting it to a need raises an ERROR if this server does not have what is needed.
pub const SETTING: &CStr = c"biha.can_replay";
/// The prefix that marks an ERROR as the answer "no". It is part of the protocol between members, so it
/// must never be reworded.
const NO: &str = "this node could not replay that: ";
/// The leader makes a file with this name and its number in a directory while it asks for it.
const MARK: &str = "biha.node-";

/// The setting's type.
struct Question;

/// What a member has answered.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    /// The member has what is needed.
    Yes,
    /// The member lacks this.
    No(String),
    /// The member could not be asked, or has not understood the question.
    Unknown(PsqlError),
}

impl Answer {
    /// The answer of a psql that has set [`SETTING`], and has ended with this error.
    pub fn of(error: Option<PsqlError>) -> Answer {
        let Some(error) = error else { return Answer::Yes };
        if let PsqlError::Statement { message: text, .. } = &error
            && let Some((_, missing)) = text.split_once(NO)
        {
            return Answer::No(missing.to_owned());
        }
        Answer::Unknown(error)
    }
}

/// Defines the setting.
pub(super) fn register() {
    Question::define(
        SETTING,
        c"Internal: used by the leader to ask whether this server could replay a statement.",
    );
}

/// Name of the file with which a leader marks its own directory.
pub fn mark(node: NodeId) -> String {
    format!("{MARK}{node}")
}

impl Checked for Question {
    fn refusal(asked: &str) -> Option<String> {
        // Others must not learn which directories there are.
        let may_ask =
            Client::of_this_session().is_some_and(|client| client.is_superuser() || client.is_member());
        match Need::parse(asked) {
            _ if !may_ask => Some("permission denied".to_owned()),
            _ if asked.is_empty() => None,
            None => Some("the question is not understood".to_owned()),
            Some(need) => missing(&need).map(|missing| format!("{NO}{missing}")),
        }
    }
}

/// What of this need this server does not have, as a sentence without its full stop.
fn missing(need: &Need) -> Option<String> {
    match need {
        Need::Directory(path) => unusable(path, own_user()).or_else(|| taken(path, guc::node_id())),
        // A session begins with what the configuration files say.
        Need::InPlace => (settings::get(c"allow_in_place_tablespaces").as_deref() != Some("on"))
            .then(|| "allow_in_place_tablespaces is off".to_owned()),
        Need::DiskSpace { tablespace, bytes } => {
            let measure = if may_give_up_replaced_data() { space::available } else { free_bytes };
            missing_disk_space(Path::new("."), *tablespace, *bytes, true, measure)
        }
    }
}

/// Why no new tablespace may be put into a directory that exists. Replay would use it all the same, and two servers would
/// write the same files.
fn taken(directory: &Path, own: NodeId) -> Option<String> {
    let name = directory.display();
    let files = fs::read_dir(directory.join(version_directory()));
    if files.is_ok_and(|mut files| files.next().is_some()) {
        return Some(format!("directory \"{name}\" has the files of another tablespace"));
    }
    let names =
        fs::read_dir(directory).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let other = names
        .filter(|name| *name != mark(own))
        .find_map(|name| name.strip_prefix(MARK).map(str::to_owned))?;
    Some(format!("directory \"{name}\" is the same one as that of node {other}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_released_version_is_understood() {
        let failed = |text: &str| PsqlError::Statement { sqlstate: "22023".into(), message: text.into() };
        let refusal = failed("ERROR:  this node could not replay that: allow_in_place_tablespaces is off");
        assert_eq!(Answer::of(Some(refusal)), Answer::No("allow_in_place_tablespaces is off".to_owned()));
        let other = failed("ERROR:  permission denied");
        assert_eq!(Answer::of(Some(other.clone())), Answer::Unknown(other));
        assert_eq!(Answer::of(None), Answer::Yes);
    }

    #[test]
    fn a_directory_belongs_to_one_server() {
        let root = tempfile::tempdir().unwrap();
        let (directory, own) = (root.path(), NodeId(2));
        fs::create_dir_all(directory.join("lost+found")).unwrap();
        fs::create_dir_all(directory.join(version_directory())).unwrap();
        // Left by this node, which was killed when it led.
        fs::write(directory.join(mark(own)), "").unwrap();
        assert_eq!(taken(directory, own), None);
        fs::write(directory.join(mark(NodeId(1))), "").unwrap();
        assert!(taken(directory, own).unwrap().ends_with("that of node 1"));
        fs::remove_file(directory.join(mark(NodeId(1)))).unwrap();
        fs::create_dir(directory.join(version_directory()).join("5")).unwrap();
        assert!(taken(directory, own).unwrap().contains("another tablespace"));
    }
}

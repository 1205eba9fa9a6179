//! The note that a rewind or a re-clone leaves of its result. The controller reads it after the next start.

use std::io;

use biha_core::{RepairFailure, Repaired};
use biha_io::record::{self, Class, Record};

use crate::files::paths;
use crate::lifecycle::messages::warn_could_not;

/// The note of a rewind that succeeded.
pub const REWOUND: &str = "ok";
/// The note of a re-clone that succeeded.
pub const COPIED: &str = "copied";
/// How the note begins of a failure that may be transient.
const TRANSIENT: &str = "hindered ";
/// How the note begins of a failure that needs somebody's help.
const LASTING: &str = "failed ";

/// How a repair has ended.
type RepairResult = Result<Repaired, RepairFailure>;

/// The controller removes the note when its content is in the node's state file.
pub const RECORD: Record<RepairResult> =
    Record::with_format(paths::REWIND_RESULT, Class::Evidence, encode, decode);

/// Writes the note. If the disk does not allow it the controller finds none, and requests the repair again.
pub fn write(result: Result<Repaired, &RepairFailure>) {
    if let Err(error) = RECORD.store(&result.map_err(Clone::clone)) {
        warn_could_not("record the result of this node's repair", &error);
    }
}

fn encode(result: &RepairResult) -> io::Result<Vec<u8>> {
    let text = match result {
        Ok(Repaired::Rewound) => REWOUND.to_owned(),
        Ok(Repaired::Recloned) => COPIED.to_owned(),
        Err(RepairFailure { text, transient: true }) => format!("{TRANSIENT}{text}"),
        Err(RepairFailure { text, transient: false }) => format!("{LASTING}{text}"),
    };
    Ok(text.into_bytes())
}

fn decode(content: &[u8]) -> io::Result<RepairResult> {
    let text = record::decode_text(content)?;
    if text == REWOUND {
        Ok(Ok(Repaired::Rewound))
    } else if text == COPIED {
        Ok(Ok(Repaired::Recloned))
    } else if let Some(reason) = text.strip_prefix(TRANSIENT) {
        Ok(Err(RepairFailure { text: reason.to_owned(), transient: true }))
    } else if let Some(reason) = text.strip_prefix(LASTING) {
        Ok(Err(RepairFailure { text: reason.to_owned(), transient: false }))
    } else {
        Err(record::malformed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = "ok";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
        let content = "copied";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
        let content = "hindered the leader is starting";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
        let content = "failed the WAL is missing";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}

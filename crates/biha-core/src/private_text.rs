//! Removes the error of a failed restore rehearsal from what version 0.6.0 has recorded. That error has the backup's command, with any key in
//! it. Nodes and programs of that version still send such text.

/// The beginning of a detail that has no text from a command, a program or a log.
pub const FAILED_STEP: &str = "this step has failed: ";
/// What precedes the detail in the event that records an acknowledgment.
const IN_EVENT: &str = "the last restore rehearsal has the result \"failed\": ";

/// Cleans the detail of a failed rehearsal, and returns whether it has changed.
pub fn remove_from_detail(detail: &mut String) -> bool {
    remove_after(detail, 0)
}

/// Cleans the cause of any event, and returns whether it has changed.
pub fn remove_from_event(cause: &mut String) -> bool {
    cause.find(IN_EVENT).is_some_and(|start| remove_after(cause, start + IN_EVENT.len()))
}

fn remove_after(text: &mut String, start: usize) -> bool {
    if text[start..].starts_with(FAILED_STEP) {
        return false;
    }
    text.truncate(start);
    text.push_str(FAILED_STEP);
    text.push_str("the restore; the output of bihactl has the reason");
    true
}

//! The texts that another program or member interprets. Released versions offer no other way to tell these cases, so the wording is fixed.

/// Separates the message of a canceled switchover from its DETAIL. Members exchange an error as one text.
pub const DETAIL_SEPARATOR: &str = "\nDETAIL:  ";
/// The end of the error of `biha.repair_block()` for a sound page. Other refusals have the same SQLSTATE.
pub const NOT_DAMAGED: &str = "is not damaged";

/// An entry of `biha.waiting_settings`.
pub fn waiting_setting(name: &str, configured: &str, running: &str) -> String {
    format!("{name} = {configured} (runs with {running})")
}

/// The name and the configured value in such an entry.
pub fn parse_waiting_setting(entry: &str) -> Option<(&str, &str)> {
    entry.split_once(" (")?.0.split_once(" = ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_version_0_4_are_understood() {
        let entry = "max_connections = 50 (runs with 100)";
        assert_eq!(waiting_setting("max_connections", "50", "100"), entry);
        assert_eq!(parse_waiting_setting(entry), Some(("max_connections", "50")));
        assert_eq!("late\nDETAIL:  Session 7.".split_once(DETAIL_SEPARATOR), Some(("late", "Session 7.")));
        assert!("block 3 of relation t is not damaged".ends_with(NOT_DAMAGED));
    }
}

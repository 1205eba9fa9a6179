//! Points from names that are no commands to the command that the operator wants.

use std::ffi::OsString;

use clap::Error;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Names from patronictl and from biha's SQL functions. clap would suggest whichever command is spelled most similarly.
const SUGGESTIONS: [(&str, &str); 5] = [
    ("list", "\"bihactl status\" lists the members"),
    ("problems", "\"bihactl status\" shows the problems, and \"bihactl doctor\" runs further checks"),
    ("pause", "\"bihactl service-mode on\" suspends automatic failover"),
    ("resume", "\"bihactl service-mode off\" resumes automatic failover"),
    ("show-config", "\"bihactl settings show --all\" shows the parameters and the cluster settings"),
];

/// Replaces clap's suggestion if the error is about one of those names, as the first argument.
pub(super) fn improve(mut error: Error, first: Option<&OsString>) -> Error {
    let (ErrorKind::InvalidSubcommand, Some(ContextValue::String(typed))) =
        (error.kind(), error.get(ContextKind::InvalidSubcommand))
    else {
        return error;
    };
    if first.is_some_and(|first| first == typed.as_str())
        && let Some((_, suggestion)) = SUGGESTIONS.iter().find(|(name, _)| name == typed)
    {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*suggestion).into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use crate::cli::parse;

    fn refusal(line: &str) -> String {
        let error = parse(line.split(' ')).expect_err("no command");
        assert_eq!(error.exit_code(), 2);
        error.to_string()
    }

    #[test]
    fn a_familiar_name_leads_to_the_right_command() {
        for (line, wanted) in [
            ("bihactl list", "bihactl status"),
            ("bihactl problems -D /d", "bihactl status"),
            ("bihactl pause", "bihactl service-mode on"),
            ("bihactl resume", "bihactl service-mode off"),
            ("bihactl show-config", "bihactl settings show --all"),
        ] {
            let text = refusal(line);
            assert!(text.contains(wanted) && !text.contains("similar"), "{text}");
        }
    }

    #[test]
    fn other_mistakes_keep_the_usual_suggestion() {
        assert!(refusal("bihactl docter").contains("'doctor'"));
        assert!(!refusal("bihactl settings list").contains("bihactl status"));
    }
}

//! Points from the habits of other programs to the command or option that the operator wants.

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

/// Replaces clap's answer to these words if they follow another program's habits.
pub(super) fn improve(error: Error, words: &[OsString]) -> Error {
    if error.kind() == ErrorKind::DisplayHelp && names_host_as_for_psql(words) {
        // The help has exit status 0, which a script would take for the command's success.
        return Error::raw(
            ErrorKind::UnknownArgument,
            "-h asks for help, and takes no host\n\n  tip: write --host in place of -h\n",
        );
    }
    suggest_command(error, words.get(1))
}

/// Whether the command line would be valid with `--host` in place of `-h`.
fn names_host_as_for_psql(words: &[OsString]) -> bool {
    let corrected = words.iter().map(|word| match word.to_str().and_then(|word| word.strip_prefix("-h")) {
        Some("") => "--host".into(),
        Some(host) => format!("--host={host}").into(),
        None => word.clone(),
    });
    super::definition().try_get_matches_from(corrected).is_ok()
}

/// Replaces clap's suggestion if the error is about one of those names, as the first argument.
fn suggest_command(mut error: Error, first: Option<&OsString>) -> Error {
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
    fn a_host_after_the_option_for_help_is_no_success() {
        for line in
            ["bihactl status -h db1 -U mon", "bihactl doctor -hdb1", "bihactl switchover --to 2 -h db1"]
        {
            assert!(refusal(line).contains("--host"), "{line}");
        }
        for line in
            ["bihactl status -h", "bihactl -h status", "bihactl settings -h set", "bihactl status -h --json"]
        {
            assert_eq!(parse(line.split(' ')).expect_err("the help").exit_code(), 0, "{line}");
        }
    }

    #[test]
    fn other_mistakes_keep_the_usual_suggestion() {
        assert!(refusal("bihactl docter").contains("'doctor'"));
        assert!(!refusal("bihactl settings list").contains("bihactl status"));
    }
}
